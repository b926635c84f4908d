"""Writes and deletes numbered keys."""

import itertools
import os
import time
from collections.abc import Callable, Iterable
from typing import Any

from google.protobuf.message import Message

from client import TIMEOUT_SECONDS, Client, Refused
from member import MIB, TXN_OPS_MAX, Member
from messages import Keys, put, txn
from support.protos import kv, lease, maintenance

PREFIX = b"/keys/"
NO_SPACE = "database space exceeded"
TOO_MANY = "too many requests"

# Keys differ near their start, so that the index cannot share the rest.
PADDING = os.urandom(MIB)


def key(number: int, length: int = 0) -> bytes:
    start = b"%s%08d" % (PREFIX, number)
    return start + PADDING[: max(0, length - len(start))]


def between(first: int, end: int) -> Keys:
    return {"key": key(first), "range_end": key(end)}


class Data:
    """The keys of one member. Once it rejects new data, `is_full` is set."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self.next_number = 0
        self.is_full = False
        self.retries = 0
        self.retry_seconds = TIMEOUT_SECONDS

    def call(self, request: Message) -> Any:
        """Repeats a call while the member is busy, as a client library does."""
        deadline = time.monotonic() + self.retry_seconds
        while True:
            try:
                return self.member.call(request)
            except (Refused, ConnectionResetError, BrokenPipeError) as error:
                is_busy = not isinstance(error, Refused) or TOO_MANY in str(error) or "timed out" in str(error)
                if not is_busy or time.monotonic() > deadline:
                    raise
            self.retries += 1
            time.sleep(0.05)

    def write(self, puts: Iterable[Message], put_bytes: int) -> int:
        """Returns how many puts were accepted."""
        remaining, accepted = iter(puts), 0
        while batch := list(itertools.islice(remaining, max(1, min(TXN_OPS_MAX, MIB // put_bytes)))):
            try:
                self.call(txn(batch))
            except Refused as error:
                if NO_SPACE not in str(error):
                    raise
                self.is_full = True
                break
            accepted += len(batch)
        return accepted

    def create(self, count: int, key_bytes: int = 100, value: bytes = b"x", lease: Callable[[int], int] = lambda _: 0) -> int:
        numbers = range(self.next_number, self.next_number + count)
        puts = (put(key(number, key_bytes), value, lease(number)) for number in numbers)
        accepted = self.write(puts, key_bytes + len(value))
        self.next_number += accepted
        return accepted

    def fill(self, key_bytes: int) -> int:
        """Creates keys until the member rejects them."""
        accepted = self.create(2 * self.member.limit_mib * MIB // key_bytes, key_bytes)
        assert self.is_full, "the member has accepted twice its memory in keys"
        return accepted

    def create_history(self, count: int, versions: int) -> None:
        puts = [put(key(number), b"x") for number in range(self.next_number, self.next_number + count)]
        self.next_number += count
        for _ in range(versions):
            self.write(puts, 32)

    def grant_leases(self, count: int) -> list[int]:
        client = Client(self.member.port)
        leases: list[int] = []
        try:
            while len(leases) < count:
                calls = [client.start(lease.LeaseGrantRequest(TTL=3600)) for _ in range(250)]
                leases += [client.receive(call).ID for call in calls]
        except Refused as error:
            if NO_SPACE not in str(error) and TOO_MANY not in str(error):
                raise
        except (ConnectionResetError, BrokenPipeError):
            pass  # a full member closes the connection that holds the most memory
        finally:
            client.close()
        return leases

    def delete(self, first: int, end: int) -> None:
        """Halves the range whenever the member asks for a smaller one."""
        try:
            self.call(kv.DeleteRangeRequest(**between(first, end)))
        except Refused as error:
            if "smaller range" not in str(error) or end - first == 1:
                raise
            middle = (first + end) // 2
            self.delete(first, middle)
            self.delete(middle, end)

    def delete_all(self) -> None:
        # A write that timed out may have been applied.
        self.delete(0, self.next_number + TXN_OPS_MAX)
        assert self.member.count(PREFIX) == 0

    def compact(self) -> None:
        revision = self.call(kv.RangeRequest(key=PREFIX)).header.revision
        self.call(kv.CompactionRequest(revision=revision, physical=True))

    def wait_until_writable(self) -> None:
        def is_writable() -> bool:
            # As for a full disk, the operator disarms the alarms.
            for alarm in self.call(maintenance.AlarmRequest(action="GET")).alarms:
                self.call(maintenance.AlarmRequest(action="DEACTIVATE", memberID=alarm.memberID, alarm=alarm.alarm))
            return self.create(1) == 1

        self.member.until("it accepts writes again", is_writable)


class PacedData(Data):
    """Waits for a follower, so that it needs no snapshot before it is blocked."""

    # Together, this many calls are much smaller than the leader's log.
    CALLS_AHEAD_MAX = 8

    def __init__(self, leader: Member, follower: Member) -> None:
        super().__init__(leader)
        self.follower = follower
        self.calls = 0

    def call(self, request: Message) -> Any:
        self.calls += 1
        if self.calls % self.CALLS_AHEAD_MAX == 0:
            follower, wanted = self.follower, self.member.applied_index()
            follower.until("it has caught up or is blocked", lambda: follower.was_blocked() or follower.applied_index() >= wanted)
        return super().call(request)
