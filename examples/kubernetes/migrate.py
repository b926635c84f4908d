"""Moves a busy API server from etcd to Kontiki, and checks that every resourceVersion is kept."""

import http.client
import itertools
import json
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from control_plane import KONTIKI, PORT, ControlPlane, call, control_plane, until

WRITERS = 4
CUTOVER_SECONDS_MAX = 5


def write(plane: ControlPlane, writer: int, acknowledged: dict[str, str]) -> None:
    """Creates, updates and deletes objects until the API server stops."""
    connection = plane.connect()
    try:
        for number in itertools.count():
            name = f"load-{writer}-{number}"
            body = {"metadata": {"name": name}, "data": {"payload": "x" * 2000}}
            stored = call(connection, "POST", "configmaps", body)
            if number % 3 == 0:
                stored = call(connection, "PUT", f"configmaps/{name}", stored | {"data": {"updated": "yes"}})
            if number % 5 == 0:
                call(connection, "DELETE", f"configmaps/{name}")
                continue
            acknowledged[f"configmaps/{name}"] = stored["metadata"]["resourceVersion"]
            # Events are stored with leases.
            event = {"metadata": {"name": name}, "involvedObject": {"namespace": "kube-system"}}
            acknowledged[f"events/{name}"] = call(connection, "POST", "events", event)["metadata"]["resourceVersion"]
    except (OSError, http.client.HTTPException):
        pass


def dump(plane: ControlPlane, endpoints: str, revision: int) -> Any:
    """All keys at one revision, with their values, revisions, versions and leases."""
    command = [str(KONTIKI), "get", "", "--prefix", f"--rev={revision}", "-w", "json", f"--endpoints={endpoints}"]
    return json.loads(subprocess.check_output(command + plane.store_tls("")))["kvs"]


def check(is_true: bool, what: str) -> None:
    if not is_true:
        sys.exit(f"FAILED: {what}")
    print(f"ok: {what}", flush=True)


def verify(plane: ControlPlane, acknowledged: dict[str, str], watched_from: int) -> None:
    """Checks the data through the restarted API server."""
    api = plane.connect()
    listed = {
        f"{kind}/{item['metadata']['name']}": item["metadata"]["resourceVersion"]
        for kind in ("configmaps", "events")
        for item in call(api, "GET", kind)["items"]
    }
    check(acknowledged.items() <= listed.items(), f"{len(acknowledged)} acknowledged objects kept their resourceVersion")

    # Events bypass the API server's watch cache, so this watch is served from Kontiki's history.
    missed = sorted(int(v) for name, v in listed.items() if name.startswith("events/") and watched_from < int(v))
    api.request("GET", f"/api/v1/namespaces/kube-system/events?watch=1&resourceVersion={watched_from}")
    stream = api.getresponse()
    seen = [int(json.loads(stream.readline())["object"]["metadata"]["resourceVersion"]) for _ in missed]
    check(bool(missed) and seen == missed, f"a watch resumed from before the cutover, with all {len(missed)} events")

    created = call(plane.connect(), "POST", "configmaps", {"metadata": {"name": "after"}})
    check(max(map(int, listed.values())) < int(created["metadata"]["resourceVersion"]), "new writes continue the sequence")


def main() -> None:
    with ThreadPoolExecutor(WRITERS) as pool, control_plane() as plane:
        etcd = plane.start_store("etcd", Path(sys.argv[1]).resolve(), PORT + 30)
        api_server = plane.start_api_server(etcd)
        acknowledged: dict[str, str] = {}
        writers = [pool.submit(write, plane, writer, acknowledged) for writer in range(WRITERS)]
        until("the first writes", lambda: len(acknowledged) > 2000)

        kontiki = plane.start_store("kontiki", plane.kontiki_as_etcd(), PORT)
        flags = [f"--from={etcd}", *plane.store_tls("from-"), f"--endpoints={kontiki}", *plane.store_tls("")]
        importer = plane.spawn("import", [KONTIKI, "import", "--require-revisions", "-w", "json", *flags])
        log = plane.dir / "import.log"
        until("the initial copy", lambda: "Following the source" in log.read_text())
        watched_from = int(call(plane.connect(), "GET", "events?limit=1")["metadata"]["resourceVersion"])
        count = len(acknowledged)
        until("more writes", lambda: len(acknowledged) > count + 2000)

        check(not any(writer.done() for writer in writers), "all writers are still running")
        api_server.kill()
        api_server.wait()
        began = time.monotonic()
        importer.send_signal(signal.SIGINT)
        status = importer.wait(timeout=60)
        seconds = time.monotonic() - began
        check(status == 0 and seconds < CUTOVER_SECONDS_MAX, f"the cutover took {seconds:.2f} s")
        revision = json.loads(log.read_text().splitlines()[-1])["revision"]
        keys = dump(plane, etcd, revision)
        check(keys == dump(plane, kontiki, revision), f"all {len(keys)} keys are identical at revision {revision}")

        plane.start_api_server(kontiki)
        verify(plane, acknowledged, watched_from)


if __name__ == "__main__":
    main()
