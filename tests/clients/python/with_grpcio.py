"""Speaks to servers as programs do that have only gRPC and the .proto files."""

import sys
from importlib.metadata import version

import grpc

kv, stubs = grpc.protos_and_services("kv.proto")


def check(what: str, found: object, wanted: object) -> None:
    if found != wanted:
        sys.exit(f"{what}: {found!r}, not {wanted!r}")


# `ipv4:` takes a list. gRPC sends it whole as the host of each call.
client = stubs.KVStub(grpc.insecure_channel(f"ipv4:{sys.argv[1]}"))

for key in (b"grpcio/a", b"grpcio/b", b"grpcio/c"):
    client.Put(kv.PutRequest(key=key, value=b"1"), timeout=30)
get = kv.RangeRequest(key=b"grpcio/a")
check("get", client.Range(get).kvs[0].value, b"1")
found = client.Range(kv.RangeRequest(key=b"grpcio/", range_end=b"grpcio0", limit=2))
check("range", [pair.key for pair in found.kvs], [b"grpcio/a", b"grpcio/b"])
check("the rest of the range", (found.more, found.count), (True, 3))

is_one = kv.Compare(key=b"grpcio/a", target=kv.Compare.VALUE, value=b"1")
put = kv.RequestOp(request_put=kv.PutRequest(key=b"grpcio/a", value=b"2"))
done = client.Txn(kv.TxnRequest(compare=[is_one], success=[put]))
check("a guard that holds", done.succeeded, True)
done = client.Txn(kv.TxnRequest(compare=[is_one], failure=[kv.RequestOp(request_range=get)]))
check("a guard that does not hold", done.succeeded, False)
check("its other branch", done.responses[0].response_range.kvs[0].value, b"2")

deletion = kv.DeleteRangeRequest(key=b"grpcio/", range_end=b"grpcio0")
check("delete", client.DeleteRange(deletion).deleted, 3)
check("get what is deleted", len(client.Range(get).kvs), 0)
print(f"grpcio (Python) {version('grpcio')}: ok")
