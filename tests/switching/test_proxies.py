"""Members listen on http://, and advertise the https:// URLs of their proxies."""

from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from checks import check_waiting
from members import Lab, Member, introduce, kontiki, start_all, wait_until
from old_data import unpack_proxied
from support.process import Command
from tls import Authority, Proxy


@dataclass
class Cluster:
    members: list[Member]
    proxies: list[Proxy]
    authority: Authority

    def restart_proxies(self, authority: Authority | None) -> None:
        for proxy in self.proxies:
            proxy.restart(authority)

    def roll(self, program: Command, *flags: str) -> None:
        for member in self.members:
            member.stop()
            self.check_writable()
            member.start(program, *flags)
            self.check_writable()

    def check_writable(self) -> None:
        running = [member for member in self.members if member.is_running()]
        wait_until(lambda: all(member.serves() and member.client.put(member.name) for member in running), "writes")


@pytest.fixture
def cluster(lab: Lab) -> Iterator[Cluster]:
    members, authority = lab.three(), Authority(lab)
    proxies = [Proxy(member.peer_port, authority) for member in members]
    for member, proxy in zip(members, proxies, strict=True):
        member.peer_url = f"https://127.0.0.1:{proxy.port}"
    yield Cluster(introduce(members), proxies, authority)
    for proxy in proxies:
        proxy.close()


@pytest.mark.parametrize("has_certificate", [True, False], ids=["certificate", "only-ca"])
@pytest.mark.parametrize("fault", ["foreign-ca", "plaintext"])
def test_a_new_cluster_needs_trusted_proxies(lab: Lab, cluster: Cluster, fault: str, has_certificate: bool) -> None:
    cluster.restart_proxies(Authority(lab) if fault == "foreign-ca" else None)
    flags = cluster.authority.trust_flags + (cluster.authority.certificate_flags if has_certificate else [])
    for member in cluster.members:
        member.spawn(kontiki("serve"), *flags)
    if fault == "plaintext" and has_certificate:
        # The proxies pass TLS through to the members.
        cluster.check_writable()
        cluster.members[0].client.put("a", "readable value")
        assert not any(b"readable value" in proxy.forwarded for proxy in cluster.proxies)
        return
    check_waiting(cluster.members)
    if fault == "foreign-ca":
        assert not any(proxy.forwarded for proxy in cluster.proxies)
    cluster.restart_proxies(cluster.authority)
    cluster.check_writable()


def test_a_restored_cluster_rejects_a_certificate_for_another_host(lab: Lab, member: Member, cluster: Cluster) -> None:
    member.start(kontiki("serve")).put("a")
    backup = member.backup()
    authority = Authority(lab, "127.0.0.2")
    cluster.restart_proxies(authority)
    for restored in cluster.members:
        restored.restore(kontiki(), backup)
        restored.spawn(kontiki("serve"), *authority.trust_flags, *authority.certificate_flags)
    check_waiting(cluster.members)


@pytest.mark.parametrize("fault", ["foreign-ca", "plaintext"])
def test_the_rolling_procedure(lab: Lab, cluster: Cluster, fault: str) -> None:
    broken = Authority(lab) if fault == "foreign-ca" else None
    flags = cluster.authority.certificate_flags if broken else []
    cluster.restart_proxies(broken)
    unpack_proxied(cluster.members)
    start_all(cluster.members, kontiki("serve"), *flags)
    cluster.roll(kontiki("serve"), *flags, *cluster.authority.trust_flags)
    for member in cluster.members:
        member.wait_for_log("peer fails TLS verification")
        assert "enforcing TLS" not in member.log()
    for proxy in cluster.proxies:
        proxy.restart(cluster.authority)
        cluster.check_writable()
    for member in cluster.members:
        member.wait_for_log("enforcing TLS")
    cluster.roll(kontiki("serve"), *flags, *cluster.authority.trust_flags)
    assert all("a" in member.client.records() for member in cluster.members)

    for member in cluster.members:
        member.kill()
    cluster.restart_proxies(broken)
    for member in cluster.members:
        member.spawn(kontiki("serve"), *flags, *cluster.authority.trust_flags)
    check_waiting(cluster.members)


def test_a_correct_old_cluster_enforces_tls(cluster: Cluster) -> None:
    flags = cluster.authority.trust_flags + cluster.authority.certificate_flags
    unpack_proxied(cluster.members)
    start_all(cluster.members, kontiki("serve"), *flags)
    for member in cluster.members:
        member.wait_for_log("enforcing TLS")


def test_a_correct_cluster_upgrades_and_downgrades(cluster: Cluster, released: Command) -> None:
    flags = cluster.authority.trust_flags + cluster.authority.certificate_flags
    start_all(cluster.members, released, *flags)
    cluster.roll(kontiki("serve"), *flags, "--feature-level-max=6")
    cluster.roll(released, *flags)


def test_a_member_joins_a_plaintext_cluster_only_with_the_flag(cluster: Cluster) -> None:
    cluster.restart_proxies(None)
    *old, new = cluster.members
    unpack_proxied(old)
    client = start_all(introduce(old), kontiki("serve"))
    wait_until(lambda: client.call("cluster/member/add", peerURLs=[new.peer_url]), "the member to be added")
    new.extra = ["--initial-cluster-state=existing"]
    check_waiting([new.spawn(kontiki("serve"))])
    new.stop()
    assert new.start(kontiki("serve"), "--peer-allow-plain-text").values() == {"a": "1"}
