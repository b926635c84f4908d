"""The differences under "Requests and connections" in docs/reference/compatibility.md that random requests meet."""

from collections.abc import Iterator
from itertools import combinations

from google.protobuf.message import Message

from rpc import Outcome
from support.protos import kv


def omit_leases(request: Message, ours: Outcome) -> None:
    """etcd 3.7 omits the leases from a range with `keys_only`, unless it is sorted by value."""
    if isinstance(ours, kv.RangeResponse) and request.keys_only and request.sort_target != kv.RangeRequest.VALUE:
        for pair in ours.kvs:
            pair.lease = 0
    if isinstance(ours, kv.TxnResponse):
        for operation, result in zip(request.success if ours.succeeded else request.failure, ours.responses):
            omit_leases(getattr(operation, operation.WhichOneof("request")), getattr(result, result.WhichOneof("response")))


def operations(txn: Message, kind: str) -> Iterator[Message]:
    """Those of both branches, at any depth."""
    for operation in (*txn.success, *txn.failure):
        if operation.HasField(kind):
            yield getattr(operation, kind)
        yield from operations(operation.request_txn, kind)


def deletes_a_siblings_put(request: Message) -> bool:
    """Kontiki rejects a nested transaction that deletes a key which an earlier one puts."""
    return isinstance(request, kv.TxnRequest) and any(
        deletion.key <= put.key < (deletion.range_end or deletion.key + b"\0")
        for txn in (request, *operations(request, "request_txn"))
        for branch in (txn.success, txn.failure)
        for earlier, later in combinations(branch, 2)
        for put in operations(earlier.request_txn, "request_put")
        for deletion in operations(later.request_txn, "request_delete_range")
    )
