"""An installed release of the chart, and the steps that the tests share."""

import contextlib
import json
import os
import re
import shutil
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from addons import read_secret
from client import Client, Load
from control_plane import (
    ROOT,
    WORK,
    ApiError,
    ControlPlane,
    Json,
    in_background,
    run,
    until,
)
from kubelet import Kubelet, Pod

CHART = Path(os.environ["CHART"])
MANUAL = (ROOT / "docs/operations/helm.md").read_text()
# The commit of release 0.1.5.
RELEASED_COMMIT = "c922dd5"
REPOSITORY = "registry.test:5000/kontiki"
IMAGE = f"--set=image.repository={REPOSITORY}"
PASSWORD = "correct horse"
AUTH = "auth.enabled=true,auth.existingSecret=root"
CLIENTS_FROM = "networkPolicy.clientsFrom[0].podSelector.matchLabels.role=application"
RESTRICTED = f"{AUTH},{CLIENTS_FROM}"
OPEN = "allowOpenAccess=true"
MONITORING = "serviceMonitor.enabled=true,prometheusRule.enabled=true"
WITNESS = "replicas=2,witness.enabled=true"
NO_QUORUM = "the existing cluster has no reachable quorum"

# A rollout that takes longer has waited for a grace period, which is ten minutes.
ROLLOUT_TIMEOUT = 240

# How long a test observes that nothing happens. The pods retry every second.
OBSERVATION = 10


def say(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text)


