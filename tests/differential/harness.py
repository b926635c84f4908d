"""Runs etcd's programs, or Kontiki under their names, on loopback."""

import atexit
import base64
import http.client
import json
import os
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

from support.ports import free_ports
from support.process import Process

KONTIKI = os.environ["KONTIKI"]
THEIRS = Path(os.environ["ETCD_DIR"])
OURS = Path(tempfile.mkdtemp())
atexit.register(shutil.rmtree, OURS)
for tool in ("etcd", "etcdctl", "etcdutl"):
    (OURS / tool).symlink_to(KONTIKI)


def run(*command, env=None, stdin=b"", cwd=None):
    command = [str(word) for word in command]
    return subprocess.run(command, env=env or {}, input=stdin, cwd=cwd, capture_output=True, timeout=120, check=False)


def b64(text):
    return base64.b64encode(text.encode()).decode()


class Member:
    """One server. `settings` override the defaults, and are passed as flags, variables or YAML."""

    def __init__(self, tools, settings=None, source="flags", scheme="http", extra=(), ports=None):
        self.dir = Path(tempfile.mkdtemp())
        self.port, self.peer_port, self.metrics_port = ports or free_ports(3)
        self.url = f"{scheme}://127.0.0.1:{self.port}"
        peer = f"http://127.0.0.1:{self.peer_port}"
        settings = {
            "data-dir": "data",
            "listen-client-urls": self.url,
            "advertise-client-urls": self.url,
            "listen-metrics-urls": f"http://127.0.0.1:{self.metrics_port}",
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "initial-cluster": f"default={peer}",
            "heartbeat-interval": 10,
            "election-timeout": 500,
            "bcrypt-cost": 4,
            **(settings or {}),
        }
        self.flags, self.env = list(extra), {}
        if source == "flags":
            self.flags[:0] = [f"--{name}={value}" for name, value in settings.items()]
        elif source == "variables":
            self.env = {"ETCD_" + name.upper().replace("-", "_"): str(value) for name, value in settings.items()}
        else:
            (self.dir / "etcd.yml").write_text("".join(f"{name}: {value}\n" for name, value in settings.items()))
            self.flags.append("--config-file=etcd.yml")
        self.tools, self.process = tools, None

    def preflight(self):
        return run(KONTIKI, "preflight", "--", *self.flags, env=self.env, cwd=self.dir)

    def launch(self):
        env = {"KONTIKI_LOG_SEGMENT_BYTES": "1048576", **self.env}
        self.process = Process([self.tools / "etcd", *self.flags], self.dir / "log", env=env, cwd=self.dir)

    def start(self):
        """Returns whether the server became ready."""
        self.launch()
        return self.process.comes_up(self.is_ready)

    def is_ready(self):
        try:
            return self.http("GET", "/readyz", port=self.metrics_port)[0] == 200
        except (OSError, http.client.HTTPException):
            return False

    def stop(self):
        if self.process:
            self.process.stop(signal.SIGKILL)

    def log(self):
        return self.process.log()[-1500:]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop()
        shutil.rmtree(self.dir)

    def http(self, method, path, body=None, headers=None, port=None):
        connection = http.client.HTTPConnection("127.0.0.1", port or self.port, timeout=15)
        try:
            connection.request(method, path, None if body is None else json.dumps(body), headers or {})
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    def post(self, path, body, headers=None):
        status, text = self.http("POST", path, body, headers)
        return status, json.loads(text)

    def ctl(self, *arguments, tools=THEIRS, **options):
        return run(tools / "etcdctl", f"--endpoints={self.url}", *arguments, **options)

    def ok(self, *arguments, **options):
        done = self.ctl(*arguments, **options)
        assert done.returncode == 0, (arguments, done.stderr)
        return done.stdout.decode()


def both(scenario, settings=None):
    """Runs `scenario` on etcd and on Kontiki, and checks that it returns the same."""
    results = []
    for tools in (THEIRS, OURS):
        with Member(tools, settings) as member:
            assert member.start(), member.log()
            results.append(scenario(member))
    assert results[1] == results[0], results
    return results[0]
