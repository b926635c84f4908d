"""Clients that stay connected cannot tell an adoption from a restart of etcd."""

import os
import re
import signal
from dataclasses import replace

import pytest

from checks import check_adopted, stop_idle
from client import RequestError, encode
from members import Lab, Member, adopting, etcd, wait_until
from support.ports import free_port
from support.process import Command, Process


def output(client: Process) -> list[str]:
    """Omits the client's own log, and the lease IDs in keys."""
    return [re.sub(r"/[0-9a-f]{10,}$", "/ID", line) for line in client.log().splitlines() if not line.startswith("{")]


def observe(lab: Lab, version: str, successor: Command) -> dict[str, list[str]]:
    """Returns the output of each client, after `successor` has replaced etcd."""
    member = lab.member()
    server = member.start(etcd(version))
    clients: dict[str, Process] = {}

    def connect(name: str, line: str) -> None:
        clients[name] = lab.spawn(name, [*etcd(version, "etcdctl"), f"--endpoints={member.client_url}", *line.split()])

    def expect(name: str, line: str) -> None:
        def is_printed() -> bool:
            assert clients[name].is_running(), f"{name}: {clients[name].log()}"
            return line in output(clients[name])

        wait_until(is_printed, f"{name} to print {line}", timeout=60)

    server.put("w/compacted")
    server.call("kv/compaction", revision=server.put("w/old"), physical=True)
    connect("watcher", "watch w/ --prefix --prev-kv --rev 3")
    connect("idle", "watch quiet --rev 3")
    connect("holder", "lock mutex --ttl 120")
    connect("leader", "elect post first")
    for name, line in ("watcher", "w/old"), ("holder", "mutex/ID"), ("leader", "first"):
        expect(name, line)
    connect("waiter", "lock mutex --ttl 120")
    connect("standby", "elect post second")
    connect("observer", "elect post --listen")
    expect("observer", "first")
    wait_until(lambda: len(server.records()) == 6, "the waiter and the standby")
    server.put("unrelated")
    server.put("unrelated")
    member.stop()

    # No client sees these writes before the successor runs.
    hidden = replace(member, client_port=free_port())
    lease = hidden.start(etcd(version)).grant()
    hidden.client.put("w/old", "2")
    hidden.client.put("w/leased", "3", lease)
    hidden.client.call("lease/revoke", ID=lease)
    hidden.client.put("unrelated")
    hidden.stop()

    member.start(successor)
    server.call("kv/deleterange", key=encode("w/"), range_end=encode("w0"))
    server.put("w/last")
    server.put("quiet")
    expect("watcher", "w/last")
    expect("idle", "quiet")
    assert output(clients["waiter"]) == output(clients["standby"]) == []
    for name in "holder", "leader":
        clients[name].stop(signal.SIGINT, 60)
        assert clients[name].returncode == 0, clients[name].log()
    for name, line in ("waiter", "mutex/ID"), ("standby", "second"), ("observer", "second"):
        expect(name, line)
    return {name: output(client) for name, client in clients.items()}


@pytest.mark.parametrize("version", ["3.5", "3.7"])
def test_watchers_locks_and_elections_continue(lab: Lab, version: str) -> None:
    assert observe(lab, version, adopting()) == observe(lab, version, etcd(version))


def test_a_history_beyond_the_memory_budget_is_compacted(member: Member) -> None:
    client = member.start(etcd())
    for _ in range(100):
        keys = [encode(os.urandom(2000).hex()) for _ in range(50)]
        client.call("kv/txn", success=[{"request_put": {"key": key}} for key in keys])
        client.call("kv/deleterange", key=encode("0"), range_end=encode("g"))
    client.put("kept")
    expected = stop_idle(member)
    roomy = member.copy()
    assert len(check_adopted(roomy, expected).call("kv/range", key="AA==", range_end="AA==", revision=2)["kvs"]) == 50
    roomy.stop()

    member.start(adopting(), "--memory-limit-bytes=67108864")
    member.wait_for_log("more than half of the memory budget")
    expected.check(member.client)
    with pytest.raises(RequestError, match="compacted"):
        member.client.call("kv/range", key=encode("kept"), revision=2)
