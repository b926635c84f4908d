"""Members that etcd and Kontiki run in turn, with the same flags and directories."""

import itertools
import os
import signal
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Self

from client import Client, RequestError
from support.ports import free_port
from support.process import Command, Process
from support.wait import until

VERSIONS = ("3.5", "3.6", "3.7")
ENVIRONMENT = {"PATH": os.environ["PATH"], "NO_COLOR": "1"}
FAST = ("--heartbeat-interval=30", "--election-timeout=300", "--bcrypt-cost=4")
# Keeps etcd from flushing its database, so that a put exists only in the WAL.
UNFLUSHED = "--backend-batch-interval=1h"


def etcd(version: str = "3.7", program: str = "etcd") -> Command:
    return [Path(os.environ["SWITCHING_TOOLS"]).resolve() / ("etcd" if version == "3.7" else f"etcd{version}") / program]


def kontiki(*arguments: str | Path) -> Command:
    return [Path(os.environ["KONTIKI"]).resolve(), *arguments]


def adopting(subcommand: str = "serve") -> Command:
    return ["env", "KONTIKI_ADOPT_ETCD=true", *kontiki(subcommand)]


def run(*command: str | Path, code: int | None = 0, timeout: float = 30) -> str:
    """Returns stdout and stderr, after checking the exit code."""
    result = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=timeout, check=False)
    output = result.stdout + result.stderr
    assert code in (None, result.returncode), f"{command} exited with {result.returncode}:\n{output}"
    return output


def wait_until(condition: Callable[[], object], what: str, timeout: float = 20) -> None:
    until(condition, timeout, what=what, retry_on=(RequestError,))


@dataclass
class Member:
    lab: Lab
    name: str
    data: Path
    client_port: int
    peer_port: int
    peer_url: str
    listen_scheme: str = "http"
    cluster: str = ""
    wal: Path | None = None
    extra: Sequence[str] = ()
    process: Process = field(init=False, repr=False)

    @property
    def client(self) -> Client:
        return Client(self.client_port)

    @property
    def client_url(self) -> str:
        return f"http://127.0.0.1:{self.client_port}"

    def restore_flags(self) -> list[str]:
        return [
            f"--name={self.name}",
            f"--data-dir={self.data}",
            *([f"--wal-dir={self.wal}"] if self.wal else []),
            f"--initial-advertise-peer-urls={self.peer_url}",
            f"--initial-cluster={self.cluster or f'{self.name}={self.peer_url}'}",
        ]

    def flags(self) -> list[str]:
        return [
            *self.restore_flags(),
            f"--listen-peer-urls={self.listen_scheme}://127.0.0.1:{self.peer_port}",
            f"--listen-client-urls={self.client_url}",
            f"--advertise-client-urls={self.client_url}",
            *FAST,
            *self.extra,
        ]

    def spawn(self, program: Command, *flags: str) -> Self:
        self.process = self.lab.spawn(self.name, [*program, *self.flags(), *flags])
        return self

    def serves(self, timeout: float = 0.5) -> bool:
        """Whether a linearizable read succeeds, or fails only because it needs a login."""
        try:
            Client(self.client_port, timeout).header()
        except RequestError as error:
            return "user name is empty" in str(error)
        return True

    def is_running(self) -> bool:
        return self.process.is_running()

    def comes_up(self, timeout: float = 30) -> bool:
        """Waits until the member serves or exits."""
        return self.process.comes_up(self.serves, timeout)

    def start(self, program: Command, *flags: str) -> Client:
        assert self.spawn(program, *flags).comes_up(), self.log()[-2000:]
        return self.client

    def refusal(self, program: Command, *flags: str) -> str:
        """Returns the log of a start that must fail."""
        assert not self.spawn(program, *flags).comes_up(), f"{program[-2:]} serves from {self.data}"
        assert self.process.returncode > 0, self.log()
        return self.log()

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        self.process.stop(how, 30)

    def kill(self) -> None:
        self.stop(signal.SIGKILL)

    def log(self) -> str:
        """The output since the last start."""
        return self.process.log()

    def wait_for_log(self, text: str) -> None:
        wait_until(lambda: text in self.log(), f"{self.name} to log {text!r}")

    def copy(self) -> Member:
        """The same member on a copy of the data directory. A WAL directory outside of it is shared."""
        data = self.lab.path("copy")
        run("cp", "-a", self.data, data)
        wal = data / self.wal.relative_to(self.data) if self.wal and self.wal.is_relative_to(self.data) else self.wal
        return replace(self, data=data, wal=wal)

    def backup(self, *flags: str) -> Path:
        path = self.lab.path("backup")
        run(*etcd(program="etcdctl"), f"--endpoints={self.client_url}", "snapshot", "save", path, *flags, timeout=600)
        return path

    def restore(self, program: Command, backup: Path, *flags: str) -> None:
        run(*program, "snapshot", "restore", backup, *self.restore_flags(), *flags, timeout=600)


class Lab:
    """Owns the processes of one test, and names its files."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.numbers = itertools.count()
        self.started: list[Process] = []

    def path(self, name: str) -> Path:
        return self.root / f"{next(self.numbers)}-{name}"

    def member(self, name: str = "default", peer_port: int | None = None) -> Member:
        peer_port = peer_port or free_port()
        return Member(self, name, self.path(name), free_port(), peer_port, f"http://127.0.0.1:{peer_port}")

    def three(self) -> list[Member]:
        return introduce([self.member(f"m{number}") for number in range(3)])

    def spawn(self, name: str, command: Command) -> Process:
        process = Process(command, self.path(f"{name}.log"), env=ENVIRONMENT, cwd=self.root, own_group=True)
        self.started.append(process)
        return process

    def close(self) -> None:
        for process in self.started:
            process.stop(signal.SIGKILL)


def introduce(members: list[Member]) -> list[Member]:
    """Sets `--initial-cluster` to these members."""
    for member in members:
        member.cluster = ",".join(f"{peer.name}={peer.peer_url}" for peer in members)
    return members


def start_all(members: Sequence[Member], program: Command, *flags: str) -> Client:
    for member in members:
        member.spawn(program, *flags)
    for member in members:
        assert member.comes_up(), member.log()[-2000:]
    return members[0].client


def stop_all(members: Sequence[Member]) -> None:
    for member in members:
        member.stop()
