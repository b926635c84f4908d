"""Compares two responses, apart from what also varies between two etcd clusters.

That is the identity of the member, the remaining TTL, and the order of lease keys, leases and ties.
"""

from collections.abc import Sequence
from itertools import zip_longest

from google.protobuf.message import Message

from rpc import Outcome
from support.protos import kv, lease

Range = kv.RangeRequest
SORT_FIELDS = {Range.VERSION: "version", Range.CREATE: "create_revision", Range.MOD: "mod_revision", Range.VALUE: "value"}

# The two servers grant a lease, and report its TTL, at slightly different times.
TTL_SKEW_SECONDS = 5


def mask_identity(header: Message) -> None:
    """Keeps only whether each ID and the term are set. etcd sends the leader only from 3.8 on."""
    header.ClearField("leader_id")
    for name in ("cluster_id", "member_id", "raft_term"):
        if getattr(header, name):
            setattr(header, name, 1)


def candidates_request(request: Message) -> Message:
    """Reads every pair that a sorted range can return, including the field that it sorts by."""
    result = Range()
    result.CopyFrom(request)
    result.limit = result.sort_order = result.sort_target = 0
    result.keys_only = request.keys_only and request.sort_target != Range.VALUE
    return result


def align_ties(request: Message, theirs: Message, ours: Message, candidates: Message) -> None:
    """Gives `ours` etcd's pairs if it has only broken ties differently, including at the limit."""
    ranks = {}
    for candidate in candidates.kvs:
        pair = type(candidate)()
        pair.CopyFrom(candidate)
        if request.keys_only:
            pair.value = b""
        ranks[pair.SerializeToString()] = getattr(candidate, SORT_FIELDS[request.sort_target])
    expected = [ranks[pair.SerializeToString()] for pair in theirs.kvs]
    if expected == [ranks.pop(pair.SerializeToString(), None) for pair in ours.kvs]:
        del ours.kvs[:]
        ours.kvs.extend(theirs.kvs)


def align_txn(request: Message, theirs: Message, ours: Message) -> None:
    """Each sorted range must directly follow its `candidates_request`."""
    operations = request.success if theirs.succeeded else request.failure
    for index, (operation, their, our) in enumerate(zip(operations, theirs.responses, ours.responses)):
        if operation.HasField("request_txn") and our.HasField("response_txn"):
            align_txn(operation.request_txn, their.response_txn, our.response_txn)
        elif operation.request_range.sort_target and our.HasField("response_range"):
            candidates = theirs.responses[index - 1].response_range
            align_ties(operation.request_range, their.response_range, our.response_range, candidates)


def align(request: Message, theirs: Message, ours: Message) -> None:
    for response in (theirs, ours):
        mask_identity(response.header)
    match request:
        case kv.TxnRequest():
            align_txn(request, theirs, ours)
        case lease.LeaseTimeToLiveRequest():
            theirs.keys.sort()
            ours.keys.sort()
            if theirs.TTL > 0 and abs(theirs.TTL - ours.TTL) <= TTL_SKEW_SECONDS:
                ours.TTL = theirs.TTL
        case lease.LeaseLeasesRequest():
            for response in (theirs, ours):
                response.leases.sort(key=lambda status: status.ID)


def is_list(value: object) -> bool:
    return isinstance(value, Sequence) and not isinstance(value, bytes | str)


def fields(message: Message) -> dict[str, object]:
    return {field.name: value for field, value in message.ListFields()}


def describe(value: object) -> str:
    """One line, with long values abbreviated."""
    if isinstance(value, Message):
        return "{" + ", ".join(f"{name}: {describe(field)}" for name, field in fields(value).items()) + "}"
    if is_list(value):
        return "[" + ", ".join(map(describe, value)) + "]"
    if isinstance(value, bytes) and len(value) > 16:
        return f"{value[:4]!r}... ({len(value)} bytes)"
    return repr(value)


def first_difference(theirs: Outcome | list[Outcome], ours: Outcome | list[Outcome], path: str = "response") -> str:
    """Locates a difference between unequal values. Events and pairs are shown in full."""
    parts = []
    if is_list(theirs) and is_list(ours):
        parts = [(their, our, f"{path}[{index}]") for index, (their, our) in enumerate(zip_longest(theirs, ours))]
    elif isinstance(theirs, Message) and type(theirs) is type(ours) and theirs.DESCRIPTOR.file.package != "mvccpb":
        left, right = fields(theirs), fields(ours)
        parts = [(left.get(name), right.get(name), f"{path}.{name}") for name in left | right]
    for their, our, inner in parts:
        if their != our:
            return first_difference(their, our, inner)
    return f"  at {path}\n  etcd:    {describe(theirs)[:600]}\n  Kontiki: {describe(ours)[:600]}"
