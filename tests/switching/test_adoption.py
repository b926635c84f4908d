"""A directory of etcd is adopted exactly, or refused unchanged with a remedy that works."""

import os
import shutil
import signal
from dataclasses import replace
from pathlib import Path

import pytest

from checks import Expected, check_adopted, check_refused, fingerprint, load, populate, preflight, stop_idle
from members import UNFLUSHED, VERSIONS, Lab, Member, adopting, etcd, introduce, kontiki, run, start_all, stop_all, wait_until

each_version = pytest.mark.parametrize("version", VERSIONS)


def prepare(member: Member, version: str = "3.7") -> Expected:
    populate(member.start(etcd(version)))
    return stop_idle(member)


def recovered_state(member: Member, version: str) -> Expected:
    """What etcd itself recovers from a copy of the directory."""
    copy = member.copy()
    client = copy.start(etcd(version))
    expected = stop_idle(copy, client.login())
    # The election in the copy does not count.
    return replace(expected, term=expected.term - 1)


@each_version
@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL], ids=["term", "kill"])
def test_stopped_under_load(member: Member, version: str, how: signal.Signals) -> None:
    populate(member.start(etcd(version), "--snapshot-count=50"))
    with load(member.client.enable_auth()) as acknowledged:
        member.stop(how)
    expected = recovered_state(member, version)
    if "adoption would succeed" not in preflight(member, None):
        check_refused(member, "SIGTERM")
        expected.term = member.start(etcd(version)).login().header()["raft_term"]
        member.stop()
    keys = check_adopted(member, expected).records()
    assert {key: int(keys[key]["mod_revision"]) for key in acknowledged} == acknowledged


@each_version
@pytest.mark.parametrize("write", ["put", "lease"])
def test_a_write_only_in_the_wal_is_refused(member: Member, version: str, write: str) -> None:
    prepare(member, version)
    client = member.start(etcd(version), UNFLUSHED)
    if write == "put":
        client.put("last")
    else:
        lease = client.grant()
    member.kill()  # reading the state first would flush the database of etcd 3.6 and later
    check_refused(member, "write-ahead log is ahead")
    member.start(etcd(version))
    state = check_adopted(member, stop_idle(member)).state()
    assert "last" in state["keys"] if write == "put" else lease in state["leases"]


@each_version
def test_a_rejected_last_request_is_no_write(member: Member, version: str) -> None:
    populate(member.start(etcd(version)))
    expected = Expected.read(member.client.enable_auth())
    run(*etcd(program="etcdctl"), f"--endpoints={member.client_url}", "--user=reader:pw", "put", "a", "3", code=1)
    member.stop()
    check_adopted(member, expected)


@each_version
def test_without_any_write(member: Member, version: str) -> None:
    member.start(etcd(version))
    check_adopted(member, stop_idle(member))


def test_upgraded_through_all_versions(member: Member) -> None:
    for version in VERSIONS:
        member.start(etcd(version)).put(version)
        member.wait_for_log(f'"cluster-version":"{version}"')
        expected = stop_idle(member)
    check_adopted(member, expected)


def test_the_error_names_the_setting(member: Member) -> None:
    prepare(member)
    before = fingerprint(member.data)
    assert "KONTIKI_ADOPT_ETCD" in member.refusal(kontiki("serve"))
    report = run(*kontiki("preflight"), *member.flags(), code=1)
    assert "KONTIKI_ADOPT_ETCD" in report
    assert "adoption would succeed" in report
    assert fingerprint(member.data) == before


def test_a_running_etcd_is_refused(member: Member) -> None:
    populate(member.start(etcd()))
    member.client.call("maintenance/defragment")  # replaces the locked file
    assert "adoption would succeed" in preflight(member, 0)
    second = replace(member.lab.member(), data=member.data)
    assert "etcd is still running" in second.refusal(adopting())
    member.client.put("later")
    check_adopted(member, stop_idle(member))


