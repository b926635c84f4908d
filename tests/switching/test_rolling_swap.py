"""Replacing etcd's members one at a time never forms an empty cluster, and the backup procedure works instead."""

from urllib.request import urlopen

import pytest

from checks import check_waiting, populate
from client import RequestError
from members import VERSIONS, Lab, etcd, introduce, kontiki, run, start_all, stop_all, wait_until
from tls import Authority


@pytest.mark.parametrize(("version", "tls"), [("3.5", "none"), ("3.6", "automatic"), ("3.7", "mutual")])
def test_replaced_members_wait(lab: Lab, version: str, tls: str) -> None:
    members = lab.three()
    if tls != "none":
        authority = Authority(lab)
        mutual = [*authority.trust_flags, *authority.certificate_flags, "--peer-client-cert-auth"]
        for member in members:
            member.listen_scheme, member.peer_url = "https", member.peer_url.replace("http", "https")
            member.extra = mutual if tls == "mutual" else ["--peer-auto-tls"]
    client = start_all(introduce(members), etcd(version))
    client.enable_auth()
    for member in members:
        member.stop()
        member.data = lab.path("empty")
        member.spawn(kontiki("serve"))
        if member is not members[-1]:
            member.wait_for_log("a peer runs etcd")
        if member is members[1]:
            check_waiting(members[:2])
    check_waiting(members)
    for member in members:
        member.kill()
        member.spawn(kontiki("serve"))
    check_waiting(members)
    for member in members[:2]:  # the last one has never seen etcd
        member.wait_for_log("delete `file`")
        (member.data / "member/etcd-peers").unlink()
    assert all(member.comes_up() for member in members)


def test_replaced_members_do_not_join_the_empty_cluster_of_the_last_one(lab: Lab) -> None:
    members = lab.three()
    start_all(members, etcd())
    for member, state in zip(members, ["existing", "existing", "new"], strict=True):
        member.stop()
        member.data = lab.path("empty")
        member.spawn(kontiki("serve"), f"--initial-cluster-state={state}")
        member.wait_for_log("a peer runs etcd" if state == "existing" else "started the member")
    for member in members[:2]:
        member.wait_for_log("delete `file`")
    check_waiting(members)
    for member in members[:2]:
        (member.data / "member/etcd-peers").unlink()
    assert all(member.comes_up() for member in members)


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_the_first_member_of_a_grown_cluster_waits(lab: Lab, scheme: str) -> None:
    first, second = lab.member("first"), lab.member("second")
    if scheme == "https":
        authority = Authority(lab)
        for member in first, second:
            member.listen_scheme, member.peer_url = scheme, member.peer_url.replace("http", scheme)
            member.extra = [*authority.trust_flags, *authority.certificate_flags, "--peer-client-cert-auth"]
    first.start(etcd()).call("cluster/member/add", peerURLs=[second.peer_url])
    second.cluster = f"first={first.peer_url},second={second.peer_url}"
    second.start(etcd(), "--initial-cluster-state=existing")
    first.stop()
    first.data = lab.path("empty")
    first.spawn(kontiki("serve")).wait_for_log("a peer runs etcd")
    second.kill()
    first.wait_for_log("delete `file`")
    check_waiting([first], 1)
    (first.data / "member/etcd-peers").unlink()
    assert first.comes_up()


@pytest.mark.parametrize("is_listed", [True, False], ids=["founder", "first"])
def test_a_certificate_that_etcd_rejects_founds_no_cluster(lab: Lab, is_listed: bool) -> None:
    """The first member of a grown cluster lists no peer, and sees only etcd's own connections."""
    first, second = lab.member("first"), lab.member("second")
    trusted, other = Authority(lab), Authority(lab)
    for member in first, second:
        member.listen_scheme, member.peer_url = "https", member.peer_url.replace("http", "https")
        member.extra = [*trusted.trust_flags, *trusted.certificate_flags, "--peer-client-cert-auth"]
    start_all(introduce([first, second]), etcd())
    first.stop()
    first.data = lab.path("empty")
    first.extra = [*trusted.trust_flags, *other.certificate_flags]
    first.cluster = first.cluster if is_listed else ""
    reason = "a new cluster needs all of its initial members" if is_listed else "a caller fails its TLS handshake"
    first.spawn(kontiki("serve")).wait_for_log(reason)


def test_the_root_password_covers_initial_members_that_join(lab: Lab) -> None:
    members = lab.three()
    for member, state in zip(members, ["new", "existing", "existing"], strict=True):
        member.spawn(["env", "ETCD_ROOT_PASSWORD=secret", *kontiki("serve")], f"--initial-cluster-state={state}")

    def is_refused() -> bool:
        try:
            members[1].client.put("a")
        except RequestError as error:
            return "user name is empty" in str(error)
        raise AssertionError("a write needed no login")

    wait_until(is_refused, "a login to be required")


def test_a_member_that_is_added_to_etcd_waits(lab: Lab) -> None:
    old, new = lab.member("old"), lab.member("new")
    old.start(etcd()).call("cluster/member/add", peerURLs=[new.peer_url], isLearner=True)
    introduce([old, new])
    new.spawn(kontiki("serve"), "--initial-cluster-state=existing").wait_for_log("a peer runs etcd")
    check_waiting([new], 1)
    old.client.put("a")


@pytest.mark.parametrize("version", VERSIONS)
def test_a_verified_backup_moves_three_members(lab: Lab, version: str) -> None:
    members = lab.three()
    client = start_all(members, etcd(version))
    populate(client)
    outdated = members[0].backup()
    client.grant()  # changes no revision
    current = members[0].backup()
    expected = client.state()
    assert all(member.comes_up() for member in members)
    stop_all(members)
    for member in members:
        run(*kontiki("snapshot", "verify", current, "--etcd-data-dir", member.data))
        run(*kontiki("snapshot", "verify", outdated, "--etcd-data-dir", member.data), code=1)
        member.data = lab.path("restored")
        member.restore(kontiki(), current)
    state = start_all(members, kontiki("serve")).state()
    for part in "keys", "leases", "users", "roles":
        assert state[part] == expected[part]


def test_a_v2_health_check_is_no_write(lab: Lab) -> None:
    member = lab.member()
    member.start(etcd("3.5"), "--enable-v2").put("a")
    backup = member.backup()
    urlopen(f"{member.client_url}/v2/keys/?quorum=true", timeout=10).close()
    member.stop()
    run(*kontiki("snapshot", "verify", backup, "--etcd-data-dir", member.data))
