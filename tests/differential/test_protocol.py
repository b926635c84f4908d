"""The JSON gateway, alarms and authentication."""

import base64
import hashlib
import hmac
import json
import time

import pytest
import websocket

from harness import b64, both


def outcome(response):
    status, body = response
    return status, body.get("message")


def test_gateway_paths_headers_and_base64():
    def scenario(member):
        value = base64.encodebytes(bytes(228)).decode()
        found = [outcome(member.post("/v3beta/kv/put", {"key": b64("k"), "value": value}))]
        found.append(member.post("/v3/kv/range", {"key": b64("k") + "\r\n" * 2})[1]["kvs"])
        found.append(member.http("HEAD", "/metrics"))
        for line in ("user add root:pw", "auth enable"):
            member.ok(*line.split())
        token = member.post("/v3/auth/authenticate", {"name": "root", "password": "pw"})[1]["token"]
        for headers in ({}, {"Grpc-Metadata-Token": token, "Grpc-Metadata-Hasleader": "true"}):
            found.append(outcome(member.post("/v3/kv/range", {"key": b64("k")}, headers)))
        return found

    assert both(scenario)[-1] == (200, None)


def test_websocket():
    def scenario(member):
        for line in ("user add root:pw", "auth enable"):
            member.ok(*line.split())
        token = member.post("/v3/auth/authenticate", {"name": "root", "password": "pw"})[1]["token"]

        def connect(path):
            url = f"ws://127.0.0.1:{member.port}/v3/{path}"
            return websocket.create_connection(url, timeout=10, header=[f"Sec-WebSocket-Protocol: Bearer, {token}"])

        watch, found = connect("watch"), []
        for key in ("a", "b"):
            watch.send(json.dumps({"create_request": {"key": b64(key)}}))
            found.append(json.loads(watch.recv())["result"]["created"])
        member.ok("--user=root:pw", "put", "b", "1")
        result = json.loads(watch.recv())["result"]
        member.ok("--user=root:pw", "put", "a", stdin=b"x" * 300_000)
        assert json.loads(watch.recv())["result"]["events"][0]["kv"]["value"] == b64("x" * 300_000)
        return found, result["watch_id"], result["events"]

    assert both(scenario)[:2] == ([True, True], "1")


@pytest.mark.parametrize("kind", ["NOSPACE", "CORRUPT"])
def test_manual_alarms(kind):
    def scenario(member):
        key = {"key": b64("k")}
        member.post("/v3/kv/put", key)
        member.post("/v3/lease/grant", {"ID": 5, "TTL": 600})
        alarm = {"memberID": "7", "alarm": kind}
        found = [member.post("/v3/maintenance/alarm", {"action": "ACTIVATE", **alarm})[1]["alarms"] for _ in range(2)]
        for path, body in (
            ("kv/put", key),
            ("kv/range", key),
            ("kv/txn", {"success": [{"request_put": key}]}),
            ("kv/txn", {"success": [{"request_delete_range": key}]}),
            ("kv/deleterange", key),
            ("kv/compaction", {"revision": 2}),
            ("lease/grant", {"TTL": 600}),
            ("lease/revoke", {"ID": 5}),
        ):
            found.append((path, outcome(member.post(f"/v3/{path}", body))))
        found += [member.http("GET", path)[0] for path in ("/health", f"/health?exclude={kind}", "/readyz", "/livez")]
        found += [member.ok("alarm", action).split() for action in ("list", "disarm", "list")]
        return [*found, outcome(member.post("/v3/kv/put", key))]

    assert both(scenario)[-1] == (200, None)


def test_passwords_and_the_root_role():
    def scenario(member):
        found = [member.ctl("user", "add", f"u{size}:{'x' * size}").returncode == 0 for size in (72, 73)]
        for line in ("role add root", "user add root:pw", "user grant-role root root", "auth enable"):
            member.ok(*line.split())
        found += [member.post("/v3/auth/authenticate", {"name": "u72", "password": "x" * size})[0] for size in (71, 72)]
        return found, json.loads(member.ok("--user=root:pw", "role", "get", "root", "-wjson"))["perm"]

    assert both(scenario)[0] == [True, False, 400, 200]


def test_fractional_jwt_expiry(tmp_path):
    (tmp_path / "secret").write_text("s" * 32)

    def encode(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    def scenario(member):
        for line in ("user add root:pw", "auth enable"):
            member.ok(*line.split())
        found, revision = [], json.loads(member.ok("--user=root:pw", "auth", "status", "-wjson"))["authRevision"]
        for offset in (600.5, -600.5):
            claims = {"username": "root", "revision": revision, "exp": int(time.time()) + offset}
            signed = b".".join(encode(json.dumps(part).encode()) for part in ({"alg": "HS256", "typ": "JWT"}, claims))
            token = signed + b"." + encode(hmac.digest(b"s" * 32, signed, hashlib.sha256))
            found.append(member.post("/v3/kv/range", {"key": b64("k")}, {"Authorization": token})[0])
        return found

    assert both(scenario, {"auth-token": f"jwt,sign-method=HS256,priv-key={tmp_path}/secret"}) == [200, 401]
