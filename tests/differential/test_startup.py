"""A member starts, and a cluster keeps serving, where etcd does."""

from contextlib import ExitStack

import pytest

from harness import OURS, THEIRS, Member
from support.ports import free_port, free_ports
from support.wait import until

each_server = pytest.mark.parametrize("tools", [THEIRS, OURS], ids=["etcd", "kontiki"])


@each_server
def test_empty_member_directories(tools):
    with Member(tools) as member:
        for name in ("wal", "snap"):
            (member.dir / "data/member" / name).mkdir(parents=True)
        assert member.start(), member.log()
        member.ok("put", "a", "b")


@each_server
def test_updated_members_serve_until_they_restart(tools):
    ports = free_ports(9)
    cluster = ",".join(f"n{n}=http://127.0.0.1:{ports[3 * n + 1]}" for n in range(3))
    with ExitStack() as stack:
        members = [stack.enter_context(Member(tools, {"name": f"n{n}", "initial-cluster": cluster}, ports=ports[3 * n : 3 * n + 3])) for n in range(3)]
        for member in members:
            member.launch()
        until(lambda: all(member.is_ready() for member in members))
        for member in members:
            own = int(member.post("/v3/maintenance/status", {})[1]["header"]["member_id"])
            member.ok("member", "update", f"{own:x}", f"--peer-urls=http://127.0.0.1:{free_port()}")
        for member in members:
            member.ok("put", "a", "b")
