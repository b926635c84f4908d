"""Test data, load, and the two permitted outcomes of an adoption."""

import itertools
import time
import zlib
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from threading import Event

from client import Client, Json, RequestError, encode
from members import Member, adopting, run, wait_until


@dataclass
class Expected:
    state: Json
    term: int

    @staticmethod
    def read(client: Client) -> Expected:
        return Expected(client.state(), client.header()["raft_term"])

    def check(self, client: Client) -> Client:
        """Returns a client that is logged in."""
        if self.state["authentication"]:
            client.login("reader")
            client = client.login()
        assert client.state() == self.state
        assert client.header()["raft_term"] > self.term
        return client


def populate(client: Client) -> None:
    """Ends with a compacted deletion, so that no key has the latest revision."""
    client.put("a", "1")
    client.put("a", "2")
    client.put("empty", "")
    client.put("leased", "1", client.grant(600))
    client.grant(900)
    client.call("lease/revoke", ID=client.grant())
    client.add_user("reader")
    client.call("auth/role/grant", name="reader", perm={"permType": "READ", "key": encode("a"), "range_end": encode("b")})
    client.put("deleted")
    client.delete("deleted")
    client.call("kv/compaction", revision=client.header()["revision"], physical=True)


def stop_idle(member: Member, client: Client | None = None) -> Expected:
    expected = Expected.read(client or member.client)
    member.stop()
    return expected


@contextmanager
def load(client: Client) -> Iterator[dict[str, int]]:
    """Writes keys and leases until the first error. Yields the revision of each acknowledged key."""
    acknowledged: dict[str, int] = {}
    done = Event()

    def write(writer: int) -> None:
        with suppress(RequestError):
            for number in itertools.takewhile(lambda _: not done.is_set(), itertools.count()):
                key = f"load/{writer}/{number}"
                acknowledged[key] = client.put(key, key, client.grant() if number % 10 == 0 else 0)

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write, writer) for writer in range(3)]
        try:
            wait_until(lambda: len(acknowledged) > 150, "the load to start")
            yield acknowledged
        finally:
            done.set()
        for writer in writers:
            writer.result()


def fingerprint(*roots: Path | None) -> dict[Path, tuple[int, int | Path | None]]:
    """The mode and the checksum or link target of everything below the roots."""

    def contents(path: Path) -> int | Path | None:
        if path.is_symlink():
            return path.readlink()
        return zlib.crc32(path.read_bytes()) if path.is_file() else None

    return {path: (path.lstat().st_mode, contents(path)) for root in roots if root for path in root.rglob("*")}


def preflight(member: Member, code: int | None) -> str:
    return run(*adopting("preflight"), *member.flags(), code=code)


def check_adopted(member: Member, expected: Expected) -> Client:
    """Leaves the member running, after a write and a crash."""
    database = (member.data / "member/snap/db").read_bytes()
    assert "adoption would succeed" in preflight(member, 0)
    client = expected.check(member.start(adopting()))
    member.wait_for_log("adopted etcd's data")
    assert client.put("adopted") == expected.state["revision"] + 1
    written = Expected(client.state(), expected.term)
    member.kill()
    assert zlib.crc32((member.data / "member/snap.etcd/db").read_bytes()) == zlib.crc32(database)
    return written.check(member.start(adopting()))


def check_refused(member: Member, reason: str) -> None:
    before = fingerprint(member.data, member.wal)
    for output in preflight(member, 1), member.refusal(adopting()):
        assert "cannot adopt" in output
        assert reason in output[output.index("cannot adopt") :]
    assert member.process.returncode == 1
    assert fingerprint(member.data, member.wal) == before


def check_waiting(members: Sequence[Member], seconds: float = 3) -> None:
    """The members neither serve nor exit. The default is ten election timeouts."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        for member in members:
            assert member.is_running(), member.log()
            assert not member.serves(), f"{member.name} serves"
        time.sleep(0.1)
