"""Generates requests from a seed, including invalid ones."""

import random

from google.protobuf.message import Message

from equivalence import candidates_request
from support.protos import kv, lease, watch

KEYS = [prefix + suffix for prefix in (b"a", b"b", b"c", b"\xff") for suffix in (b"", b"\0", b"/1", b"/10", b"/2", b"\xff")]
LEASES = [1, 2, 3, -4, 2**63 - 1]
UNBOUNDED = b"\0"
ALL_KEYS = {"key": b"\0", "range_end": UNBOUNDED}
OPERATION_FIELDS = {field.message_type: field.name for field in kv.RequestOp.DESCRIPTOR.fields}


def operations(requests: list[Message]) -> list[Message]:
    """A branch of a transaction, with the additional ranges that are needed to check ties."""
    result = []
    for request in requests:
        if isinstance(request, kv.RangeRequest) and request.sort_target:
            result.append(kv.RequestOp(request_range=candidates_request(request)))
        result.append(kv.RequestOp(**{OPERATION_FIELDS[request.DESCRIPTOR]: request}))
    return result


def txn_of(*requests: Message) -> Message:
    return kv.TxnRequest(success=operations(list(requests)))


def avoid_etcd_panic(txn: Message, deleted_from: frozenset[bytes] = frozenset()) -> frozenset[bytes]:
    """etcd 3.7.4 panics if a put keeps the value or lease of a key that its transaction has deleted.

    Clears those options, and returns the start keys of the unbounded deletions that may have run.
    """
    result = deleted_from
    for branch in (txn.success, txn.failure):
        starts = deleted_from
        for operation in branch:
            if operation.HasField("request_txn"):
                starts = avoid_etcd_panic(operation.request_txn, starts)
            elif operation.request_delete_range.range_end == UNBOUNDED:
                starts |= {operation.request_delete_range.key}
            elif operation.HasField("request_put") and any(start <= operation.request_put.key for start in starts):
                operation.request_put.ignore_value = operation.request_put.ignore_lease = False
        result |= starts
    return result


class Generator:
    """The caller updates `revision` and `compacted` from etcd, so that Kontiki cannot affect the requests."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.revision = 1
        self.compacted = 0

    def flag(self, probability: float = 0.5) -> bool:
        return self.rng.random() < probability

    def key(self) -> bytes:
        return b"" if self.flag(0.005) else self.rng.choice(KEYS)

    def value(self) -> bytes:
        if self.flag(0.6):
            return self.rng.choice([b"", b"x", b"y", b"xy"])
        return self.rng.randbytes(self.rng.choice([1, 8, 300])) * self.rng.choice([1, 1, 1, 100])

    def span(self, single_key: float = 0.2) -> dict[str, bytes]:
        if self.flag(single_key):
            return {"key": self.key()}
        start, end = sorted([self.key(), self.key()], reverse=self.flag(0.1))
        return self.rng.choice([ALL_KEYS, {"key": start, "range_end": UNBOUNDED}, *[{"key": start, "range_end": end}] * 2])

    def some_revision(self) -> int:
        if self.flag(0.25):
            return self.rng.choice([0, self.compacted, self.revision]) + self.rng.randint(-1, 1)
        oldest = self.compacted if self.flag() else max(self.compacted, self.revision - 20)
        return self.rng.randint(oldest, self.revision)

    def put(self) -> Message:
        request = kv.PutRequest(key=self.key(), prev_kv=self.flag(), ignore_value=self.flag(0.1), ignore_lease=self.flag(0.1))
        if self.flag(0.05 if request.ignore_value else 1):
            request.value = self.value()
        if self.flag(0.05 if request.ignore_lease else 0.25):
            request.lease = self.rng.choice(LEASES)
        return request

    def range(self) -> Message:
        request = kv.RangeRequest(**self.span(), keys_only=self.flag(0.25), count_only=self.flag(0.1))
        request.serializable = self.flag(0.2)
        request.limit = self.rng.choice([0, 0, 0, 1, 1, 2, 3, 5, 13, -1, 2**63 - 1])
        request.sort_order = self.rng.choice(kv.RangeRequest.SortOrder.values())
        request.sort_target = self.rng.choice(kv.RangeRequest.SortTarget.values())
        for name in ("revision", "min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"):
            if self.flag(0.3 if name == "revision" else 0.1):
                setattr(request, name, self.some_revision())
        return request

    def delete(self) -> Message:
        return kv.DeleteRangeRequest(**self.span(single_key=0.85), prev_kv=self.flag())

    def compare(self) -> Message:
        targets = [
            {"target": "VERSION", "version": self.rng.randrange(4)},
            {"target": "CREATE", "create_revision": self.some_revision()},
            {"target": "MOD", "mod_revision": self.some_revision()},
            {"target": "VALUE", "value": self.value()},
            {"target": "LEASE", "lease": self.rng.choice([0, *LEASES])},
        ]
        result = self.rng.choice(kv.Compare.CompareResult.values())
        return kv.Compare(**self.span(single_key=0.7), **self.rng.choice(targets), result=result)

    def txn(self, depth: int = 0) -> Message:
        def branch() -> list[Message]:
            kinds = [self.put, self.range, self.delete, lambda: self.txn(depth + 1)]
            return operations([kind() for kind in self.rng.choices(kinds, [4, 4, 1, 2 - depth], k=self.rng.randrange(5))])

        compares = [self.compare() for _ in range(self.rng.randrange(3))]
        request = kv.TxnRequest(compare=compares, success=branch(), failure=branch())
        avoid_etcd_panic(request)
        return request

    def overlap(self, start: bytes, key: bytes, *, put_first: bool) -> Message:
        """Puts and deletes `key` in one revision. etcd's duplicate check misses unbounded ranges."""
        put = kv.PutRequest(key=key, value=self.value(), prev_kv=True)
        delete = kv.DeleteRangeRequest(key=start, range_end=UNBOUNDED, prev_kv=True)
        return txn_of(put, delete) if put_first else txn_of(delete, put)

    def overlapping_txn(self) -> Message:
        return self.overlap(*sorted([self.key(), self.key()]), put_first=self.flag())

    def grant(self) -> Message:
        """No lease expires during a run, because the revision of an expiry depends on timing."""
        return lease.LeaseGrantRequest(ID=self.rng.choice(LEASES), TTL=self.rng.choice([3600, 7200, 86_400, 2**62]))

    def revoke(self) -> Message:
        return lease.LeaseRevokeRequest(ID=self.rng.choice(LEASES))

    def time_to_live(self) -> Message:
        return lease.LeaseTimeToLiveRequest(ID=self.rng.choice(LEASES), keys=self.flag(0.8))

    def compaction(self) -> Message:
        return kv.CompactionRequest(revision=self.some_revision(), physical=self.flag())

    def watch(self) -> Message:
        return watch.WatchCreateRequest(
            **self.span(),
            start_revision=self.some_revision() if self.flag(0.6) else 0,
            filters=[name for name in ("NOPUT", "NODELETE") if self.flag(0.2)],
            prev_kv=self.flag(0.7),
            fragment=self.flag(0.3),
            watch_id=self.rng.choice([0, 7]),
        )

    def request(self) -> Message:
        weights = {
            self.put: 30,
            self.range: 30,
            self.txn: 25,
            self.delete: 3,
            self.overlapping_txn: 1,
            self.grant: 5,
            self.revoke: 1,
            self.time_to_live: 4,
            lease.LeaseLeasesRequest: 1,
        }
        return self.rng.choices(list(weights), list(weights.values()))[0]()
