"""Seeded random requests get the same responses, errors and watch events from etcd and Kontiki.

DIFFERENTIAL_SEED sets the first seed, and DIFFERENTIAL_RUNS the number of seeds.
watcher.py names the documented differences that are tolerated.
"""

import os
from contextlib import ExitStack

import pytest

from comparison import Comparison
from generator import ALL_KEYS, LEASES, Generator, txn_of
from rpc import MIB, Client
from servers import MEMORY_LIMIT_BYTES, Servers
from support.protos import kv, lease, watch

FIRST_SEED = int(os.environ.get("DIFFERENTIAL_SEED", "1"))
RUNS = int(os.environ.get("DIFFERENTIAL_RUNS", "1"))

# A response is streamed if 2.25 times its size exceeds a quarter of the free client memory.
STREAMED_BYTES = MEMORY_LIMIT_BYTES / 4 / 2.25
# With values of 1 MiB, all of these keys are streamed, and the first six exceed the 4 MiB event buffer.
LARGE_KEYS = [b"large/%02d" % index for index in range(30)]
OVERSIZED_KEYS = LARGE_KEYS[:6]


class Run:
    def __init__(self, servers: Servers, seed: int) -> None:
        self.servers = servers
        self.members = [servers.leader, servers.learner]
        self.generator = Generator(seed)
        self.rng = self.generator.rng
        self.both = Comparison(servers.etcd, self.generator)

    def mix(self, members: list[Client], steps: int, *, compacts: bool = True) -> None:
        for _ in range(steps):
            member = self.rng.choice(members)
            if self.generator.flag(0.04):
                self.both.watch(member, self.generator.watch())
            elif compacts and self.generator.flag(0.015):
                self.both.compact(member, self.generator.compaction())
            else:
                self.both.call(member, self.generator.request())

    def watch_all(self, member: Client, **options: int) -> None:
        self.both.watch(member, watch.WatchCreateRequest(**ALL_KEYS, prev_kv=True, **options))

    def small_values(self) -> None:
        for member in self.members:
            self.watch_all(member)
        self.mix(self.members, 400)
        self.both.cancel_watchers()

    def snapshot(self, *, crash: bool) -> None:
        """The watchers of a suspended learner stay open, and must continue after the install."""
        leader, learner = self.members
        if not crash:
            self.watch_all(learner)
            for _ in range(4):
                self.both.watch(learner, self.generator.watch())
            self.both.drain_watchers()
        with self.servers.learner_behind(crash=crash):
            self.mix([leader], 200, compacts=crash)
        self.read_state(learner)
        self.mix([learner], 100)
        self.both.cancel_watchers()

    def read_state(self, member: Client) -> None:
        compacted = self.generator.compacted
        for revision in range(compacted - 1, self.generator.revision + 2):
            self.both.call(member, kv.RangeRequest(**ALL_KEYS, revision=revision))
        for revision in (compacted - 1, compacted, compacted + 1):
            self.watch_all(member, start_revision=revision)
        for lease_id in LEASES:
            self.both.call(member, lease.LeaseTimeToLiveRequest(ID=lease_id, keys=True))

    def put_large(self, keys: list[bytes]) -> None:
        for key in keys:
            value = self.rng.randbytes(MIB + self.rng.randrange(1000))
            self.both.call(self.servers.leader, kv.PutRequest(key=key, value=value))

    def oversized_revisions(self) -> None:
        leader, learner = self.members
        start = self.generator.revision + 1
        lease_id = self.both.call(leader, lease.LeaseGrantRequest(ID=100, TTL=3600)).ID
        fragment = self.generator.flag()
        self.watch_all(leader, fragment=fragment)
        with self.servers.learner_behind(crash=True):
            for put_first in (True, False):
                self.put_large(OVERSIZED_KEYS)
                key = self.rng.choice(OVERSIZED_KEYS)
                self.both.call(leader, self.generator.overlap(OVERSIZED_KEYS[0], key, put_first=put_first))
                self.both.drain_watchers()
            self.put_large(OVERSIZED_KEYS)
        self.watch_all(learner, start_revision=start, fragment=not fragment)
        self.both.drain_watchers()
        puts = [kv.PutRequest(key=key, ignore_value=True, lease=lease_id, prev_kv=True) for key in OVERSIZED_KEYS]
        self.both.call(learner, txn_of(*puts))
        for _ in range(15):
            self.both.call(learner, self.generator.range())
        self.both.call(learner, lease.LeaseRevokeRequest(ID=lease_id))
        self.both.cancel_watchers()

    def streamed_responses(self) -> None:
        self.put_large(LARGE_KEYS)
        self.watch_all(self.rng.choice(self.members))
        span = {"key": b"large/", "range_end": b"large0"}
        # Documented, "Large responses": only key order is streamed. The limit keeps these responses small.
        for target in ("VERSION", "CREATE", "MOD", "VALUE"):
            request = kv.RangeRequest(**span, sort_target=target, sort_order=self.rng.randrange(3), limit=2)
            self.both.call(self.rng.choice(self.members), request)
        delete = kv.DeleteRangeRequest(**span, prev_kv=True)
        for request in (
            kv.RangeRequest(**span, sort_order="DESCEND", limit=len(LARGE_KEYS) - 1),
            txn_of(kv.RangeRequest(**span, keys_only=True), txn_of(kv.RangeRequest(**ALL_KEYS))),
            txn_of(kv.PutRequest(key=b"a", prev_kv=True), kv.RangeRequest(**ALL_KEYS)),
            self.rng.choice([delete, txn_of(delete, kv.RangeRequest(**ALL_KEYS))]),
            kv.RangeRequest(**ALL_KEYS, revision=self.generator.revision),
        ):
            size = self.both.call(self.rng.choice(self.members), request).ByteSize()
            assert size > STREAMED_BYTES
        self.both.cancel_watchers()


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + RUNS))
def test_random_requests_match_etcd(seed: int) -> None:
    with ExitStack() as stack:
        run = Run(Servers(stack), seed)
        try:
            for crash in (True, False):
                run.small_values()
                run.snapshot(crash=crash)
            run.oversized_revisions()
            run.streamed_responses()
        finally:
            print(*run.both.differences, sep="\n")
    if run.both.differences:
        pytest.fail(f"{len(run.both.differences)} differences with DIFFERENTIAL_SEED={seed}", pytrace=False)
