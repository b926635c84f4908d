"""Memory cgroups of version 1 and 2."""

import itertools
import os
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")
NUMBERS = itertools.count()


def parent() -> Path:
    """Where to create groups: `MEMORY_CGROUP`, or else in or next to the group of this process."""
    if chosen := os.environ.get("MEMORY_CGROUP"):
        return Path(chosen)
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    for _, controllers, path in lines:
        if "memory" in controllers.split(","):
            return ROOT / "memory" / path.lstrip("/")
    # In version 2, only the root can have both processes and children with a controller.
    own = ROOT / lines[-1][2].lstrip("/")
    return own if own == ROOT else own.parent


def counters(path: Path) -> dict[str, int]:
    return {name: int(value) for name, value in map(str.split, path.read_text().splitlines())}


class Cgroup:
    """A group without swap. Raises `OSError` if it cannot be created."""

    def __init__(self, limit_bytes: int) -> None:
        above = parent()
        self.is_v1 = (above / "memory.limit_in_bytes").exists()
        if not self.is_v1 and "memory" not in (above / "cgroup.subtree_control").read_text().split():
            raise OSError(f"{above} does not enable the memory controller for its children")
        self.path = above / f"kontiki-test-{os.getpid()}-{next(NUMBERS)}"
        self.path.mkdir()
        self.limit_bytes = limit_bytes
        self.resize(limit_bytes)

    def resize(self, limit_bytes: int) -> None:
        if self.is_v1:
            settings = {"memory.limit_in_bytes": limit_bytes, "memory.memsw.limit_in_bytes": limit_bytes, "memory.swappiness": 0}
        else:
            settings = {"memory.max": limit_bytes, "memory.swap.max": 0}
        # In version 1, the limit with swap must never be the lower one.
        is_raised = limit_bytes > self.limit_bytes
        self.limit_bytes = limit_bytes
        for name, value in sorted(settings.items(), reverse=is_raised):
            # The files for swap are missing if the kernel does not account for it.
            if (self.path / name).exists():
                (self.path / name).write_text(str(value))

    def wrap(self, command: list[str]) -> list[str]:
        """A command that joins the group before it starts, so that it can detect its limit."""
        return ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(self.path / "cgroup.procs"), *command]

    def kills(self) -> int:
        return counters(self.path / ("memory.oom_control" if self.is_v1 else "memory.events"))["oom_kill"]

    def anonymous_bytes(self) -> int:
        return counters(self.path / "memory.stat")["rss" if self.is_v1 else "anon"]

    def remove(self) -> None:
        self.path.rmdir()
