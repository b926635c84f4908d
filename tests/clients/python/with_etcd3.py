"""Speaks to servers as programs do that use the package etcd3."""

import sys
from importlib.metadata import version

import etcd3


def check(what: str, found: object, wanted: object) -> None:
    if found != wanted:
        sys.exit(f"{what}: {found!r}, not {wanted!r}")


# It takes one host and one port, and makes HOST:PORT of them: room for a list of gRPC.
host, _, port = f"ipv4:{sys.argv[1]}".rpartition(":")
client = etcd3.client(host=host, port=port, timeout=30)

for key in ("etcd3/a", "etcd3/b", "etcd3/c"):
    client.put(key, "1")
check("get", client.get("etcd3/a")[0], b"1")
# It takes a limit, and does not send it.
found = [meta.key for _, meta in client.get_prefix("etcd3/")]
check("range", found, [b"etcd3/a", b"etcd3/b", b"etcd3/c"])

is_one = client.transactions.value("etcd3/a") == "1"
put = client.transactions.put("etcd3/a", "2")
check("a guard that holds", client.transaction([is_one], success=[put], failure=[])[0], True)
get = client.transactions.get("etcd3/a")
succeeded, answers = client.transaction([is_one], success=[], failure=[get])
check("a guard that does not hold", succeeded, False)
check("its other branch", answers[0][0][0], b"2")

check("delete", client.delete_prefix("etcd3/").deleted, 3)
check("get what is deleted", client.get("etcd3/a")[0], None)
print(f"etcd3 (Python) {version('etcd3')}: ok")
