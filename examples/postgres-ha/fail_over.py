"""Kills the primary, Kontiki's leader, and both at once, while a client writes.

Checks that there are never two primaries, no acknowledged row is lost, and writes resume in time.
"""

import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from threading import Thread

import psycopg
from cluster import NAMES, POSTGRES, PRIMARY, STORE, Instance, cluster, roles

# The maximum downtime: the failed primary's lock expires (`ttl`), a replica acquires it on its
# next poll (`loop_wait`), and PostgreSQL is promoted.
PAUSE_MAX = 20 + 5 + 10


class Writer(Thread):
    """Inserts rows continuously and records when each is acknowledged."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.acknowledged: list[tuple[int, float]] = []
        self.is_over = False

    def run(self) -> None:
        row = 0
        while not self.is_over:
            try:
                with psycopg.connect(PRIMARY, autocommit=True) as primary:
                    while not self.is_over:
                        row += 1
                        primary.execute("INSERT INTO rows VALUES (%s)", [row])
                        self.acknowledged.append((row, time.monotonic()))
                        time.sleep(0.01)
            except psycopg.Error:
                time.sleep(0.1)

    def longest_pause(self, since: float) -> float:
        times = [since, *(at for _, at in self.acknowledged if at > since)]
        return max(after - before for before, after in pairwise(times))


class Referee(Thread):
    """Polls all instances to detect two simultaneous primaries."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.connections: dict[str, psycopg.Connection] = {}
        self.rounds = 0
        self.two_at_once: list[str] = []

    def is_primary(self, name: str) -> bool:
        try:
            if name not in self.connections:
                self.connections[name] = psycopg.connect(
                    host="127.0.0.1", port=POSTGRES[name], user="postgres", autocommit=True
                )
            answer = self.connections[name].execute("SELECT NOT pg_is_in_recovery()").fetchone()
        except psycopg.Error:
            self.connections.pop(name, None)
            return False
        return answer == (True,)

    def run(self) -> None:
        with ThreadPoolExecutor(len(NAMES)) as pool:
            while not self.two_at_once:
                answers = zip(NAMES, pool.map(self.is_primary, NAMES), strict=True)
                primaries = [name for name, is_primary in answers if is_primary]
                # The first may have stepped down before the second became one.
                if len(primaries) > 1 and self.is_primary(primaries[0]):
                    self.two_at_once = primaries
                self.rounds += 1
                time.sleep(0.01)


def wait_for(what: str, is_there: Callable[[], bool]) -> None:
    end = time.monotonic() + 60
    while not is_there():
        if time.monotonic() > end:
            sys.exit(f"FAILED: timed out after 60 s waiting for {what}: {roles()}")
        time.sleep(0.1)


def wait_for_all() -> None:
    wanted = ["leader", "replica", "sync_standby"]
    wait_for("a primary and two replicas", lambda: sorted(roles().values()) == wanted)


def primary() -> str:
    return next(name for name, role in roles().items() if role == "leader")


def store_leader() -> str:
    """Returns the Kontiki leader. As in etcdctl, the fifth status field marks it."""
    command = ["kontiki", "status", "--endpoints", STORE]
    lines = subprocess.run(command, capture_output=True, text=True, check=False).stdout.splitlines()
    leads = next(line for line in lines if line.split(", ")[4] == "true")
    return NAMES[STORE.split(",").index(leads.split(", ")[0])]


def dev(*order: str) -> None:
    command = ["kontiki", "dev", "--data-dir", "store", *order]
    subprocess.run(command, check=True, capture_output=True)


def strike(instances: dict[str, Instance], writer: Writer, *targets: str) -> None:
    """Kills the targets, measures the write downtime, and restarts them."""
    old, leads = primary(), store_leader()
    start = time.monotonic()
    if "Kontiki's leader" in targets:
        dev("kill", leads)
    if "the primary" in targets:
        instances[old].kill()
    # Patroni detects failures slowly, so allow time for an incorrect failover to show.
    time.sleep(12)
    wait_for("writes to resume", lambda: writer.acknowledged[-100][1] > start)
    pause = writer.longest_pause(start)
    print(f"kill -9 of {' and '.join(targets)}: no writes for {pause:.1f} s", flush=True)
    if pause > PAUSE_MAX:
        sys.exit(f"FAILED: downtime exceeded {PAUSE_MAX} s")
    if "the primary" in targets:
        instances[old].start()
    elif primary() != old:
        sys.exit("FAILED: a healthy primary lost its lock")
    if "Kontiki's leader" in targets:
        dev("start", leads)
    wait_for_all()


def main() -> None:
    with cluster() as instances:
        wait_for_all()
        with psycopg.connect(PRIMARY) as connection:
            connection.execute("CREATE TABLE rows (id bigint PRIMARY KEY)")
        writer, referee = Writer(), Referee()
        writer.start()
        referee.start()
        wait_for("the first writes", lambda: len(writer.acknowledged) > 100)
        strike(instances, writer, "the primary")
        strike(instances, writer, "Kontiki's leader")
        strike(instances, writer, "Kontiki's leader", "the primary")
        writer.is_over = True
        writer.join()
        with psycopg.connect(PRIMARY) as connection:
            found = {row for (row,) in connection.execute("SELECT id FROM rows")}
        lost = {row for row, _ in writer.acknowledged} - found
        if lost or not referee.is_alive():
            sys.exit(f"FAILED: lost rows: {lost}, two primaries: {referee.two_at_once}")
        print(f"all {len(writer.acknowledged)} acknowledged rows are present")
        print(f"no split brain in {referee.rounds} checks")


if __name__ == "__main__":
    main()
