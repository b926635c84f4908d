"""Members as processes, each in its own cgroup."""

import os
import shutil
import signal
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable
from enum import Enum
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import pytest
from google.protobuf.message import Message

from client import TIMEOUT_SECONDS, Client
from messages import span
from support.cgroup import Cgroup
from support.ports import free_port
from support.process import Process
from support.protos import cluster, kv
from support.wait import until

MIB = 1 << 20
TXN_OPS_MAX = 5_000

# With less free memory than this, the kernel evicts the program's code instead of killing it, and the
# member crawls for minutes. That counts as a kill if it lasts this long.
THRASHING_BYTES = 8 * MIB
THRASHING_SECONDS = 3

# A short log, so that a member that was down soon needs a snapshot.
FLAGS = [f"--max-txn-ops={TXN_OPS_MAX}", f"--log-segment-bytes={8 * MIB}", f"--log-bytes-max={32 * MIB}"]


class Mode(Enum):
    """Where a member gets its limit."""

    CGROUP = "cgroup"
    FLAG = "flag"
    NO_BUDGET = "no budget"


class Member:
    """Leaving its `with` block fails the test if the kernel has killed it, or it has exceeded its flag."""

    def __init__(self, limit_mib: int, name: str = "first", mode: Mode = Mode.CGROUP) -> None:
        self.flags = {
            Mode.CGROUP: [],
            Mode.FLAG: [f"--memory-limit-bytes={limit_mib * MIB}"],
            Mode.NO_BUDGET: ["--memory-limit-bytes=0", "--cache-bytes=0"],
        }[mode]
        try:
            self.cgroup = Cgroup((8192 if mode == Mode.FLAG else limit_mib) * MIB)
        except OSError as error:
            pytest.skip(f"cannot create a memory cgroup: {error}")
        self.name = name
        self.mode = mode
        self.limit_mib = limit_mib
        self.dir = Path(tempfile.mkdtemp(prefix="kontiki-memory-"))
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.peer_url = f"http://127.0.0.1:{free_port()}"
        self.cluster = [f"--initial-cluster={name}={self.peer_url}"]
        self.process: Process | None = None
        self.probe = "/readyz"
        self.sampled_bytes_max = 0
        self.has_thrashed = False
        self.has_exceeded = False
        self.is_done = threading.Event()
        self.watchdog = threading.Thread(target=self.kill_if_thrashing)
        self.watchdog.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> None:
        self.kill()
        self.is_done.set()
        self.watchdog.join()
        kills = self.cgroup.kills()
        if kills or self.has_thrashed or self.has_exceeded or error:
            lines = [line[:300] for line in self.log().splitlines() if "slow request" not in line]
            print(f"the log of {self.name} ends with:", *lines[-15:], sep="\n")
        self.cgroup.remove()
        shutil.rmtree(self.dir)
        assert kills == 0, f"{self.name} was killed for memory, with a limit of {self.limit_mib} MiB"
        assert not self.has_exceeded, f"{self.name} exceeded its limit of {self.limit_mib} MiB"
        assert not self.has_thrashed, f"{self.name} stayed at its limit of {self.limit_mib} MiB"

    def kill_if_thrashing(self) -> None:
        last_healthy = time.monotonic()
        while not self.is_done.wait(0.2):
            used = self.cgroup.anonymous_bytes()
            self.sampled_bytes_max = max(self.sampled_bytes_max, used)
            if used < self.limit_mib * MIB - THRASHING_BYTES:
                last_healthy = time.monotonic()
            elif time.monotonic() > last_healthy + THRASHING_SECONDS and (process := self.process):
                self.has_thrashed = True
                process.kill()

    def start(self) -> None:
        command = [os.environ["KONTIKI"], "serve", f"--name={self.name}", f"--data-dir={self.dir / 'data'}"]
        command += [f"--listen-client-urls={self.url}", f"--advertise-client-urls={self.url}"]
        command += [f"--listen-peer-urls={self.peer_url}", f"--initial-advertise-peer-urls={self.peer_url}", *self.cluster]
        self.process = Process(self.cgroup.wrap(command + FLAGS + self.flags), self.dir / "log")
        self.until("it is ready", lambda: self.get(self.probe) is not None)

    def kill(self) -> None:
        if self.process:
            print(f"{self.name} was seen to use {self.sampled_bytes_max // MIB} of {self.limit_mib} MiB")
            if self.mode == Mode.FLAG and self.process.is_running():
                self.has_exceeded |= self.anonymous_peak_mib() > self.limit_mib
            self.sampled_bytes_max = 0
            self.process.stop(signal.SIGKILL)
            self.process = None

    def crash_and_restart(self) -> None:
        self.kill()
        self.start()

    def join(self, leader: Member) -> None:
        """Starts as a learner, so that the leader does not depend on it."""
        leader.call(cluster.MemberAddRequest(peerURLs=[self.peer_url], isLearner=True))
        peers = f"{leader.name}={leader.peer_url},{self.name}={self.peer_url}"
        self.cluster = [f"--initial-cluster={peers}", "--initial-cluster-state=existing"]
        self.probe = "/livez"  # a learner is never ready
        self.start()
        self.catch_up(leader)

    def catch_up(self, leader: Member) -> None:
        wanted = leader.applied_index()
        self.until("it has caught up", lambda: self.applied_index() >= wanted)

    def install_snapshot(self, leader: Member) -> None:
        """Stays down until the leader has discarded the entries that this member needs."""
        self.kill()
        needed = leader.applied_index() + 1

        def is_discarded() -> bool:
            # Deleting a long key that does not exist fills the log, even of a member that is full.
            for _ in range(8):
                leader.call(kv.DeleteRangeRequest(key=os.urandom(MIB)))
            return leader.metric("kontiki_log_first_index") > needed + 8

        leader.until("the log is compacted", is_discarded)
        installs = self.snapshot_installs()
        self.start()
        self.catch_up(leader)
        # Another thread writes the log, so the metrics can be ahead of it.
        self.until("it has logged the install", lambda: self.snapshot_installs() > installs)

    def snapshot_installs(self) -> int:
        """Counts the installs beside the old store, and those that had to delete it first."""
        return self.log().count("snapshot installed") + self.log().count("restored from a snapshot")

    def was_blocked(self) -> bool:
        return "stops applying entries" in self.log()

    def growth_mib_until(self, message: str) -> int:
        """The largest rise of the memory from now until `message` is logged."""
        assert message not in self.log(), f"{self.name} has logged {message!r} already"
        lowest = self.cgroup.anonymous_bytes()
        growth = 0

        def is_logged() -> bool:
            nonlocal lowest, growth
            used = self.cgroup.anonymous_bytes()
            if message in self.log():
                return True
            lowest = min(lowest, used)
            growth = max(growth, used - lowest)
            return False

        self.until(f"it logs {message!r}", is_logged)
        print(f"{self.name} grew by {growth // MIB} MiB")
        return growth // MIB

    def until(self, what: str, condition: Callable[[], bool], seconds: int = TIMEOUT_SECONDS) -> None:
        def holds() -> bool:
            assert self.process and self.process.is_running(), f"{self.name} has exited before {what}"
            return condition()

        # A connection fails if the member is not listening yet, or restarts to make room for a snapshot.
        until(holds, seconds, what=f"{self.name}: {what}", interval=0.1, retry_on=(OSError,))

    def call(self, request: Message) -> Any:
        """A call on a new connection, as by an operator."""
        client = Client(self.port)
        try:
            return client.call(request)
        finally:
            client.close()

    def get(self, path: str) -> str:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(self.url + path, timeout=TIMEOUT_SECONDS) as response:
            return str(response.read().decode())

    def metric(self, name: str) -> float:
        samples = (line.rsplit(" ", 1) for line in self.get("/metrics").splitlines() if line.startswith(name))
        return next((float(value) for found, value in samples if found.split("{")[0] == name), 0)

    def applied_index(self) -> int:
        # `kontiki_applied_index` can be a second old.
        return int(self.metric("etcd_server_proposals_applied_total"))

    def count(self, prefix: bytes) -> int:
        return int(self.call(kv.RangeRequest(**span(prefix), serializable=True, count_only=True)).count)

    def peak_mib(self) -> int:
        """The highest resident memory of the current process."""
        return self.status_mib("VmHWM:")

    def anonymous_peak_mib(self) -> int:
        """The same, without the program's code."""
        return self.peak_mib() - self.status_mib("RssFile:")

    def resize(self, limit_mib: int) -> None:
        self.cgroup.resize(limit_mib * MIB)
        self.limit_mib = limit_mib
        self.until("it has read the limit", lambda: self.metric("kontiki_memory_limit_bytes") == limit_mib * MIB, 10)

    def resident_mib(self) -> int:
        return self.status_mib("VmRSS:")

    def status_mib(self, name: str) -> int:
        assert self.process
        lines = Path(f"/proc/{self.process.pid}/status").read_text().splitlines()
        return next((int(line.split()[1]) >> 10 for line in lines if line.startswith(name)), 0)

    def log(self) -> str:
        path = self.dir / "log"
        return path.read_text(errors="replace") if path.exists() else ""
