"""A Kubernetes control plane: the real API server, controllers and scheduler, and five node objects."""

import copy
import http.client
import json
import os
import secrets
import ssl
import subprocess
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

KONTIKI = Path(os.environ["KONTIKI"])
WORK = Path(os.environ["WORK"])
ROOT = Path(__file__).resolve().parents[3]

# These addresses exist only in the test's network namespace.
NETWORK = "10.77.0.0/16"
GATEWAY = "10.77.0.1"
API_PORT = 6443
NAMESPACE = "store"

CONTROLLERS = [
    "disruption",
    "endpointslice",
    "garbagecollector",
    "job",
    "persistentvolume-binder",
    "pvc-protection",
    "root-ca-cert-publisher",
    "serviceaccount",
    "statefulset",
]
COMPONENT_FLAGS = [f"--kubeconfig={WORK}/kubeconfig", "--leader-elect=false", "--secure-port=0"]

Json = Any


class ApiError(Exception):
    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"{status}: {message}")
        self.status = status


def run(*command: str | Path, stdin: str = "") -> str:
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise subprocess.SubprocessError(f"{' '.join(map(str, command))}:\n{done.stdout}{done.stderr}")
    return done.stdout


def spawn(*command: str) -> subprocess.Popen[bytes]:
    with (WORK / f"{Path(command[0]).name}.log").open("ab") as log:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def until(what: str, condition: Callable[[], object], seconds: float = 300) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.5)


def abort(failure: threading.ExceptHookArgs) -> None:
    """An exception in any thread ends the test, because the other threads would only time out."""
    traceback.print_exception(failure.exc_value)
    os._exit(1)


threading.excepthook = abort


def in_background(function: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=function, daemon=True)
    thread.start()
    return thread


def issue(name: str, extensions: Sequence[str], ca: tuple[str, str] | None = None) -> tuple[str, str]:
    """Returns a certificate and its key. Without `ca`, the certificate is self-signed."""
    directory = WORK / "pki" / secrets.token_hex(8)
    directory.mkdir(parents=True)
    command: list[str | Path] = ["openssl", "req", "-x509", "-config", "/dev/null", "-nodes", "-days", "90"]
    command += ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-subj", f"/CN={name}"]
    command += ["-keyout", directory / "key", "-out", directory / "crt"]
    for extension in [*extensions, "subjectKeyIdentifier=hash"]:
        command += ["-addext", extension]
    if ca:
        (directory / "ca").write_text("".join(ca))
        command += ["-CA", directory / "ca"]
    run(*command)
    return (directory / "crt").read_text(), (directory / "key").read_text()


def issue_ca(name: str) -> tuple[str, str]:
    return issue(name, ["basicConstraints=critical,CA:TRUE", "keyUsage=critical,keyCertSign"])


