"""A stand-in for the kubelet: runs the scheduled pods' commands, probes and hooks as processes.

Each pod has a network namespace and its own address. Each container is the first process of a PID
namespace, and runs as the pod's user with the file system and the environment of the OCI image.
"""

import contextlib
import http.client
import itertools
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from addons import HOSTS, read_secret
from control_plane import (
    API_PORT,
    GATEWAY,
    NETWORK,
    WORK,
    ApiError,
    ControlPlane,
    Json,
    in_background,
    run,
    until,
)

# The runtime bundles that `run` has unpacked.
IMAGE = WORK / "image"
RELEASED_IMAGE = WORK / "released-image"
RELEASED_TAG = "0.1.5"
LEDGER_IMAGE = WORK / "ledger-image"
# An image with this tag cannot be pulled.
MISSING_TAG = "missing"
# The stand-in has no cgroups. It treats a container with this memory limit as killed at each start.
FATAL_MEMORY_LIMIT = "4Mi"
NSENTER, UNSHARE = (shutil.which(name) or name for name in ("nsenter", "unshare"))
RESTART_BACKOFF = 2
CRASH_BACKOFF = 8
POD_NUMBERS = itertools.count()


def prepare_host() -> None:
    os.umask(0o022)
    Path("/run/netns").mkdir(exist_ok=True)
    run("mount", "-t", "tmpfs", "tmpfs", "/run/netns")


def image_config(bundle: Path) -> Json:
    """The configuration of the image from which a bundle was unpacked."""
    layout = bundle.resolve().with_suffix(".layout")

    def blob(descriptor: Json) -> Json:
        return json.loads((layout / "blobs" / descriptor["digest"].replace(":", "/")).read_text())

    (manifest,) = json.loads((layout / "index.json").read_text())["manifests"]
    return blob(blob(manifest)["config"])["config"]


def bundle_of(image: str) -> Path:
    if "/ledger:" in image:
        return LEDGER_IMAGE
    return RELEASED_IMAGE if image.endswith(f":{RELEASED_TAG}") else IMAGE


def expand(text: str, env: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], text)