def expect_failure(message: str, *command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode != 0 and message in done.stderr, f"{command} did not fail with {message}: {done.stderr}"


def holds(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + OBSERVATION
    while time.monotonic() < deadline:
        assert condition(), f"expected that {what}"
        time.sleep(0.2)


def client_tls(plane: ControlPlane, secret: str) -> ssl.SSLContext:
    until(f"the Secret {secret}", lambda: read_secret(plane, secret))
    return ssl.create_default_context(cadata=(read_secret(plane, secret) or {})["ca.crt"])


def released_chart() -> Path:
    run("git", "-C", ROOT, "archive", f"--output={WORK}/released.tar", RELEASED_COMMIT, "packaging")
    shutil.rmtree(WORK / "released", ignore_errors=True)
    shutil.unpack_archive(WORK / "released.tar", WORK / "released")
    return WORK / "released/packaging/helm/kontiki"


class Release:
    def __init__(self, kubelet: Kubelet, name: str) -> None:
        self.kubelet, self.plane, self.name = kubelet, kubelet.plane, name

    def start_load(self, tls: ssl.SSLContext | None, password: str | None) -> None:
        self.client = Client(self.plane, self.name, tls, password)
        self.load = Load(self.client.copy())
        self.load.start()

    def log_in_from_now_on(self) -> None:
        self.load.stop()
        for client in (self.client, self.load.client):
            client.password, client.connection = PASSWORD, None
        self.load.start()

    def install(self, values: str, *flags: str) -> None:
        """Restricts the clients' network if `values` enable authentication, and else accepts open access."""
        access = CLIENTS_FROM if AUTH in values else OPEN
        self.plane.helm("install", self.name, CHART, IMAGE, "--set", f"{access},{values}", *flags)

    def upgrade(self, values: str, *flags: str) -> None:
        self.plane.helm("upgrade", self.name, CHART, "--reuse-values", "--set", values, *flags)

    def expect_rejection(self, message: str, values: str) -> None:
        expect_failure(message, "helm", "upgrade", self.name, str(CHART), "--reuse-values", "--set", values)

    def pod_name(self, ordinal: int) -> str:
        return f"{self.name}-{ordinal}"

    def owns(self, pod: str) -> bool:
        return re.fullmatch(rf"{self.name}(-witness)?-\d+", pod) is not None

    def pod(self, ordinal: int) -> Pod:
        return self.kubelet.pods[self.pod_name(ordinal)]

    def exec(self, *arguments: str) -> None:
        """Like `kubectl exec` in the first pod."""
        server = self.pod(0).containers[0]
        command = ["kontiki", *arguments, f"--user=root:{PASSWORD}", "--command-timeout=60s"]
        subprocess.run(server.exec_command(command), env=server.env, check=True, stdout=subprocess.DEVNULL)

    def serving(self) -> int:
        return sum(pod.is_serving() for name, pod in self.kubelet.pods.copy().items() if self.owns(name))

    def ids(self) -> dict[str, str]:
        return {each["name"]: each["ID"] for each in self.client.members() if "name" in each}

    def has_voters(self, count: int) -> bool:
        found = sorted((each.get("name", ""), each.get("isLearner", False)) for each in self.client.members())
        return found == [(self.pod_name(ordinal), False) for ordinal in range(count)]

    def is_rolled_out(self, count: int) -> bool:
        return self.has_current_pods(self.name, count) and self.serving() == count

    def has_current_pods(self, stateful_set: str, count: int) -> bool:
        found = self.plane.find(f"statefulsets/{stateful_set}", "apps")
        status = found["status"]
        counts = [status.get(key) for key in ("replicas", "readyReplicas", "updatedReplicas")]
        is_current = status.get("observedGeneration") == found["metadata"]["generation"]
        return is_current and counts == [count] * 3

    def settle(self, count: int, seconds: float = 600) -> float:
        """Waits until `count` pods are ready and are the only members, and verifies the writes.

        Returns the longest gap between writes since the previous call.
        """
        until(f"{count} ready voters", lambda: self.is_rolled_out(count) and self.has_voters(count), seconds)
        gap = self.load.verify()
        say(f"  {count} voters, {len(self.load.acknowledged)} acknowledged writes intact, longest gap {gap:.1f} s")
        return gap

    def evicts(self, ordinal: int) -> bool:
        """Requests an eviction, and returns whether the disruption budget has allowed it."""
        name = self.pod(ordinal).name
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        try:
            self.plane.call("POST", self.plane.path_of(f"pods/{name}/eviction"), eviction)
        except ApiError as error:
            assert error.status == 429, error
            return False
        return True

    def lose_volumes(self, *ordinals: int) -> None:
        """Kills the pods at once, deletes them and their claims, and waits for the new pods."""
        old = {ordinal: self.pod(ordinal) for ordinal in ordinals}
        names = {pod.name for pod in old.values()}
        self.kubelet.down |= names
        self.plane.kubectl("delete", "--wait=false", *(f"pvc/data-{name}" for name in names))
        self.plane.kubectl("delete", "--wait=false", *(f"pod/{name}" for name in names))
        until("new pods", lambda: all(self.pod(ordinal) is not pod for ordinal, pod in old.items()))
        self.kubelet.down -= names

    def expect_waiting(self, *ordinals: int) -> None:
        pods = [self.pod(ordinal) for ordinal in ordinals]
        until("the empty pods to wait", lambda: all(NO_QUORUM in pod.output() for pod in pods))
        holds("no empty pod starts a server", lambda: not any(pod.is_serving() for pod in pods))

    @contextlib.contextmanager
    def keeping(self, count: int) -> Iterator[None]:
        """Checks that at least `count` servers are running at all times."""
        done = threading.Event()

        def watch() -> None:
            while not done.wait(0.1):
                assert count <= self.serving(), f"fewer than {count} servers are running"

        thread = in_background(watch)
        yield
        done.set()
        thread.join()

    def wait_until_stopped(self) -> None:
        # The pods must not wait for each other until their grace period ends.
        until("the pods to stop", lambda: not any(self.owns(each["metadata"]["name"]) for each in self.plane.all("pods")), 120)

    def uninstall(self) -> None:
        self.load.stop()
        self.plane.helm("uninstall", self.name)
        self.wait_until_stopped()


class WitnessRelease(Release):
    """The last of the three ordinals stands for the witness."""

    def pod_name(self, ordinal: int) -> str:
        return f"{self.name}-witness-0" if ordinal == 2 else super().pod_name(ordinal)

    def is_rolled_out(self, count: int) -> bool:
        sets = {self.name: count - 1, f"{self.name}-witness": 1}
        return all(self.has_current_pods(*each) for each in sets.items()) and self.serving() == count


def recover(release: Release, edit: Callable[[Json, str], None] = lambda *_: None, survivors: Sequence[int] = ()) -> None:
    """Follows the manual. `edit` adapts the specification of its pod. `survivors` are the other pods with data."""
    release.plane.kubectl("scale", f"statefulset/{release.name}", "--replicas=0")
    release.wait_until_stopped()
    (manifest,) = re.findall(r"```yaml\n(# rebuild.yaml\n.*?)```", MANUAL, re.DOTALL)
    pod = json.loads(release.plane.kubectl("create", "--dry-run=client", "--output=json", "--filename=-", stdin=manifest))
    edit(pod["spec"], MANUAL)
    release.plane.call("POST", release.plane.path_of("pods"), pod)
    release.plane.kubectl("wait", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=300s", "pod/rebuild")
    release.plane.kubectl("delete", "pod/rebuild")
    for ordinal in survivors:
        release.plane.kubectl("delete", f"pvc/data-{release.pod_name(ordinal)}")
    release.plane.kubectl("scale", f"statefulset/{release.name}", "--replicas=3")
    release.load.clusters.clear()
    release.load.start()
    release.settle(3)


def create_claim(plane: ControlPlane, name: str, access_mode: str) -> Path:
    """Returns the directory of the claim's volume."""
    spec = {"accessModes": [access_mode], "resources": {"requests": {"storage": "1Gi"}}}
    created = plane.call("POST", plane.path_of("persistentvolumeclaims"), {"metadata": {"name": name}, "spec": spec})
    directory: Path = WORK / "volumes" / created["metadata"]["uid"]
    until(f"the volume of {name}", directory.exists)
    return directory
