"""Three instances of PostgreSQL under Patroni, and three Kontiki servers as their store.

`run` starts this script with all required programs on the PATH.
"""

import json
import os
import signal
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from subprocess import DEVNULL, Popen, run

PORT = int(os.environ.get("PORT", "2379"))
NAMES = ("n1", "n2", "n3")
STORE = ",".join(f"127.0.0.1:{PORT + 10 * i}" for i in range(3))
POSTGRES = {name: PORT + 2 + 10 * i for i, name in enumerate(NAMES)}
PATRONI = {name: PORT + 3 + 10 * i for i, name in enumerate(NAMES)}
# Finds the primary, whichever instance that is.
PRIMARY = (
    f"host=127.0.0.1,127.0.0.1,127.0.0.1 port={','.join(map(str, POSTGRES.values()))}"
    " user=postgres target_session_attrs=read-write connect_timeout=2"
)


class Instance:
    """A PostgreSQL instance and its Patroni. In production, each has its own machine."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.start()

    def start(self) -> None:
        settings = {
            "PATRONI_NAME": self.name,
            "PATRONI_ETCD3_HOSTS": STORE,
            "PATRONI_RESTAPI_LISTEN": f"127.0.0.1:{PATRONI[self.name]}",
            "PATRONI_RESTAPI_CONNECT_ADDRESS": f"127.0.0.1:{PATRONI[self.name]}",
            "PATRONI_POSTGRESQL_LISTEN": f"127.0.0.1:{POSTGRES[self.name]}",
            "PATRONI_POSTGRESQL_CONNECT_ADDRESS": f"127.0.0.1:{POSTGRES[self.name]}",
            "PATRONI_POSTGRESQL_DATA_DIR": self.name,
            "PATRONI_POSTGRESQL_PGPASS": f"{self.name}.pgpass",
        }
        with open(f"{self.name}.log", "a") as log:
            self.patroni = Popen(
                ["patroni", "patroni.yml"],
                env=os.environ | settings,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def processes(self) -> list[int]:
        """Returns the process IDs of Patroni and the PostgreSQL postmaster."""
        postmaster = Path(self.name, "postmaster.pid")
        found = postmaster.read_text().split()[:1] if postmaster.exists() else []
        return [self.patroni.pid, *map(int, found)]

    def kill(self) -> None:
        """Kills both processes to simulate a power failure."""
        for process in self.processes():
            with suppress(ProcessLookupError):
                os.kill(process, signal.SIGKILL)
        self.patroni.wait()


@contextmanager
def cluster() -> Iterator[dict[str, Instance]]:
    """Starts Kontiki and all instances, and stops them on exit."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with open("kontiki.log", "w") as log:
        command = ["kontiki", "dev", "--data-dir", "store", "--base-port", str(PORT)]
        dev = Popen(command, stdin=DEVNULL, stdout=log, stderr=log, start_new_session=True)
    instances: dict[str, Instance] = {}
    try:
        ready = ["kontiki", "put", "--endpoints", STORE, "ready", "yes"]
        while run(ready, check=False, capture_output=True).returncode:
            if dev.poll() is not None:
                sys.exit(Path("kontiki.log").read_text())
        instances |= {name: Instance(name) for name in NAMES}
        yield instances
    finally:
        for instance in instances.values():
            instance.kill()
        dev.terminate()
        dev.wait()


def roles() -> dict[str, str]:
    """Returns each instance's Patroni role: `leader`, `sync_standby`, or `replica`."""
    for port in PATRONI.values():
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/cluster", timeout=2) as answer:
                members = json.load(answer)["members"]
        except OSError:
            continue
        return {m["name"]: m["role"] for m in members if m["state"] in ("running", "streaming")}
    return {}


def main() -> None:
    with cluster() as instances:
        print(f"logs: {Path.cwd()}/*.log\npsql '{PRIMARY}'", flush=True)
        shown: dict[str, str] = {}
        while True:
            now = roles()
            leader = next((name for name, role in now.items() if role == "leader"), None)
            if now != shown:
                print(time.strftime("%X"), *map(": ".join, now.items()), sep="  ")
                if leader and shown.get(leader) != "leader":
                    print("  to kill the leader: kill -9", *instances[leader].processes())
                sys.stdout.flush()
                shown = now
            for name, instance in instances.items():
                # Restart a killed instance once another has taken over.
                if leader not in (None, name) and instance.patroni.poll() is not None:
                    instance.start()
            time.sleep(1)


if __name__ == "__main__":
    main()
