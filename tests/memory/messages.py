"""Shorthands for requests."""

from collections.abc import Iterable
from typing import Any

from google.protobuf.message import Message

from support.protos import kv, watch

# The fields `key` and `range_end`, which ranges, deletions and watchers have in common.
Keys = dict[str, bytes]


def span(prefix: bytes) -> Keys:
    return {"key": prefix, "range_end": prefix[:-1] + bytes([prefix[-1] + 1])}


def put(key: bytes, value: bytes, lease: int = 0) -> Any:
    """A put as an operation of a transaction."""
    return kv.RequestOp(request_put=kv.PutRequest(key=key, value=value, lease=lease))


def txn(operations: Iterable[Message]) -> Any:
    return kv.TxnRequest(success=operations)


def latest(prefix: bytes, limit: int) -> Any:
    return kv.RangeRequest(**span(prefix), limit=limit, sort_order="DESCEND", sort_target="MOD")


def watch_with_previous_values(prefix: bytes) -> Any:
    return watch.WatchRequest(create_request={**span(prefix), "prev_kv": True})
