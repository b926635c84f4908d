"""Compares an adoption with a restore of the same data, each in a new memory cgroup and with a cold page cache.

    KONTIKI=target/release/kontiki SWITCHING_TOOLS=target PYTHONPATH=tests python3 -B tests/switching/bench.py

Both are timed until the member serves a linearizable read. Fails if the median ratio exceeds 1.5.
Needs etcd in SWITCHING_TOOLS/etcd (see tools/scripts/build-etcd), and six times the data size in TMPDIR.
"""

import argparse
import os
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

from client import ALL_KEYS, Client, encode
from members import Lab, Member, adopting, etcd, kontiki
from support.cgroup import Cgroup

MAX_RATIO = 1.5


def fill(client: Client, keys: int, value_bytes: int) -> None:
    """Writes incompressible values, in an order that differs from that of the keys."""
    batch = max(1, min(128, (1 << 20) // value_bytes))
    for first in range(0, keys, batch):
        names = (f"/registry/{number % 997}/{number}" for number in range(first, min(keys, first + batch)))
        puts = [{"request_put": {"key": encode(name), "value": encode(os.urandom(value_bytes))}} for name in names]
        client.call("kv/txn", success=puts)


def evict(root: Path) -> None:
    """Cached pages would be charged to another cgroup."""
    for path in filter(Path.is_file, root.rglob("*")):
        with path.open("rb") as file:
            os.fsync(file)
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@contextmanager
def limited(lab: Lab, limit_bytes: int) -> Iterator[list[str]]:
    """Yields the prefix that runs a command in the cgroup."""
    group = Cgroup(limit_bytes)
    try:
        yield group.wrap([])
    finally:
        lab.close()
        kills = group.kills()
        group.remove()
        assert kills == 0, "a process exceeded the memory limit"


def measure(source: Member, backup: Path | None, keys: int, limit_bytes: int) -> float:
    """Restores the backup, or else adopts a copy of the source. Returns the duration in seconds."""
    member = replace(source, data=source.lab.path("restored")) if backup else source.copy()
    evict(source.lab.root)
    with limited(source.lab, limit_bytes) as prefix:
        started = time.monotonic()
        if backup:
            member.restore([*prefix, *kontiki()], backup)
            print(f"restore command alone: {time.monotonic() - started:.2f} s")
        assert member.spawn([*prefix, *adopting()]).comes_up(600), member.log()
        seconds = time.monotonic() - started
        assert int(member.client.call("kv/range", **ALL_KEYS, count_only=True)["count"]) == keys
        member.client.put("writable")
    shutil.rmtree(member.data)
    print(f"{'restore' if backup else 'adoption'} until ready: {seconds:.2f} s", flush=True)
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=2000, help="total size of the values (default: %(default)s)")
    parser.add_argument("--value-bytes", type=int, default=4000, help="size of one value (default: %(default)s)")
    parser.add_argument("--limit-mib", type=int, default=1024, help="memory limit (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="pairs of measurements (default: %(default)s)")
    options = parser.parse_args()
    keys, limit_bytes = options.megabytes * 10**6 // options.value_bytes, options.limit_mib << 20
    Cgroup(limit_bytes).remove()  # fails early without the permission
    ratios = []
    with tempfile.TemporaryDirectory() as root, closing(Lab(Path(root))) as lab:
        source = lab.member()
        source.extra = [f"--quota-backend-bytes={8 << 30}"]
        # Snapshots let etcd purge its WAL, as it would if each put were an entry.
        fill(source.start(etcd(), "--snapshot-count=100"), keys, options.value_bytes)
        backup = source.backup()
        source.stop()
        wal_files = len(list(source.data.glob("member/wal/*.wal")))
        print(f"{keys} keys, a database of {backup.stat().st_size / 1e6:.0f} MB, {wal_files} WAL files")
        for number in range(options.rounds):
            order = (backup, None) if number % 2 else (None, backup)
            seconds = {origin: measure(source, origin, keys, limit_bytes) for origin in order}
            ratios.append(seconds[None] / seconds[backup])
    median = statistics.median(ratios)
    print(f"median ratio: {median:.2f} ({min(ratios):.2f} to {max(ratios):.2f}; limit: {MAX_RATIO})")
    sys.exit(median > MAX_RATIO)


if __name__ == "__main__":
    main()
