"""Directories that release 0.1.3 (commit 1cd2fe9) has written. Each store has the key `a`.

That release is the last one without the guard against etcd, relative log links, or verification of proxies.

| Directory | Written by |
| --- | --- |
| `plain` | A single member |
| `wal-inside` | A single member with `--wal-dir DATA_DIR/wal` |
| `wal-outside` | A single member with a `--wal-dir` elsewhere, which is in `wal-outside.wal` |
| `proxied-N/NAME` | A cluster of N members that advertise the https:// URLs of proxies |

All members were shut down cleanly. They move to the test's peer URLs when they start.
"""

from collections.abc import Sequence
from pathlib import Path

from members import Member, run

ARCHIVE = Path(__file__).with_name("1cd2fe9-directories.tar.zst")


def extract(name: str, destination: Path) -> None:
    destination.mkdir(mode=0o700)
    depth = len(Path(name).parts)
    run("tar", "--zstd", "--no-same-owner", "-xf", ARCHIVE, "-C", destination, f"--strip-components={depth}", name)


def unpack_member(member: Member) -> None:
    """Fills the directories of a single member, as if the release had run with its flags."""
    if not member.wal:
        extract("plain", member.data)
        return
    if member.wal.is_relative_to(member.data):
        extract("wal-inside", member.data)
    else:
        extract("wal-outside", member.data)
        extract("wal-outside.wal", member.wal)
    # The release wrote an absolute link, which has the path of the original directory.
    link = member.data / "member/raft"
    link.unlink()
    link.symlink_to(member.wal.resolve())


def unpack_proxied(members: Sequence[Member]) -> None:
    for member in members:
        extract(f"proxied-{len(members)}/{member.name}", member.data)
