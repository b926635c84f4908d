"""A Kubernetes API server and its store, with the certificates and etcd command line of kubeadm."""

import base64
import http.client
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

KONTIKI = Path(os.environ["KONTIKI"]).resolve()
PORT = int(os.environ.get("PORT", "2379"))
API_PORT = PORT + 64

# kubeadm rejects a loopback address. This one is reserved for documentation, and is replaced
# before any process starts.
PLACEHOLDER = "192.0.2.1"

Process = subprocess.Popen[bytes]


def until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        if deadline < time.monotonic():
            sys.exit(f"timed out waiting for {what}")
        time.sleep(0.05)


class ControlPlane:
    def __init__(self, directory: Path) -> None:
        self.dir = directory
        self.pki = directory / "pki"
        self.kubeconfig = directory / "super-admin.conf"
        self.processes: list[Process] = []
        self.etcd_flags = self.run_kubeadm()
        self.tls = ssl.create_default_context(cafile=self.pki / "ca.crt")
        pems = re.findall(r"client-\w+-data: (\S+)", self.kubeconfig.read_text())
        (directory / "admin.pem").write_bytes(b"".join(map(base64.b64decode, pems)))
        self.tls.load_cert_chain(directory / "admin.pem")

    def run_kubeadm(self) -> dict[str, str]:
        """Generates the certificates and a kubeconfig. Returns the flags of the etcd manifest."""
        version = subprocess.check_output(["kubeadm", "version", "-o", "short"], text=True).strip()
        documents: list[dict[str, object]] = [
            {
                "kind": "InitConfiguration",
                "localAPIEndpoint": {"advertiseAddress": PLACEHOLDER},
                "nodeRegistration": {"name": "localhost", "criSocket": f"unix://{self.dir}/none"},
            },
            {
                "kind": "ClusterConfiguration",
                "kubernetesVersion": version,
                "certificatesDir": str(self.pki),
                "controlPlaneEndpoint": f"127.0.0.1:{API_PORT}",
            },
        ]
        config = self.dir / "kubeadm.yaml"
        api = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
        config.write_text("\n---\n".join(json.dumps(api | document) for document in documents))
        env = os.environ | {"KUBEADM_INIT_DRYRUN_DIR": str(self.dir)}
        for phase in (
            ["certs", "all"],
            ["kubeconfig", "super-admin", f"--kubeconfig-dir={self.dir}"],
            ["etcd", "local", "--dry-run"],
        ):
            command = ["kubeadm", "init", "phase", *phase, f"--config={config}"]
            subprocess.run(command, env=env, check=True, stdout=subprocess.DEVNULL)
        return dict(re.findall(r"- --([\w-]+)=(\S+)", (self.dir / "etcd.yaml").read_text()))

    def spawn(self, name: str, command: Sequence[str | Path]) -> Process:
        with (self.dir / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.processes.append(process)
        return process

    def kontiki_as_etcd(self) -> Path:
        link = self.dir / "etcd"
        link.symlink_to(KONTIKI)
        return link

    def start_store(self, name: str, etcd: Path, first_port: int) -> str:
        """Starts three members, changing only names, directories and addresses. Returns their URLs."""
        ports = {f"{name}-{number}": first_port + 10 * number for number in range(3)}
        cluster = ",".join(f"{member}=https://127.0.0.1:{port + 1}" for member, port in ports.items())
        for member, port in ports.items():
            client, peer = f"https://127.0.0.1:{port}", f"https://127.0.0.1:{port + 1}"
            flags = self.etcd_flags | {
                "name": member,
                "data-dir": str(self.dir / member),
                "listen-client-urls": client,
                "advertise-client-urls": client,
                "listen-peer-urls": peer,
                "initial-advertise-peer-urls": peer,
                "listen-metrics-urls": f"http://127.0.0.1:{port + 2}",
                "initial-cluster": cluster,
            }
            self.spawn(member, [etcd, *(f"--{flag}={value}" for flag, value in flags.items())])
        probes = [http.client.HTTPConnection("127.0.0.1", port + 2, timeout=5) for port in ports.values()]
        until(name, lambda: all(map(is_ready, probes)))
        return ",".join(f"https://127.0.0.1:{port}" for port in ports.values())

    def store_tls(self, prefix: str, ca_flag: str = "cacert", suffix: str = "") -> list[str]:
        """The flags for connecting to a store with the API server's certificate."""
        return [
            f"--{prefix}{ca_flag}={self.pki}/etcd/ca.crt",
            f"--{prefix}cert{suffix}={self.pki}/apiserver-etcd-client.crt",
            f"--{prefix}key{suffix}={self.pki}/apiserver-etcd-client.key",
        ]

    def start_api_server(self, endpoints: str) -> Process:
        command = [
            "kube-apiserver",
            f"--etcd-servers={endpoints}",
            *self.store_tls("etcd-", "cafile", "file"),
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            f"--secure-port={API_PORT}",
            "--endpoint-reconciler-type=none",
            "--authorization-mode=RBAC",
            f"--client-ca-file={self.pki}/ca.crt",
            f"--tls-cert-file={self.pki}/apiserver.crt",
            f"--tls-private-key-file={self.pki}/apiserver.key",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={self.pki}/sa.pub",
            f"--service-account-signing-key-file={self.pki}/sa.key",
            "--service-cluster-ip-range=10.96.0.0/12",
        ]
        process = self.spawn("kube-apiserver", command)
        until("the API server", lambda: is_ready(self.connect()))
        return process

    def connect(self) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection("127.0.0.1", API_PORT, context=self.tls, timeout=20)


def is_ready(connection: http.client.HTTPConnection) -> bool:
    try:
        connection.request("GET", "/readyz")
        return connection.getresponse().status == 200
    except (OSError, http.client.HTTPException):
        return False
    finally:
        connection.close()


def call(connection: http.client.HTTPConnection, method: str, path: str, body: object = None) -> Any:
    """Sends a request for a resource in the kube-system namespace."""
    text = None if body is None else json.dumps(body)
    connection.request(method, f"/api/v1/namespaces/kube-system/{path}", text, {"Content-Type": "application/json"})
    response = connection.getresponse()
    content = json.loads(response.read())
    if response.status >= 300:
        raise http.client.HTTPException(f"{method} {path}: {content}")
    return content


@contextmanager
def control_plane() -> Iterator[ControlPlane]:
    """Stops all processes on exit, and prints the end of their logs after a failure."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with tempfile.TemporaryDirectory() as directory:
        plane = ControlPlane(Path(directory))
        try:
            yield plane
        except KeyboardInterrupt:
            pass
        except BaseException:
            for log in sorted(plane.dir.glob("*.log")):
                print(f"--- {log.name}", *log.read_text().splitlines()[-5:], sep="\n", file=sys.stderr)
            raise
        finally:
            for process in plane.processes:
                process.kill()
                process.wait()


def main() -> None:
    with control_plane() as plane:
        endpoints = plane.start_store("kontiki", plane.kontiki_as_etcd(), PORT)
        plane.start_api_server(endpoints)
        print("The API server is ready. Press Ctrl+C to stop. In another terminal, try:")
        print(f"  {shutil.which('kubectl') or 'kubectl'} --kubeconfig {plane.kubeconfig} get namespaces")
        print(f"  {KONTIKI} status --endpoints {endpoints}", *plane.store_tls(""), flush=True)
        signal.pause()


if __name__ == "__main__":
    main()
