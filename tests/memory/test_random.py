"""Random mixes of loads, followed by everything that a member at its limit must survive."""

import math
import os
import random
from collections.abc import Callable

import pytest
from google.protobuf.message import Message

from client import Refused
from crowd import Crowd
from data import PREFIX, TOO_MANY, Data, between
from member import MIB, Member
from messages import Keys
from support.protos import kv, lease

FIRST_SEED = int(os.environ.get("MEMORY_SEED", "1"))
RUNS = int(os.environ.get("MEMORY_RUNS", "3"))


class Mix:
    """Draws loads and their sizes from a seed."""

    def __init__(self, rng: random.Random, member: Member) -> None:
        self.rng = rng
        self.limit = member.limit_mib * MIB
        self.data = Data(member)
        self.crowd = Crowd(member)

    def size(self, least: int, most: int) -> int:
        return log_uniform(self.rng, least, most)

    def keys(self) -> None:
        length = self.size(20, 2_000)
        self.data.create(min(self.size(10_000, 300_000), self.limit // 4 // length), length)

    def history(self) -> None:
        count = self.size(100, 5_000)
        self.data.create_history(count, min(200, self.size(50_000, 500_000) // count))

    def leases(self) -> None:
        if leases := self.data.grant_leases(self.size(250, 10_000)):
            used = self.size(1, len(leases))
            self.data.create(self.size(1_000, 100_000), lease=lambda number: leases[number % used])
            self.read(lease.LeaseTimeToLiveRequest(ID=leases[0], keys=True))
        self.read(lease.LeaseLeasesRequest())

    def large_responses(self) -> None:
        length, first = self.size(10_000, 1_000_000), self.data.next_number
        value = self.rng.choice([self.rng.randbytes(length), bytes(length)])
        count = self.data.create(self.size(20 * MIB, 250 * MIB) // length, value=value)
        keys = between(first, first + count) if count else self.some_keys()
        self.crowd.unread(kv.RangeRequest(**keys), self.size(1, 8))
        self.read(kv.RangeRequest(**keys))
        if count and self.rng.random() < 0.5:
            self.read(kv.DeleteRangeRequest(**keys, prev_kv=True))

    def some_keys(self) -> Keys:
        first = self.rng.randrange(self.data.next_number + 1)
        return between(first, first + self.data.next_number // 8 + 1)

    def read(self, request: Message) -> None:
        """A large response may be rejected while other clients hold the memory."""
        try:
            self.data.member.call(request)
        except Refused as error:
            if TOO_MANY not in str(error) and "smaller range" not in str(error):
                raise

    def watchers(self) -> None:
        self.crowd.watchers(self.size(10_000, 300_000))

    def streams(self) -> None:
        self.crowd.streams(self.size(1_000, 20_000))

    def websockets(self) -> None:
        self.crowd.websockets(self.size(100, 4_000))

    def connections(self) -> None:
        self.crowd.connections(self.size(100, 4_000))

    def lagging_watchers(self) -> None:
        self.crowd.lagging_watchers(PREFIX, self.size(1, 100))

    def unread_responses(self) -> None:
        self.crowd.unread(kv.RangeRequest(**self.some_keys(), limit=self.size(1, 100)), self.size(10, 2_000))

    def run(self, count: int) -> None:
        loads: list[Callable[[], None]] = [self.keys, self.history, self.leases, self.large_responses, self.watchers]
        loads += [self.streams, self.websockets, self.connections, self.lagging_watchers, self.unread_responses]
        for load in self.rng.sample(loads, count):
            self.report(load.__name__)
            load()

    def report(self, step: str) -> None:
        member = self.data.member
        print(f"{step}, at {member.cgroup.anonymous_bytes() // MIB} of {member.limit_mib} MiB and {self.data.next_number} keys")


def log_uniform(rng: random.Random, least: int, most: int) -> int:
    return round(math.exp(rng.uniform(math.log(least), math.log(most))))


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + RUNS))
def test_a_member_at_its_limit_survives(seed: int) -> None:
    rng = random.Random(seed)
    limit_mib = rng.choice([256, 256, 256, 384, 512, 512, 768, 1024, 2048])
    with Member(limit_mib) as leader, Member(limit_mib, "second") as follower:
        leader.start()
        mix = Mix(rng, leader)
        data = mix.data
        try:
            mix.run(5)
            mix.report("fill")
            # Long keys reach a large limit quickly.
            data.fill(key_bytes=limit_mib * MIB // mix.size(30_000, 600_000))
            mix.run(4)
            mix.report("kill -9")
            count = leader.count(PREFIX)
            leader.crash_and_restart()
        finally:
            mix.crowd.close()
        assert leader.count(PREFIX) == count

        mix.report("snapshots, into an empty member and into a full one")
        follower.join(leader)
        follower.install_snapshot(leader)
        assert follower.count(PREFIX) == count

        mix.report("deletion")
        data.delete_all()
        if rng.random() < 0.5:
            leader.crash_and_restart()
        mix.report("compaction")
        data.compact()
        data.wait_until_writable()
        follower.catch_up(leader)
        assert follower.count(PREFIX) == 1
