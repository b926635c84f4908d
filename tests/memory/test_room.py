"""Random loads, without the budget and with it: what fits is served, and what does not is survived."""

import contextlib
import random
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from google.protobuf.message import Message

from client import Refused
from crowd import Crowd
from data import PREFIX, Data, between, key
from member import MIB, Member, Mode
from messages import latest
from support.protos import kv
from test_random import FIRST_SEED, RUNS, log_uniform

# A load that peaks below this part of the limit must be served.
ROOM = 0.75
RECOVERY_SECONDS = 10

# The largest limit with which the allocator is tuned as for a small one. Otherwise, the peak would be higher.
UNLIMITED_MIB = 2047

# Without the budget, small messages may then take 64 MiB, including those of the other steps.
SLOW_READERS_MAX = 100


class Load:
    """Steps that each take a small part of the limit, and stay within the limits of a connection."""

    def __init__(self, seed: int, limit_mib: int, member: Member) -> None:
        self.rng = random.Random(seed)
        self.limit = limit_mib * MIB
        self.member = member
        self.data = Data(member)
        self.crowd = Crowd(member)
        self.readers_left = SLOW_READERS_MAX
        kinds = [self.history, self.leases, self.lists, self.writers, self.deletion, self.slow_readers]
        clients = [self.sessions, self.watchers, self.streams]
        self.kinds: list[Callable[[int], None]] = [self.keys, *self.rng.sample(kinds, 2), *self.rng.sample(clients, 2)]

    def step(self) -> str:
        kind = self.rng.choice(self.kinds)
        kind(log_uniform(self.rng, self.limit // 25, self.limit // 10))
        return kind.__name__

    def keys(self, size: int) -> None:
        length = log_uniform(self.rng, 100, 2_000)
        self.data.create(size // (length + 100), length, self.rng.randbytes(self.rng.randrange(length)))

    def history(self, size: int) -> None:
        self.data.create_history(5_000, size // 1_000_000)

    def leases(self, size: int) -> None:
        leases = self.data.grant_leases(1_000)
        assert len(leases) == 1_000
        self.data.create(size // 800, 300, lease=lambda number: leases[number % 1_000])

    def lists(self, size: int) -> None:
        first = self.data.next_number
        keys = between(first, first + self.data.create(size // 10_000, value=self.rng.randbytes(3_000)))
        self.at_once([kv.RangeRequest(**keys)] * 4 + [latest(PREFIX, 10)])

    def writers(self, size: int) -> None:
        put = kv.PutRequest(key=b"large", value=self.rng.randbytes(500_000))
        self.at_once([put] * (size // MIB))

    def at_once(self, requests: list[Message]) -> None:
        with ThreadPoolExecutor(len(requests)) as pool:
            list(pool.map(lambda request: self.member.call(request).header.revision, requests))

    def deletion(self, size: int) -> None:
        first = self.data.next_number
        self.member.call(kv.DeleteRangeRequest(**between(first, first + self.data.create(size // 2_000, 1_000))))
        self.data.create(1)
        self.data.compact()

    def slow_readers(self, size: int) -> None:
        self.data.create(1, 0, self.rng.randbytes(400_000))
        count = min(size // 500_000, self.readers_left)
        self.readers_left -= count
        self.crowd.slow_readers(kv.RangeRequest(key=key(self.data.next_number - 1)), count)

    def sessions(self, size: int) -> None:
        self.crowd.sessions(size // 60_000)

    def watchers(self, size: int) -> None:
        self.crowd.watchers(size // 1_300)

    def streams(self, size: int) -> None:
        self.crowd.streams(size // 16_000)

    def assert_served(self, step: str) -> None:
        used = f"{self.member.cgroup.anonymous_bytes() // MIB} MiB"
        refusals = (self.data.is_full, self.data.retries, self.crowd.rejections, self.crowd.disconnected())
        assert refusals == (False, 0, 0, 0), f"{step}, at {used} with {self.member.mode}"

    def overload(self) -> None:
        """Adds clients and then keys until they are refused, and removes each cause again."""
        self.rng.choice([self.crowd.sessions, self.crowd.streams, self.crowd.watchers])(10_000_000)
        first = self.data.next_number
        if self.rng.random() < 0.5:
            self.crowd.close()
            self.member.until("it serves again", self.is_served, RECOVERY_SECONDS)
        self.fill(log_uniform(self.rng, 1_000, 10_000))
        self.crowd.close()
        self.data.delete(first, self.data.next_number - 1)
        # A compaction keeps the deletions of its own revision.
        self.data.delete(self.data.next_number - 1, self.data.next_number)
        self.data.compact()
        self.member.until("it serves again", self.is_served, RECOVERY_SECONDS)

    def fill(self, key_bytes: int) -> None:
        """With a fragmented heap, the process reaches its limit before the data reaches the capacity."""
        self.data.retry_seconds = 30
        try:
            while not self.data.is_full:
                self.data.create(MIB // (key_bytes + 1), key_bytes)
        except Refused:
            assert self.member.metric("kontiki_memory_is_exhausted")
            assert self.member.cgroup.anonymous_bytes() > 0.85 * self.limit
            print("exhausted before the data was full")

    def is_served(self) -> bool:
        crowd = Crowd(self.member)
        try:
            crowd.sessions(100)
            self.member.call(kv.PutRequest(key=b"probe"))
        except Refused:
            return False
        finally:
            crowd.close()
        return crowd.rejections == 0


@contextlib.contextmanager
def started(seed: int, limit_mib: int, mode: Mode) -> Iterator[Load]:
    with Member(UNLIMITED_MIB if mode == Mode.NO_BUDGET else limit_mib, mode=mode) as member:
        member.start()
        load = Load(seed, limit_mib, member)
        with contextlib.closing(load.crowd):
            yield load


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + RUNS))
def test_a_load_is_refused_only_while_it_does_not_fit(seed: int) -> None:
    limit_mib = random.Random(seed).choice([256, 256, 256, 384, 512])
    peaks = [0]
    with started(seed, limit_mib, Mode.NO_BUDGET) as load:
        while peaks[-1] < ROOM * limit_mib:
            load.assert_served(load.step())
            peaks.append(load.member.anonymous_peak_mib())
    fitting = peaks[1:-1]
    print(f"{len(fitting)} steps peak at {fitting[-1]} of {limit_mib} MiB without the budget")
    for mode in (Mode.CGROUP, Mode.FLAG):
        with started(seed, limit_mib, mode) as load:
            for _ in fitting:
                load.assert_served(load.step())
            load.overload()
