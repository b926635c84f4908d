"""The parts of docker, systemctl, crictl and the kubelet that the manual uses. Runs inside a test host.

usage: stand_ins.py PROGRAM ARGUMENTS...

Nothing restarts a process that has exited, so that a crash fails the test.
"""

import argparse
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import yaml

from images import Container, locate

STATE = Path("/run/services")


def process_id(name: str) -> int | None:
    with suppress(FileNotFoundError, ProcessLookupError, ValueError):
        pid = int((STATE / f"{name}.pid").read_text())
        if ") Z " not in Path(f"/proc/{pid}/stat").read_text():
            return pid
    return None


def start(name: str, command: list[str]) -> None:
    if not process_id(name):
        with (STATE / f"{name}.log").open("a") as log:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
        (STATE / f"{name}.pid").write_text(str(process.pid))


def stop(names: list[str], grace: float) -> None:
    for number in (signal.SIGTERM, signal.SIGKILL):
        for pid in filter(None, map(process_id, names)):
            os.kill(pid, number)
        deadline = time.monotonic() + grace
        while any(map(process_id, names)) and time.monotonic() < deadline:
            time.sleep(0.05)


def created(name: str) -> Container:
    return Container(**json.loads((STATE / f"{name}.json").read_text()))


def compose_up(names: list[str]) -> None:
    services = yaml.safe_load(Path("compose.yaml").read_text())["services"]
    for name in names or services:
        service = services[name]
        # `exec` runs a second container, which must see the health socket.
        shared_memory = STATE / f"{name}.shm"
        container = Container(
            service["image"],
            arguments=service.get("command", []),
            user=service.get("user", ""),
            environment=service.get("environment", {}),
            volumes=[*service.get("volumes", []), f"{shared_memory}:/dev/shm"],
            network=name,
        )
        if process_id(name) and created(name) != container:
            stop([name], 10)
        if not process_id(name):
            shutil.rmtree(shared_memory, ignore_errors=True)
            shared_memory.mkdir()
            shared_memory.chmod(0o1777)
        (STATE / f"{name}.json").write_text(json.dumps(asdict(container)))
        start(name, container.command())


def docker_run(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--rm", action="store_true")
    parser.add_argument("--user", default="")
    parser.add_argument("--volumes-from", required=True)
    parser.add_argument("--volume", action="append", default=[])
    parser.add_argument("--entrypoint", action="append", default=[])
    parser.add_argument("--env", action="append", default=[])
    parser.add_argument("image")
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    flags = parser.parse_args(arguments)
    volumes = created(flags.volumes_from).volumes + flags.volume
    environment = dict(variable.split("=", 1) for variable in flags.env)
    container = Container(flags.image, flags.entrypoint, flags.arguments, flags.user, environment=environment, volumes=volumes)
    return subprocess.call(container.command())


def load_unit() -> None:
    """Records the command of etcd.service, so that a change has no effect before `daemon-reload`."""
    units = Path("/etc/systemd/system")
    settings: dict[str, list[str]] = {"Environment": []}
    for file in [units / "etcd.service", *sorted(units.glob("etcd.service.d/*.conf"))]:
        for key, value in re.findall(r"^(\w+)=(.*)$", file.read_text(), re.MULTILINE):
            settings[key] = [*settings.get(key, []), value] if value else []
    [user], [variables], [program] = settings["User"], settings["EnvironmentFile"], settings["ExecStart"]
    command = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", "env", "-i", "-C", "/"]
    command += [*settings["Environment"], "sh", "-aec", f". {variables}; exec {program}"]
    (STATE / "etcd.command").write_text(shlex.join(command))


def static_pod(spec: Any) -> Container:
    [container] = spec["containers"]
    paths = {volume["name"]: volume["hostPath"]["path"] for volume in spec["volumes"]}
    for path in paths.values():
        os.makedirs(path, exist_ok=True)
    context = spec["securityContext"]
    return Container(
        container["image"],
        entrypoint=container["command"],
        user=f"{context['runAsUser']}:{context['runAsGroup']}" if "runAsUser" in context else "",
        environment={variable["name"]: variable["value"] for variable in container.get("env", [])},
        volumes=[
            f"{paths[mount['name']]}:{mount['mountPath']}:{'ro' if mount.get('readOnly') else 'rw'}"
            for mount in container["volumeMounts"]
        ],
    )


def kubelet() -> None:
    running: dict[str, str] = {}
    while True:
        for name in ("etcd", "kube-apiserver"):
            manifest = ""
            with suppress(FileNotFoundError):
                manifest = Path(f"/etc/kubernetes/manifests/{name}.yaml").read_text()
            if manifest != running.get(name, ""):
                stop([name], 30)
                running[name] = manifest
                if manifest:
                    start(name, static_pod(yaml.safe_load(manifest)["spec"]).command())
        time.sleep(0.2)


def main(arguments: list[str]) -> int:
    match arguments:
        case ["docker", "run", *rest]:
            return docker_run(rest)
        case ["docker", "compose", "up", "-d", *names]:
            compose_up(names)
        case ["docker", "compose", "stop", "--timeout", grace, *names]:
            stop(names, float(grace))
        case ["docker", "compose", "ps", "-aq", name]:
            print(name)
        case ["docker", "compose", "exec", name, *command]:
            return subprocess.call(replace(created(name), entrypoint=command, arguments=[]).command()) if process_id(name) else 1
        case ["docker", "compose", "cp", file, destination]:
            name, path = file.split(":")
            source, target = created(name).volumes[0].split(":")
            shutil.copy(source / Path(path).relative_to(target), destination)
        case ["systemctl", "daemon-reload"]:
            load_unit()
        case ["systemctl", "start", "--no-block", "etcd"]:
            start("etcd", shlex.split((STATE / "etcd.command").read_text()))
        case ["systemctl", "stop", "etcd"]:
            stop(["etcd"], 90)
        case ["crictl", "pull", image]:
            locate(image).stat()
        case ["crictl", "ps", "-q", "--name", pattern]:
            for name in (file.stem for file in STATE.glob("*.pid")):
                if re.search(pattern, name) and process_id(name):
                    print(name)
        case ["kubelet"]:
            kubelet()
        case _:
            sys.exit(f"the stand-in does not implement: {shlex.join(arguments)}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
