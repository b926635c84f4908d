"""One etcd member, and a Kontiki cluster whose second member can be forced to install a snapshot."""

import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from harness import OURS, THEIRS, Member
from rpc import MIB, TIMEOUT_SECONDS, Client, Error
from support.protos import kv
from support.wait import until

MEMORY_LIMIT_BYTES = 256 * MIB
KONTIKI_SETTINGS = {
    "memory-limit-bytes": MEMORY_LIMIT_BYTES,
    "heartbeat-interval": 100,
    "election-timeout": 1000,
    # A short log, so that a lagging member soon needs a snapshot.
    "log-keep-bytes": MIB,
    "log-bytes-max": 8 * MIB,
}


def metric(member: Member, name: str) -> float:
    lines = member.http("GET", "/metrics", port=member.metrics_port)[1].decode().splitlines()
    (value,) = (line.split()[-1] for line in lines if line.startswith((name + " ", name + "{")))
    return float(value)


class Servers:
    """The second Kontiki member is a learner, so that stopping it causes no election."""

    def __init__(self, stack: ExitStack) -> None:
        def create(name: str, tools: Path, settings: dict[str, object]) -> tuple[Member, Client]:
            member = stack.enter_context(Member(tools, settings))
            client = Client(name, member.port)
            stack.callback(client.channel.close)
            return member, client

        etcd, self.etcd = create("etcd", THEIRS, {"unsafe-no-fsync": "true"})
        self.first, self.leader = create("the leader", OURS, KONTIKI_SETTINGS)
        self.second, self.learner = create("the learner", OURS, KONTIKI_SETTINGS)
        for member in (etcd, self.first):
            assert member.start(), member.log()
        self.join()
        for member in (self.first, self.second):
            assert metric(member, "kontiki_memory_limit_bytes") == MEMORY_LIMIT_BYTES

    def join(self) -> None:
        first, second = (f"http://127.0.0.1:{member.peer_port}" for member in (self.first, self.second))
        until(lambda: self.first.post("/v3/cluster/member/add", {"peerURLs": [second], "isLearner": True})[0] == 200)
        self.second.flags += ["--name=second", f"--initial-cluster=default={first},second={second}"]
        self.second.flags.append("--initial-cluster-state=existing")
        self.second.launch()
        self.wait_for_learner()

    def wait_for_learner(self) -> None:
        def serves() -> bool:
            assert self.second.process.is_running(), self.second.log()
            return not isinstance(self.learner.call(kv.RangeRequest(key=b"\0")), Error)

        until(serves, TIMEOUT_SECONDS)

    def installs(self) -> int:
        return self.second.process.log().count("snapshot installed")

    @contextmanager
    def learner_behind(self, *, crash: bool) -> Iterator[None]:
        """Kills or suspends the learner for the block, after which it must install a snapshot."""
        self.learner.catch_up()
        installs = self.installs()
        if crash:
            self.second.stop()
        else:
            self.second.process.send_signal(signal.SIGSTOP)
            self.discard_log()  # fills the socket buffers, which would otherwise deliver the block's writes
        yield
        self.discard_log()
        if crash:
            self.second.launch()
        else:
            self.second.process.send_signal(signal.SIGCONT)
        self.wait_for_learner()
        until(lambda: self.installs() > installs)

    def discard_log(self) -> None:
        """Deletes long keys that do not exist until the leader has discarded its current entries."""
        applied = metric(self.first, "etcd_server_proposals_applied_total")

        def is_discarded() -> bool:
            self.leader.ok(kv.DeleteRangeRequest(key=os.urandom(MIB)))
            return metric(self.first, "kontiki_log_first_index") > applied + 1

        until(is_discarded, TIMEOUT_SECONDS)