def test_an_occupied_port_leaves_etcd_usable(member: Member) -> None:
    expected = prepare(member)
    other = replace(member.lab.member(), peer_port=member.peer_port)
    other.start(etcd())
    assert "in use" in member.refusal(adopting())
    other.stop()
    expected.check(member.start(etcd())).put("later")
    check_adopted(member, stop_idle(member))


def test_a_corruption_alarm_is_refused(member: Member) -> None:
    populate(member.start(etcd()))
    member.client.call("maintenance/alarm", action="ACTIVATE", alarm="CORRUPT", memberID=member.client.header()["member_id"])
    member.stop()
    check_refused(member, "CORRUPT")


def test_a_torn_wal_is_refused(member: Member) -> None:
    expected = prepare(member)
    member.start(etcd(), UNFLUSHED).put("torn", "x" * 8192)
    member.kill()
    (path,) = member.data.glob("member/wal/*.wal")
    with path.open("r+b") as wal:
        wal.seek((wal.read(1 << 20).index(b"x" * 8192) // 512 + 2) * 512)
        wal.write(bytes(16384))
    check_refused(member, "SIGTERM")
    member.start(etcd())
    member.stop()
    check_adopted(member, expected)


@pytest.mark.parametrize("location", ["outside", "wal", "member/wal"])
def test_wal_dir(member: Member, location: str) -> None:
    member.wal = member.lab.path("wal") if location == "outside" else member.data / location
    expected = prepare(member)
    if location != "member/wal":
        check_refused(replace(member, wal=None), "--wal-dir")
    check_adopted(member, expected)
    assert (member.data / "member/raft").resolve() == member.wal / "kontiki"
    member.stop()
    member.refusal(etcd())
    shutil.rmtree(member.data / "member/snap.etcd")
    for path in member.wal.glob("*.wal"):
        path.unlink()
    member.refusal(etcd())
    assert "adopted" in member.start(kontiki("serve")).records()


def test_the_wal_of_another_member_is_refused(lab: Lab, member: Member) -> None:
    other = lab.member()
    for each in member, other:
        each.wal = lab.path("wal")
        prepare(each)
    check_refused(replace(member, wal=other.wal), "log")


@each_version
def test_several_wal_files(member: Member, version: str) -> None:
    client = member.start(etcd(version), "--snapshot-count=10")
    while len(list(member.data.glob("member/wal/*.wal"))) < 2:
        client.put("large", os.urandom(1 << 20))
    populate(client)
    for number in range(20):
        client.put(f"small/{number}")
    expected = stop_idle(member)
    purged = member.copy()
    check_adopted(member, expected)
    member.stop()
    purged.start(etcd(version), "--max-wals=1")
    wait_until(lambda: len(list(purged.data.glob("member/wal/*.wal"))) == 1, "etcd to purge its first WAL file")
    check_adopted(purged, stop_idle(purged))


@each_version
def test_shrunk_to_a_member_that_was_added_as_a_learner(lab: Lab, version: str) -> None:
    """The ID of such a member cannot be computed from its flags."""
    founder, added = lab.member("founder"), lab.member("added")
    founder.extra = added.extra = ["--strict-reconfig-check=false"]
    client = founder.start(etcd(version))
    populate(client)
    founder_id = client.header()["member_id"]
    added_id = client.call("cluster/member/add", peerURLs=[added.peer_url], isLearner=True)["member"]["ID"]
    introduce([founder, added])
    added.spawn(etcd(version), "--initial-cluster-state=existing")
    wait_until(lambda: client.call("cluster/member/promote", ID=added_id), "the promotion")
    assert added.comes_up()
    client.call("maintenance/transfer-leadership", targetID=added_id)
    added.client.call("cluster/member/remove", ID=founder_id)
    founder.kill()
    added.extra = ["--initial-cluster-state=existing"]
    check_adopted(added, stop_idle(added))


@each_version
def test_one_of_three_is_refused_until_forced_to_be_a_cluster(lab: Lab, version: str) -> None:
    members = lab.three()
    populate(start_all(members, etcd(version)))
    stop_all(members)
    check_refused(members[0], "members")
    members[0].start(etcd(version), "--force-new-cluster")
    check_adopted(members[0], stop_idle(members[0]))


@each_version
@pytest.mark.parametrize("flags", [[], ["--bump-revision=1000", "--mark-compacted"]], ids=["plain", "bumped"])
def test_restored_by_etcdutl(lab: Lab, member: Member, version: str, flags: list[str]) -> None:
    source = lab.member("source")
    populate(source.start(etcd(version)))
    source.client.enable_auth()
    member.restore(etcd(version, "etcdutl"), source.backup("--user=root:pw"), *flags)
    check_adopted(member, recovered_state(member, version))


def test_a_full_disk_is_refused(lab: Lab, member: Member) -> None:
    if error := run("unshare", "-Urm", "mount", "-t", "tmpfs", "tmpfs", lab.root, code=None):
        pytest.skip(f"adoption on a full disk: {error.strip()}")
    member.start(etcd())
    for number in range(8):
        member.client.put(f"large/{number}", os.urandom(1 << 20))
    expected = stop_idle(member)
    disk = lab.path("disk")
    disk.mkdir()
    script = 'mount -t tmpfs -o size=256m tmpfs "$0" && cp -a "$1" "$0/data" && echo mounted && exec sleep infinity'
    holder = lab.spawn("mount", ["unshare", "-Urm", "sh", "-c", script, disk, member.data])
    wait_until(lambda: "mounted" in holder.log(), "the mount")
    inside = ["nsenter", f"--target={holder.pid}", "--user", "--mount", "--preserve-credentials"]
    view = Path(f"/proc/{holder.pid}/root{disk}")
    member.data = disk / "data"
    before = fingerprint(view / "data")
    for free in 0, 4 << 20, 12 << 20:
        run("fallocate", f"--length={shutil.disk_usage(view).free - free}", view / "filler")
        for output in member.refusal([*inside, *adopting()]), run(*inside, *adopting("preflight"), *member.flags(), code=1):
            assert "cannot adopt" in output
            assert "space" in output
        assert fingerprint(view / "data") == before
        (view / "filler").unlink()
    expected.check(member.start([*inside, *adopting()])).put("later")


def test_growing_to_three_members(lab: Lab, member: Member) -> None:
    client = check_adopted(member, prepare(member))
    members = [member]

    def add(new: Member) -> None:
        wait_until(lambda: client.call("cluster/member/add", peerURLs=[new.peer_url]), "the member to be added")
        members.append(new)
        introduce(members)
        new.start(adopting(), "--initial-cluster-state=existing")

    add(lab.member("second"))
    add(lab.member("third"))
    wait_until(lambda: not any(peer.get("isLearner") for peer in client.call("cluster/member/list")["members"]), "three voters")
    expected = stop_idle(member)
    for survivor in members[1:]:
        assert survivor.comes_up()
        assert survivor.client.state() | {"member_id": expected.state["member_id"]} == expected.state
    members[1].client.call("cluster/member/remove", ID=expected.state["member_id"])
    members[2].client.put("later")


def test_superseded_files_are_never_adopted_again(member: Member) -> None:
    check_adopted(member, prepare(member))
    member.stop()
    directory = member.data / "member"
    (directory / "snap").unlink()
    (directory / "snap.etcd").rename(directory / "snap")
    assert "both" in member.refusal(kontiki("serve"))
    for name in "store", "raft":
        shutil.rmtree(directory / name)
    before = fingerprint(member.data)
    member.refusal(adopting())
    assert fingerprint(member.data) == before


@each_version
def test_rollback_with_a_backup(member: Member, version: str) -> None:
    expected = check_adopted(member, prepare(member, version)).state()
    backup = member.backup()
    member.stop()
    member.data = member.lab.path("rollback")
    member.restore(etcd(version, "etcdutl"), backup, "--initial-cluster-token=rollback")
    state = member.start(etcd(version)).state()
    for part in "revision", "keys", "leases", "users", "roles":
        assert state[part] == expected[part]
    check_adopted(member, stop_idle(member))
