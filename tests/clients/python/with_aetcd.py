"""Speaks to servers as programs do that use the package aetcd."""

import asyncio
import sys
from importlib.metadata import version

import aetcd


def check(what: str, found: object, wanted: object) -> None:
    if found != wanted:
        sys.exit(f"{what}: {found!r}, not {wanted!r}")


async def main(endpoints: str) -> None:
    # It takes one host and one port, and makes HOST:PORT of them: room for a list of gRPC.
    host, _, port = f"ipv4:{endpoints}".rpartition(":")
    async with aetcd.Client(host=host, port=int(port), timeout=30) as client:
        for key in (b"aetcd/a", b"aetcd/b", b"aetcd/c"):
            await client.put(key, b"1")
        got = await client.get(b"aetcd/a")
        check("get", got and got.value, b"1")
        # It has no parameter for a limit.
        found = [kv.key for kv in await client.get_prefix(b"aetcd/")]
        check("range", found, [b"aetcd/a", b"aetcd/b", b"aetcd/c"])

        is_one = client.transactions.value(b"aetcd/a") == b"1"
        put = client.transactions.put(b"aetcd/a", b"2")
        succeeded, _ = await client.transaction([is_one], success=[put], failure=[])
        check("a guard that holds", succeeded, True)
        get = client.transactions.get(b"aetcd/a")
        succeeded, answers = await client.transaction([is_one], success=[], failure=[get])
        check("a guard that does not hold", succeeded, False)
        check("its other branch", answers[0][0][0], b"2")

        check("delete", (await client.delete_prefix(b"aetcd/")).deleted, 3)
        check("get what is deleted", await client.get(b"aetcd/a"), None)
    print(f"aetcd (Python) {version('aetcd')}: ok")


asyncio.run(main(sys.argv[1]))
