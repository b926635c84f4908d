#!/usr/bin/env python3
"""Times the bulk commands of `kontiki`, and those of etcdctl on etcd, at several numbers of keys."""

import argparse
import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

PREFIX = "key/"
TIMEOUT_SECONDS = 600
# The leader uploads its changes every 3 seconds.
ARCHIVE_DELAY_SECONDS = 4
# etcd's mirror syncs each key separately.
ETCD_MIRROR_KEYS_MAX = 10_000
# A watch prints the kind, the key and the value of each event.
EVENT_START = b"PUT\n"


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def run(*command: str | Path) -> None:
    subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, timeout=TIMEOUT_SECONDS, check=True)


@contextlib.contextmanager
def running(*command: str | Path, stdout: int = subprocess.DEVNULL) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, stdout=stdout, stderr=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()


@dataclass
class System:
    """The programs of a system, and the seconds that each of its commands took."""

    server: list[str | Path]
    client: Path
    utility: Path
    seconds: dict[str, list[float]] = field(default_factory=dict)

    @contextlib.contextmanager
    def timing(self, name: str) -> Iterator[None]:
        started = time.monotonic()
        yield
        self.seconds.setdefault(name, []).append(time.monotonic() - started)
        print(f"{self.client.name} {name}: {self.seconds[name][-1]:.3f} s", file=sys.stderr)

    def measure(self, name: str, *command: str | Path) -> None:
        with self.timing(name):
            run(*command)

    @contextlib.contextmanager
    def serve(self, directory: Path, *flags: str) -> Iterator[str]:
        """Runs a single member, and returns its client address."""
        address = free_address()
        peer = f"http://{free_address()}"
        urls = [f"--{kind}-client-urls=http://{address}" for kind in ("listen", "advertise")]
        urls += [f"--{kind}-peer-urls={peer}" for kind in ("listen", "initial-advertise")]
        member = ["--name=a", f"--initial-cluster=a={peer}", f"--data-dir={directory}"]
        with running(*self.server, *urls, *member, f"--quota-backend-bytes={8 << 30}", *flags):
            self.wait_for_key(address, "")
            yield address

    def wait_for_key(self, address: str, key: str) -> None:
        """Waits until the server answers, and has `key` unless that is empty."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            get: list[str | Path] = [self.client, "get", f"--endpoints={address}", "--keys-only", key or "key"]
            result = subprocess.run(get, capture_output=True, check=False)
            if result.returncode == 0 and key.encode() in result.stdout:
                return
            time.sleep(0.05)
        raise TimeoutError(f"{address} does not serve {key!r}")


def time_reads(system: System, endpoints: str, keys: int) -> None:
    for flags in "", "-w json", "-w fields", "--keys-only", "--sort-by modify --order descend":
        system.measure(
            f"get --prefix {flags}".strip(), system.client, "get", endpoints, "--prefix", PREFIX, *flags.split()
        )
    watch: list[str | Path] = [system.client, "watch", endpoints, "--prefix", PREFIX, "--rev=1"]
    with system.timing("watch --rev"), running(*watch, stdout=subprocess.PIPE) as process:
        events = (line for line in process.stdout or () if line == EVENT_START)
        if sum(1 for _ in zip(range(keys), events, strict=False)) != keys:
            raise EOFError("the watch has ended early")
    system.measure("endpoint hashkv", system.client, "endpoint", "hashkv", endpoints, "--command-timeout=5m")


def time_backups(system: System, endpoints: str, directory: Path) -> None:
    backup = directory / "backup.db"
    system.measure("snapshot save", system.client, "snapshot", "save", endpoints, backup)
    system.measure("snapshot status", system.utility, "snapshot", "status", backup)
    system.measure(
        "snapshot restore", system.utility, "snapshot", "restore", backup, f"--data-dir={directory}/restored"
    )


def time_mirror(system: System, address: str, directory: Path) -> None:
    """Times the mirror until it has copied the last key, which may overtake a few others."""
    last = f"{PREFIX}~"
    run(system.client, "put", f"--endpoints={address}", last, "value")
    with (
        system.serve(directory / "mirror") as target,
        system.timing("make-mirror"),
        running(system.client, "make-mirror", f"--endpoints={address}", target),
    ):
        system.wait_for_key(target, last)


def time_additions(system: System, address: str, directory: Path, archive: str) -> None:
    """Times the commands that etcd lacks."""
    kontiki = system.client
    system.measure("get --prefix -w table", kontiki, "get", f"--endpoints={address}", "--prefix", PREFIX, "-w", "table")
    with system.serve(directory / "import") as target:
        system.measure("import --once", kontiki, "import", f"--endpoints={target}", f"--from={address}", "--once")
    time.sleep(ARCHIVE_DELAY_SECONDS)
    system.measure("archive restore, from changes", kontiki, "archive", "restore", archive, f"--data-dir={directory}/a")
    system.measure("archive snapshot", kontiki, "archive", "snapshot", f"--endpoints={address}")
    system.measure("archive verify", kontiki, "archive", "verify", archive)
    system.measure("archive restore", kontiki, "archive", "restore", archive, f"--data-dir={directory}/b")
    system.measure("archive export", kontiki, "archive", "export", archive, directory / "export.db")


def revision(system: System, endpoints: str) -> int:
    output = subprocess.check_output([system.client, "get", endpoints, "-w", "json", "key"])
    return int(json.loads(output)["header"]["revision"])


def time_all(system: System, bench: Path, keys: int, directory: Path, is_kontiki: bool) -> None:
    archive = f"--archive-url={directory}/archive"
    (directory / "archive").mkdir()
    with system.serve(directory / "data", *[archive] * is_kontiki) as address:
        endpoints = f"--endpoints={address}"
        patient = "--command-timeout=5m"
        run(bench, "load", endpoints, f"--prefix={PREFIX}", f"--key-space={keys}", "--clients=8")
        os.sync()
        time_reads(system, endpoints, keys)
        time_backups(system, endpoints, directory)
        if is_kontiki:
            time_additions(system, address, directory, archive)
        if is_kontiki or keys <= ETCD_MIRROR_KEYS_MAX:
            time_mirror(system, address, directory)
        system.measure("del --prefix", system.client, "del", endpoints, patient, "--prefix", PREFIX)
        mistake = revision(system, endpoints)
        if is_kontiki:
            system.measure("undo", system.client, "undo", endpoints, PREFIX, f"--revision={mistake}")
            run(system.client, "del", endpoints, patient, "--prefix", PREFIX)
        # A compaction keeps the keys that its own revision has deleted.
        run(system.client, "put", endpoints, "key", "value")
        last = str(revision(system, endpoints))
        system.measure("compact --physical", system.client, "compaction", endpoints, patient, "--physical", last)
        system.measure("defrag", system.client, "defrag", endpoints, patient)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--kontiki", type=Path, default=Path("target/release/kontiki"), help="kontiki-bench is next to it"
    )
    parser.add_argument("--etcd", type=Path, help="etcdctl and etcdutl are next to it")
    parser.add_argument("--data-dir", type=Path, default=Path("target"))
    parser.add_argument("keys", type=int, nargs="+")
    args = parser.parse_args()
    ours = System([args.kontiki, "serve"], args.kontiki, args.kontiki)
    systems = {"Kontiki": ours}
    if args.etcd:
        systems["etcd"] = System([args.etcd], args.etcd.with_name("etcdctl"), args.etcd.with_name("etcdutl"))
    try:
        for keys in args.keys:
            for system in systems.values():
                with tempfile.TemporaryDirectory(dir=args.data_dir) as directory:
                    time_all(
                        system,
                        args.kontiki.with_name("kontiki-bench"),
                        keys,
                        Path(directory).absolute(),
                        system is ours,
                    )
    except subprocess.CalledProcessError as error:
        sys.exit(f"error: {error}\n{(error.stderr or b'').decode(errors='replace')}")
    except (OSError, EOFError, subprocess.TimeoutExpired) as error:
        sys.exit(f"error: {error}")
    print("| Command | " + " | ".join(f"{keys:,} keys, ms" for keys in args.keys) + " |")
    print("| --- |" + " ---: |" * len(args.keys))
    for name in ours.seconds:
        times = [system.seconds.get(name, []) for system in systems.values()]
        cells = (
            " / ".join(f"{it[size] * 1000:,.0f}" for it in times if size < len(it)) for size in range(len(args.keys))
        )
        print(f"| `{name}` | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
