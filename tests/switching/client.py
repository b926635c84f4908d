"""A client of the JSON gateway, which etcd and Kontiki both serve."""

import base64
import http.client
import json
from contextlib import closing
from dataclasses import dataclass
from typing import Any

Json = dict[str, Any]
ALL_KEYS = {"key": "AA==", "range_end": "AA=="}


class RequestError(Exception):
    """The server is unreachable, or rejected the request."""


def encode(text: str | bytes) -> str:
    return base64.b64encode(text.encode() if isinstance(text, str) else text).decode()


def decode(text: str) -> str:
    return base64.b64decode(text).decode()


@dataclass
class Client:
    port: int
    timeout: float = 10
    token: str = ""

    def call(self, method: str, **request: Any) -> Json:
        try:
            with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=self.timeout)) as connection:
                connection.request(
                    "POST", f"/v3/{method}", json.dumps(request), {"Authorization": self.token} if self.token else {}
                )
                response = connection.getresponse()
                body = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise RequestError(f"{method}: {error!r}") from None
        if response.status != 200:
            raise RequestError(f"{method}: {body.decode()}")
        return dict(json.loads(body))

    def login(self, name: str = "root") -> Client:
        return Client(self.port, self.timeout, self.call("auth/authenticate", name=name, password="pw")["token"])

    def put(self, key: str, value: str | bytes = "1", lease: int = 0) -> int:
        """Returns the revision."""
        return int(self.call("kv/put", key=encode(key), value=encode(value), lease=lease)["header"]["revision"])

    def delete(self, key: str) -> None:
        self.call("kv/deleterange", key=encode(key))

    def grant(self, ttl: int = 600) -> int:
        return int(self.call("lease/grant", TTL=ttl)["ID"])

    def add_user(self, name: str) -> None:
        """Adds a user with the password `pw`, and a role of the same name."""
        self.call("auth/user/add", name=name, password="pw")
        self.call("auth/role/add", name=name)
        self.call("auth/user/grant", user=name, role=name)

    def enable_auth(self) -> Client:
        self.add_user("root")
        self.call("auth/enable")
        return self.login()

    def header(self) -> dict[str, int]:
        return {name: int(value) for name, value in self.call("kv/range", key=encode("none"))["header"].items()}

    def records(self) -> dict[str, Json]:
        return {decode(pair["key"]): pair for pair in self.call("kv/range", **ALL_KEYS).get("kvs", [])}

    def values(self) -> dict[str, str]:
        return {key: decode(pair.get("value", "")) for key, pair in self.records().items()}

    def state(self) -> Json:
        """Everything that an adoption must keep unchanged."""
        header = self.header()
        del header["raft_term"]
        header.pop("leader_id", None)  # etcd sends it only from 3.8 on
        leases = [self.call("lease/timetolive", **lease, keys=True) for lease in self.call("lease/leases").get("leases", [])]
        users, roles = self.call("auth/user/list").get("users", []), self.call("auth/role/list").get("roles", [])
        return {
            **header,
            "keys": self.records(),
            "leases": {int(lease["ID"]): (lease["grantedTTL"], sorted(lease.get("keys", []))) for lease in leases},
            "users": {name: self.call("auth/user/get", name=name).get("roles") for name in users},
            "roles": {name: self.call("auth/role/get", role=name).get("perm") for name in roles if name != "root"},
            "authentication": self.call("auth/status").get("enabled", False),
            "members": {
                member["ID"]: (member["name"], member["peerURLs"]) for member in self.call("cluster/member/list")["members"]
            },
        }