class ControlPlane:
    """Requests refer to one namespace. `add_namespace` returns a view of another one."""

    def __init__(self) -> None:
        self.namespace = NAMESPACE
        self.views: list[ControlPlane] = []
        self.controllers: subprocess.Popen[bytes] | None = None
        self.token = secrets.token_hex(16)
        self.connections = threading.local()
        ca = issue_ca("kubernetes-ca")
        self.tls = ssl.create_default_context(cadata=ca[0])
        certificate, key = issue("kube-apiserver", [f"subjectAltName=IP:{GATEWAY}"], ca)
        server = {"server": f"https://{GATEWAY}:{API_PORT}", "certificate-authority": str(WORK / "ca.crt")}
        kubeconfig = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": NAMESPACE}}],
            "current-context": "test",
        }
        files = {"ca.crt": ca[0], "api.crt": certificate, "api.key": key, "kubeconfig": json.dumps(kubeconfig)}
        for name, text in (files | {"tokens": f"{self.token},admin,admin,system:masters\n"}).items():
            (WORK / name).write_text(text)
            (WORK / name).chmod(0o600)
        os.environ["KUBECONFIG"] = str(WORK / "kubeconfig")
        for variable in ("KUBECACHEDIR", "HELM_CACHE_HOME", "HELM_CONFIG_HOME", "HELM_DATA_HOME"):
            os.environ[variable] = str(WORK / "cache")
        os.environ["NO_PROXY"] = GATEWAY
        run("ip", "link", "set", "lo", "up")
        run("ip", "link", "add", "pods", "up", "type", "bridge")
        run("ip", "link", "set", "pods", "address", "02:00:00:00:00:01")
        run("ip", "address", "add", f"{GATEWAY}/16", "dev", "pods")
        self.start_programs()
        self.create_objects()

    def start_programs(self) -> None:
        spawn(str(KONTIKI), "serve", f"--data-dir={WORK}/kubernetes")
        spawn(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--advertise-address={GATEWAY}",
            f"--secure-port={API_PORT}",
            "--endpoint-reconciler-type=none",
            "--authorization-mode=RBAC",
            "--disable-admission-plugins=TaintNodesByCondition",
            f"--token-auth-file={WORK}/tokens",
            f"--tls-cert-file={WORK}/api.crt",
            f"--tls-private-key-file={WORK}/api.key",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={WORK}/api.crt",
            f"--service-account-signing-key-file={WORK}/api.key",
            "--service-cluster-ip-range=10.96.0.0/16",
        )
        until("the API server", self.is_ready, 600)
        run("kubectl", "create", "--filename", os.environ["CRDS"])
        spawn("kube-scheduler", *COMPONENT_FLAGS)
        self.start_controllers(max_unavailable=False)

    def start_controllers(self, *, max_unavailable: bool) -> None:
        """Replaces the controller manager. The default of the feature gate depends on its version."""
        if self.controllers:
            self.controllers.kill()
            self.controllers.wait()
        self.controllers = spawn(
            "kube-controller-manager",
            *COMPONENT_FLAGS,
            f"--feature-gates=MaxUnavailableStatefulSet={max_unavailable}",
            f"--controllers={','.join(CONTROLLERS)}",
            f"--root-ca-file={WORK}/ca.crt",
            "--pvclaimbinder-sync-period=2s",
        )

    def add_namespace(self, name: str) -> ControlPlane:
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.call("POST", "/api/v1/namespaces", {"metadata": {"name": name, "labels": labels}})
        view = copy.copy(self)
        view.namespace = name
        self.views.append(view)
        return view

    def path_of(self, resource: str, group: str = "") -> str:
        return f"/{f'apis/{group}' if group else 'api'}/v1/namespaces/{self.namespace}/{resource}"

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        return run("kubectl", f"--namespace={self.namespace}", *arguments, stdin=stdin)

    def helm(self, *arguments: str | Path) -> str:
        return run("helm", f"--namespace={self.namespace}", *arguments)

    def add_node(self, name: str) -> None:
        status = {"capacity": {"cpu": "8", "memory": "16Gi", "pods": "20"}}
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
        self.call("POST", "/api/v1/nodes", {"metadata": metadata, "status": status})

    def create_objects(self) -> None:
        self.add_namespace(NAMESPACE)
        for number in range(5):
            self.add_node(f"node-{number}")
        run("kubectl", "wait", "--for=condition=Established", "--timeout=300s", "crd", "--all")

    def is_ready(self) -> bool:
        try:
            self.call("GET", "/readyz")
        except (OSError, ApiError):
            return False
        return True

    def call(self, method: str, path: str, body: object = None) -> Json:
        """Sends a request on this thread's connection. A PATCH is a JSON merge patch."""
        if not hasattr(self.connections, "own") or self.connections.used < time.monotonic() - 30:
            self.connections.own = http.client.HTTPSConnection(GATEWAY, API_PORT, context=self.tls, timeout=90)
        self.connections.used = time.monotonic()
        connection = self.connections.own
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        try:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
        except OSError:
            connection.close()
            raise
        if response.status == 429 and "(re)initializing" in text:  # the watch cache of a new resource
            time.sleep(int(response.getheader("Retry-After", "1")))
            return self.call(method, path, body)
        if response.status >= 300:
            raise ApiError(response.status, f"{method} {path}: {text}")
        return json.loads(text) if text.startswith("{") else text

    def find(self, resource: str, group: str = "") -> Json:
        """Returns None if the object does not exist."""
        try:
            return self.call("GET", self.path_of(resource, group))
        except ApiError as error:
            if error.status != 404:
                raise
            return None

    def all(self, resource: str, group: str = "") -> list[Json]:
        return list(self.call("GET", self.path_of(resource, group))["items"])

    def endpoints(self, condition: str = "ready") -> list[tuple[str, Json]]:
        """The endpoints of all Services that meet a condition, each with the name of its Service.

        A pod that has none of a Service's named ports is in a slice without ports, and gets no traffic.
        """
        return [
            (each["metadata"]["labels"]["kubernetes.io/service-name"], endpoint)
            for each in self.all("endpointslices", "discovery.k8s.io")
            for endpoint in each["endpoints"] or []
            if each["ports"] and endpoint["conditions"][condition]
        ]