class Container:
    def __init__(self, pod: Pod, spec: Json) -> None:
        self.pod, self.spec = pod, spec
        self.root = pod.dir / spec["name"]
        self.log = WORK / f"{pod.name}.{pod.number}.{spec['name']}.log"
        self.process: subprocess.Popen[bytes] | None = None
        self.is_started = self.is_ready = False
        self.restarts = 0
        self.is_killed = False
        self.is_out_of_memory = spec.get("resources", {}).get("limits", {}).get("memory") == FATAL_MEMORY_LIMIT
        self.state: Json = {"waiting": {"reason": "ContainerCreating"}}
        bundle = bundle_of(spec["image"])
        image = image_config(bundle)
        default_arguments = [] if "command" in spec else image.get("Cmd", [])
        self.env = self.environment(image)
        command = spec.get("command", image["Entrypoint"]) + spec.get("args", default_arguments)
        self.command = [expand(word, self.env) for word in command]
        assert self.command[:1] == image["Entrypoint"], f"{self.command} bypasses the image's entry point"
        self.create_root(bundle / "rootfs")

    def environment(self, image: Json) -> dict[str, str]:
        env = dict(entry.split("=", 1) for entry in image["Env"])
        env |= {"KUBERNETES_SERVICE_HOST": GATEWAY, "KUBERNETES_SERVICE_PORT": str(API_PORT)}
        for source in self.spec.get("envFrom", []):
            env |= read_secret(self.pod.plane, source["secretRef"]["name"]) or {}
        for entry in self.spec.get("env", []):
            if reference := entry.get("valueFrom", {}).get("secretKeyRef"):
                env[entry["name"]] = (read_secret(self.pod.plane, reference["name"]) or {})[reference["key"]]
            elif "valueFrom" in entry:
                env[entry["name"]] = self.pod.metadata[entry["valueFrom"]["fieldRef"]["fieldPath"].split(".")[1]]
            else:
                env[entry["name"]] = expand(entry["value"], env)
        return env

    def create_root(self, rootfs: Path) -> None:
        """Adds only what a container runtime adds to the image: mount points and the hosts file."""
        self.pod.dir.mkdir(parents=True, exist_ok=True)
        run("cp", "--archive", "--link", rootfs, self.root)
        mounts = {self.root / mount["mountPath"].lstrip("/"): mount for mount in self.spec.get("volumeMounts", [])}
        for directory in (self.root / "proc", self.root / "dev/shm", *mounts):
            directory.mkdir(parents=True, exist_ok=True)
        os.link(HOSTS, self.root / "etc/hosts")
        if self.spec["securityContext"].get("readOnlyRootFilesystem"):
            run("mount", "--bind", "-o", "ro", self.root, self.root)
        run("mount", "-t", "tmpfs", "tmpfs", self.root / "dev/shm")
        for target, mount in mounts.items():
            run("mount", "--bind", "-o", "ro" if mount.get("readOnly") else "rw", self.pod.volumes[mount["name"]], target)

    def status(self) -> Json:
        status = {"name": self.spec["name"], "image": self.spec["image"], "imageID": "", "state": self.state}
        return status | {"started": self.is_started, "ready": self.is_ready, "restartCount": self.restarts}

    def user(self) -> list[str]:
        context = self.pod.spec["securityContext"]
        return [f"--setuid={context['runAsUser']}", f"--setgid={context['runAsGroup']}"]

    def spawn(self, command: Sequence[str]) -> subprocess.Popen[bytes]:
        with self.log.open("ab") as log:
            return subprocess.Popen(command, env=self.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def pid(self) -> int | None:
        """The container's first process, which is the only child of `unshare`."""
        if self.process is None or self.process.poll() is not None:
            return None
        children = subprocess.run(["pgrep", "-P", str(self.process.pid)], capture_output=True, check=False).stdout
        return int(children) if children else None

    def send(self, number: int) -> None:
        if pid := self.pid():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def exec_command(self, command: Sequence[str]) -> list[str]:
        return [NSENTER, f"--target={self.pid()}", "--net", "--mount", "--pid", "--root", "--wd", *self.user(), *command]

    def tail(self) -> str:
        return "\n".join(self.log.read_text().splitlines()[-5:])

    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def supervise(self) -> None:
        """Runs and restarts the container until the pod is deleted."""
        while not self.pod.deleted.is_set():
            backoff = RESTART_BACKOFF
            if self.spec["image"].endswith(f":{MISSING_TAG}"):
                self.state = {"waiting": {"reason": "ImagePullBackOff"}}
            elif not self.pod.is_down() and self.pod.name not in self.pod.kubelet.pulling:
                code = 137 if self.is_out_of_memory else self.run_once()
                self.state = {"terminated": {"exitCode": code}}
                if self.pod.spec["restartPolicy"] == "Never":
                    return
                self.restarts += 1
                if code != 0 and not self.pod.is_down():
                    self.state = {"waiting": {"reason": "CrashLoopBackOff"}}
                    backoff = CRASH_BACKOFF
            self.pod.deleted.wait(backoff)

    def run_once(self) -> int:
        """Returns the exit code. An unexpected crash fails the test."""
        namespaces = [NSENTER, f"--net=/run/netns/{self.pod.netns}", UNSHARE, "--pid", "--fork", "--mount-proc"]
        directories = [f"--root={self.root}", f"--wd={self.spec.get('workingDir', '/')}"]
        self.process = self.spawn([*namespaces, *directories, *self.user(), *self.command])
        self.state = {"running": {}}
        self.monitor()
        code = self.process.wait()
        is_expected = self.is_killed or self.pod.is_job or self.pod.name in self.pod.kubelet.failing
        assert code == 0 or is_expected, f"{self.log.name} ends with: {self.tail()}"
        self.is_started = self.is_ready = self.is_killed = False
        return code if code >= 0 else 128 - code

    def monitor(self) -> None:
        due = dict.fromkeys(("startup", "liveness", "readiness"), 0.0)
        failures = dict.fromkeys(due, 0)
        self.is_started = "startupProbe" not in self.spec
        stopping: threading.Thread | None = None
        while self.is_running():
            if self.pod.is_down() or self.is_out_of_memory:
                self.is_killed = True
                self.send(signal.SIGKILL)
            elif self.pod.deleted.is_set() and not stopping:
                stopping = in_background(self.terminate)
            kinds = ["liveness", "readiness"] if self.is_started else ["startup"]
            # As in the kubelet, only the readiness probe continues during termination.
            for kind in [each for each in kinds if each == "readiness" or not stopping]:
                probe = self.spec.get(f"{kind}Probe")
                if not probe or time.monotonic() < due[kind]:
                    continue
                due[kind] = time.monotonic() + probe["periodSeconds"]
                failures[kind] = 0 if self.passes(probe) else failures[kind] + 1
                assert kind == "readiness" or failures[kind] < probe["failureThreshold"], f"{self.log}: {kind} probe"
                if kind == "startup":
                    self.is_started = failures[kind] == 0
                elif kind == "readiness":
                    self.is_ready = failures[kind] == 0 or (self.is_ready and failures[kind] < probe["failureThreshold"])
            time.sleep(0.2)
        if stopping:
            stopping.join()

    def port(self, name: str) -> int:
        return int(next(port["containerPort"] for port in self.spec["ports"] if port["name"] == name))

    def passes(self, probe: Json) -> bool:
        try:
            if "tcpSocket" in probe:
                address = (self.pod.ip, self.port(probe["tcpSocket"]["port"]))
                socket.create_connection(address, probe["timeoutSeconds"]).close()
                return True
            get = probe["httpGet"]
            connection = http.client.HTTPConnection(self.pod.ip, self.port(get["port"]), probe["timeoutSeconds"])
            with contextlib.closing(connection):
                connection.request("GET", get["path"])
                return connection.getresponse().status < 400
        except (OSError, http.client.HTTPException):
            return False

    def terminate(self) -> None:
        """A container that outlasts its grace period fails the test, instead of being killed."""
        assert self.process
        deadline = time.monotonic() + self.pod.spec["terminationGracePeriodSeconds"]
        hook = self.spec.get("lifecycle", {}).get("preStop", {})
        if "sleep" in hook:
            time.sleep(hook["sleep"]["seconds"])
        elif hook:
            self.spawn(self.exec_command(hook["exec"]["command"])).wait(deadline - time.monotonic())
        self.send(signal.SIGTERM)
        self.process.wait(deadline - time.monotonic())


class Pod:
    def __init__(self, kubelet: Kubelet, pod: Json, number: int) -> None:
        self.kubelet, self.plane, self.number = kubelet, kubelet.plane, number
        self.metadata, self.spec = pod["metadata"], pod["spec"]
        self.name: str = self.metadata["name"]
        self.dir = WORK / "pods" / str(number)
        self.netns = f"pod{number}"
        self.is_job = any(owner["kind"] == "Job" for owner in self.metadata.get("ownerReferences", []))
        is_reused = kubelet.reusable and not self.is_job
        self.ip = kubelet.reusable.pop() if is_reused else f"10.77.{1 + number // 250}.{1 + number % 250}"
        # On a dead node, no process runs, and no kubelet reports the status or confirms a deletion.
        self.is_node_dead = False
        self.deleted = threading.Event()
        self.volumes: dict[str, Path] = {}
        self.containers: list[Container] = []

    def is_down(self) -> bool:
        return self.is_node_dead or self.name in self.kubelet.down

    def is_serving(self) -> bool:
        """Whether the server is listening. The results of the probes lag by several seconds."""
        probe = {"tcpSocket": {"port": "metrics"}, "timeoutSeconds": 10}
        return any(each.is_running() and each.passes(probe) for each in self.containers[:1])

    def output(self) -> str:
        return "".join(each.log.read_text() for each in self.containers if each.log.exists())

    def live(self) -> None:
        self.volumes = {volume["name"]: self.prepare_volume(volume) for volume in self.spec.get("volumes", [])}
        self.create_network()
        self.containers = [Container(self, spec) for spec in self.spec["containers"]]
        threads = [in_background(container.supervise) for container in self.containers]
        reported = None
        while any(thread.is_alive() for thread in threads):
            statuses = [container.status() for container in self.containers]
            if statuses != reported:
                has_run = any(each.process or each.restarts for each in self.containers)
                self.report("Running" if has_run else "Pending", statuses)
                reported = statuses
            if self.is_connected == (self.name in self.kubelet.partitioned):
                self.toggle_route()
            time.sleep(0.2)
        run("ip", "link", "delete", self.netns)
        run("ip", "netns", "delete", self.netns)
        if not self.deleted.is_set():
            has_failed = any(each.state["terminated"]["exitCode"] for each in self.containers)
            self.report("Failed" if has_failed else "Succeeded", [each.status() for each in self.containers])
            self.deleted.wait()
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.metadata["uid"]}}
        self.call_unless_gone("DELETE", "", options)

    def call_unless_gone(self, method: str, subresource: str, body: Json) -> None:
        if self.is_node_dead:
            return
        try:
            self.plane.call(method, self.plane.path_of(f"pods/{self.name}{subresource}"), body)
        except ApiError as error:
            if error.status not in (404, 409):
                raise

    def report(self, phase: str, containers: list[Json]) -> None:
        is_ready = all(each["ready"] for each in containers)
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        conditions = [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}]
        status: Json = {"phase": phase, "podIP": self.ip, "podIPs": [{"ip": self.ip}], "conditions": conditions}
        status["containerStatuses"] = containers
        self.call_unless_gone("PATCH", "/status", {"metadata": {"uid": self.metadata["uid"]}, "status": status})

    def create_network(self) -> None:
        run("ip", "netns", "add", self.netns)
        run("ip", "link", "add", self.netns, "type", "veth", "peer", "name", "eth0", "netns", self.netns)
        run("ip", "link", "set", self.netns, "master", "pods", "up")
        # A reused address keeps its MAC address, so that the ARP caches stay valid.
        mac = f"02:00:{socket.inet_aton(self.ip).hex(':')}"
        commands = f"link set lo up\nlink set eth0 address {mac} up\n"
        commands += f"address add {self.ip}/32 dev eth0\nroute add {GATEWAY} dev eth0\n"
        run("ip", "-netns", self.netns, "-batch", "-", stdin=commands)
        self.is_connected = False
        if self.name not in self.kubelet.partitioned:
            self.toggle_route()

    def toggle_route(self) -> None:
        """Without this route, the pod reaches the API server but no other pod."""
        run("ip", "-netns", self.netns, "route", "delete" if self.is_connected else "add", NETWORK, "dev", "eth0")
        self.is_connected = not self.is_connected

    def prepare_volume(self, volume: Json) -> Path:
        if "persistentVolumeClaim" in volume:
            claim = self.plane.find(f"persistentvolumeclaims/{volume['persistentVolumeClaim']['claimName']}")
            directory: Path = WORK / "volumes" / claim["spec"]["volumeName"]
            os.chown(directory, 0, self.spec["securityContext"]["fsGroup"])
            directory.chmod(0o2775)
            return directory
        if secret := volume.get("secret"):
            until(f"the Secret {secret['secretName']}", lambda: read_secret(self.plane, secret["secretName"]))
            files = read_secret(self.plane, secret["secretName"]) or {}
            if "items" in secret:
                files = {item["path"]: files[item["key"]] for item in secret["items"]}
        elif "configMap" in volume:
            files = self.plane.find(f"configmaps/{volume['configMap']['name']}")["data"]
        elif "emptyDir" in volume:
            files = {}
        else:
            assert "serviceAccountToken" in volume["projected"]["sources"][0]
            account = self.plane.path_of(f"serviceaccounts/{self.spec['serviceAccountName']}/token")
            token = self.plane.call("POST", account, {"spec": {"expirationSeconds": 86400}})["status"]["token"]
            files = {"token": token, "ca.crt": (WORK / "ca.crt").read_text()}
        directory = self.dir / "volumes" / str(volume["name"])
        directory.mkdir(parents=True)
        if "emptyDir" in volume:
            directory.chmod(0o777)
        for name, text in files.items():
            (directory / name).write_text(text)
        return directory


class Kubelet:
    """Runs the pods of one namespace."""

    def __init__(self, plane: ControlPlane) -> None:
        self.plane = plane
        # The latest pod of each name.
        self.pods: dict[str, Pod] = {}
        # The names of the pods whose processes are killed, and of those that reach no other pod.
        self.down: set[str] = set()
        self.partitioned: set[str] = set()
        # The names of the pods whose containers may exit with an error.
        self.failing: set[str] = set()
        # The names of the pods whose new containers wait for their image.
        self.pulling: set[str] = set()
        # Addresses of deleted pods, which the next pods get.
        self.reusable: list[str] = []
        in_background(self.loop)

    def loop(self) -> None:
        while True:
            for found in self.plane.all("pods"):
                name, uid = found["metadata"]["name"], found["metadata"]["uid"]
                if "nodeName" not in found["spec"]:
                    continue
                is_new = name not in self.pods or self.pods[name].metadata["uid"] != uid
                if is_new:
                    self.pods[name] = Pod(self, found, next(POD_NUMBERS))
                if "deletionTimestamp" in found["metadata"]:
                    self.pods[name].deleted.set()
                if is_new:
                    in_background(self.pods[name].live)
            time.sleep(0.5)
