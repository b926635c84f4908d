"""A client of a release's Service, and a write load that remembers each acknowledged write."""

import base64
import contextlib
import http.client
import itertools
import json
import random
import socket
import ssl
import threading
import time

from control_plane import ControlPlane, Json, in_background, until


class Unavailable(Exception):
    """The request failed. A write may have been applied."""


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class Client:
    """Uses the JSON gateway of a random ready endpoint, and verifies the Service's name."""

    def __init__(self, plane: ControlPlane, service: str, tls: ssl.SSLContext | None, password: str | None) -> None:
        self.plane, self.service, self.tls, self.password = plane, service, tls, password
        self.connection: http.client.HTTPConnection | None = None
        self.token = ""

    def copy(self) -> Client:
        return type(self)(self.plane, self.service, self.tls, self.password)

    def endpoints(self, condition: str = "ready") -> list[Json]:
        return [each for service, each in self.plane.endpoints(condition) if service == self.service]

    def connect(self) -> None:
        # Like kube-proxy, this falls back to terminating pods that pass their readiness probes.
        addresses = [each["addresses"][0] for each in self.endpoints() or self.endpoints("serving")]
        if not addresses:
            raise Unavailable("no ready endpoint")
        self.connection = http.client.HTTPConnection(self.service)
        self.connection.auto_open = 0
        stream = socket.create_connection((random.choice(addresses), 2379), 10)
        name = f"{self.service}.{self.plane.namespace}.svc"
        self.connection.sock = self.tls.wrap_socket(stream, server_hostname=name) if self.tls else stream
        # Like etcd's client, this keeps its token when it reconnects.
        if self.password and not self.token:
            self.token = self.call("auth/authenticate", {"name": "root", "password": self.password})["token"]

    def call(self, method: str, body: Json) -> Json:
        try:
            if not self.connection:
                self.connect()
            assert self.connection
            headers = {"Authorization": self.token} if self.token else {}
            self.connection.request("POST", f"/v3/{method}", json.dumps(body).encode(), headers)
            response = self.connection.getresponse()
            text = response.read().decode()
            if response.status != 200:
                if "auth" in text:
                    self.token = ""
                raise Unavailable(text)
        except (OSError, http.client.HTTPException, Unavailable) as error:
            if self.connection:
                self.connection.close()
            self.connection = None
            raise Unavailable(str(error)) from error
        return json.loads(text)

    def read(self, method: str, body: Json) -> Json:
        """Retries, because the Service lists a stopped pod for a moment."""
        responses: list[Json] = []

        def attempt() -> bool:
            with contextlib.suppress(Unavailable):
                responses.append(self.call(method, body))
            return bool(responses)

        until(f"a response to {method}", attempt)
        return responses[0]

    def members(self) -> list[Json]:
        return list(self.read("cluster/member/list", {"linearizable": True})["members"])


class Load:
    def __init__(self, client: Client) -> None:
        self.client = client
        # The revision of each acknowledged write, by its key, which is also its value.
        self.acknowledged: dict[str, str] = {}
        self.clusters: set[str] = set()
        # A gap lies between two writes, so the time until a new cluster serves is none.
        self.last_write: float | None = None
        self.longest_gap = 0.0
        self.stopped = threading.Event()
        self.threads: list[threading.Thread] = []
        self.numbers = itertools.count()

    def start(self) -> None:
        self.stopped.clear()
        self.last_write = None
        self.threads = [in_background(self.write) for _ in range(3)]

    def stop(self) -> None:
        self.stopped.set()
        for thread in self.threads:
            thread.join()

    def write(self) -> None:
        client = self.client.copy()
        while not self.stopped.wait(0.1):
            key = encode(f"load/{next(self.numbers)}")
            with contextlib.suppress(Unavailable):
                header = client.call("kv/put", {"key": key, "value": key})["header"]
                self.acknowledged[key] = header["revision"]
                self.clusters.add(header["cluster_id"])
                now = time.monotonic()
                self.longest_gap, self.last_write = max(self.longest_gap, now - (self.last_write or now)), now

    def wait_for_writes(self) -> None:
        count = len(self.acknowledged) + 20
        until("writes", lambda: count <= len(self.acknowledged))

    def verify(self) -> float:
        """Checks that the cluster has every acknowledged write, at its revision.

        Returns the longest gap between writes since the previous call.
        """
        self.wait_for_writes()
        expected = self.acknowledged.copy()
        response = self.client.read("kv/range", {"key": encode("load/"), "range_end": encode("load0")})
        found = {each["key"]: each["mod_revision"] for each in response["kvs"] if each["key"] == each["value"]}
        lost = expected.items() - found.items()
        assert not lost, f"{len(lost)} acknowledged writes were lost"
        assert len(self.clusters) == 1, f"several clusters acknowledged writes: {self.clusters}"
        gap, self.longest_gap = self.longest_gap, 0
        return gap
