"""A Cargo registry with a sparse index, which limits new crates as crates.io does."""

import hashlib
import io
import json
import threading
import time
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, HTTPServer

BURST = 5
REFILL_SECONDS = 2


class Registry(HTTPServer):
    """Serves on a free loopback port until `shutdown`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.index: dict[str, list[str]] = {}
        self.files: dict[str, bytes] = {}
        self.uploads: list[str] = []
        self.limited = 0
        self.refill_at = 0
        self.forbidden: set[str] = set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def admits_new_crate(self) -> bool:
        """After the burst, refuses each new crate at first, however slow its client is."""
        if len(self.index) < BURST:
            return True
        if self.refill_at == 0:
            self.refill_at = int(time.time()) + REFILL_SECONDS
        elif time.time() >= self.refill_at:
            self.refill_at = 0
            return True
        self.limited += 1
        return False


class Handler(BaseHTTPRequestHandler):
    server: Registry

    def log_message(self, format: str, *args: object) -> None:
        pass

    def respond(self, status: int, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def refuse(self, status: int, detail: str) -> None:
        self.respond(status, json.dumps({"errors": [{"detail": detail}]}).encode())

    def do_GET(self) -> None:
        name = self.path.rsplit("/", 1)[1]
        url = self.server.url
        if name == "config.json":
            self.respond(200, json.dumps({"dl": f"{url}/files", "api": url}).encode())
        elif self.path in self.server.files:
            self.respond(200, self.server.files[self.path])
        elif name in self.server.index:
            self.respond(200, "\n".join(self.server.index[name]).encode())
        else:
            self.refuse(404, "not found")

    def do_PUT(self) -> None:
        body = io.BytesIO(self.rfile.read(int(self.headers["Content-Length"])))
        metadata = json.loads(body.read(int.from_bytes(body.read(4), "little")))
        crate = body.read(int.from_bytes(body.read(4), "little"))
        name = metadata["name"]
        version = metadata["vers"]
        path = f"/files/{name}/{version}/download"
        if name in self.server.forbidden or path in self.server.files:
            self.refuse(403, "this version cannot be published")
        elif name not in self.server.index and not self.server.admits_new_crate():
            date = formatdate(self.server.refill_at, usegmt=True)
            self.refuse(429, f"Too many new crates. Please try again after {date} and see the docs.")
        else:
            entry = {
                "name": name,
                "vers": version,
                "deps": [{**dep, "req": dep["version_req"]} for dep in metadata["deps"]],
                "cksum": hashlib.sha256(crate).hexdigest(),
                "features": {},
            }
            self.server.index.setdefault(name, []).append(json.dumps(entry))
            self.server.files[path] = crate
            self.server.uploads.append(f"{name} {version}")
            self.respond(200, b"{}")
