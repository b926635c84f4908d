"""Tests of optional settings: security as an upgrade, a single member, and extra variables and volumes."""

import contextlib
import json
import socket
import ssl
import subprocess

from addons import USAGES, create_secret, leaf, read_secret
from client import Client, Unavailable, encode
from control_plane import (
    GATEWAY,
    KONTIKI,
    NAMESPACE,
    WORK,
    Json,
    in_background,
    issue_ca,
    run,
    until,
)
from kubelet import RELEASED_TAG, Kubelet
from release import (
    IMAGE,
    MANUAL,
    OPEN,
    REPOSITORY,
    RESTRICTED,
    ROLLOUT_TIMEOUT,
    Release,
    client_tls,
    holds,
    released_chart,
    say,
)

REQUIRE_CERTIFICATE = "tls.client.requireCertificate=true"
PROXY_PORT = 3128


def certificate(name: str, dns_names: list[str], ca: tuple[str, str]) -> dict[str, str]:
    return leaf({"commonName": name, "usages": list(USAGES), "dnsNames": dns_names}, ca)


def load_certificate(tls: ssl.SSLContext, secret: dict[str, str]) -> None:
    (WORK / "chain.pem").write_text(secret["tls.crt"] + secret["tls.key"])
    tls.load_cert_chain(WORK / "chain.pem")


def roll(release: Release, values: str) -> None:
    say(f"an upgrade with {values}")
    with release.keeping(2):
        release.upgrade(values)
        until("the rollout", lambda: release.is_rolled_out(3), ROLLOUT_TIMEOUT)


def change_peer_ca(release: Release, names: list[str]) -> None:
    """Follows the manual: the pods trust both CAs before any of them presents the new certificate."""
    old = read_secret(release.plane, f"{release.name}-peer-tls") or {}
    new = certificate("member", names, issue_ca("company-peers"))
    both = {"ca.crt": old["ca.crt"] + new["ca.crt"]}
    for name, secret in {"peers-old": old | both, "peers-new": new | both}.items():
        create_secret(release.plane, name, secret)
        roll(release, f"tls.peer.existingSecret={name}")
        release.settle(3)


def security(kubelet: Kubelet) -> None:
    say("the released chart with TLS and no other security setting")
    release, plane = Release(kubelet, "secure-kontiki"), kubelet.plane
    values = f"tls.enabled=true,networkPolicy.enabled=false,image.tag={RELEASED_TAG}"
    plane.helm("install", release.name, released_chart(), IMAGE, "--set", values)
    ca = issue_ca("company-clients")
    tls = client_tls(plane, f"{release.name}-client-tls")
    tls.load_verify_locations(cadata=ca[0])
    load_certificate(tls, certificate("application", ["application"], ca))
    release.start_load(tls, None)
    release.settle(3)
    ids = release.ids()

    roll(release, f"{OPEN},image.tag=next,networkPolicy.enabled=true")
    release.settle(3)
    assert release.pod(0).spec["containers"][0]["image"] == f"{REPOSITORY}:next"
    assert plane.find(f"networkpolicies/{release.name}", "networking.k8s.io")

    names = [f"*.{release.name}-peers.{NAMESPACE}.svc", f"{release.name}.{NAMESPACE}.svc"]
    create_secret(plane, "company-clients", certificate("member", names, ca))
    for values in ("tls.client.existingSecret=company-clients", REQUIRE_CERTIFICATE):
        roll(release, values)
        release.settle(3)
    with contextlib.suppress(Unavailable):
        Client(plane, release.name, client_tls(plane, "company-clients"), None).call("kv/range", {"key": encode("key")})
        raise AssertionError("a client without a certificate was served")

    change_peer_ca(release, names)
    roll(release, f"{RESTRICTED},allowOpenAccess=false")
    release.log_in_from_now_on()
    release.settle(3)
    assert release.ids() == ids
    release.uninstall()


def single(kubelet: Kubelet) -> None:
    say("one member on one node")
    release = Release(kubelet, "trial-kontiki")
    release.install("replicas=1,nodeSelector.kubernetes\\.io/hostname=node-0", "--wait")
    release.start_load(None, None)
    release.settle(1)
    ids = release.ids()

    say("an upgrade does not wait for other members")
    release.upgrade("image.tag=next")
    release.settle(1, ROLLOUT_TIMEOUT)

    say("growing to three members on that node")
    with release.keeping(1):
        release.upgrade("replicas=3,antiAffinity.mode=preferred")
        release.settle(3, ROLLOUT_TIMEOUT)
        say("a rollback to one member")
        run("helm", "rollback", release.name)
        release.settle(1, ROLLOUT_TIMEOUT)
    assert release.ids() == ids

    say("a single empty volume starts no cluster after a loss, or beside retained volumes")
    release.load.stop()
    release.lose_volumes(0)
    release.expect_waiting(0)
    release.uninstall()
    old = release.pod(0)
    release.install("replicas=1")
    until("the pod to wait", lambda: release.pod(0) is not old and "may hold an earlier" in release.pod(0).output())
    holds("no server starts", lambda: release.serving() == 0)
    run("kubectl", "delete", *(f"pvc/data-{release.pod_name(ordinal)}" for ordinal in (1, 2)))
    release.start_load(None, None)
    release.settle(1)
    release.uninstall()


def start_proxy(tls: ssl.SSLContext, requests: list[bytes]) -> None:
    """Acts as an HTTP proxy, and as the S3 server behind it. It records each request and denies it."""
    listener = socket.create_server((GATEWAY, PROXY_PORT))

    def serve() -> None:
        while True:
            with contextlib.suppress(OSError), listener.accept()[0] as stream:
                stream.settimeout(10)
                if stream.recv(65536).startswith(b"CONNECT s3.test:443 "):
                    stream.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
                    with tls.wrap_socket(stream, server_side=True) as tunnel:
                        requests.append(tunnel.recv(65536))
                        tunnel.sendall(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")

    in_background(serve)


def extras(kubelet: Kubelet) -> None:
    say("S3 behind a proxy and a private CA")
    release, plane = Release(kubelet, "proxied-kontiki"), kubelet.plane
    ca = issue_ca("company")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_certificate(tls, certificate("s3", ["s3.test"], ca))
    requests: list[bytes] = []
    start_proxy(tls, requests)
    config_map: Json = {"metadata": {"name": "company-ca"}, "data": {"ca.crt": ca[0]}}
    plane.call("POST", plane.path_of("configmaps"), config_map)
    create_secret(plane, "s3", {"AWS_ACCESS_KEY_ID": "test-key", "AWS_SECRET_ACCESS_KEY": "test-secret"})
    example = MANUAL.split("```yaml\n# private-s3.yaml\n")[1].split("```")[0]
    (WORK / "private-s3.yaml").write_text(example.replace("proxy.example.com", GATEWAY))
    archive = "archive.url=s3://backups/test,archive.credentialsSecret=s3,archive.env.AWS_ENDPOINT_URL=https://s3.test"
    release.install(archive, f"--values={WORK}/private-s3.yaml")
    release.start_load(None, None)
    release.settle(3)
    until("a signed request", lambda: any(b"Credential=test-key/" in each for each in requests))

    say("backups to the working directory and to standard output")
    release.load.stop()
    release.exec("snapshot", "save", "backup.db")
    server = release.pod(0).containers[0]
    with (WORK / "streamed.db").open("wb") as file:
        subprocess.run(server.exec_command(["kontiki", "snapshot", "save", "-"]), env=server.env, stdout=file, check=True)
    files = (WORK / "streamed.db", release.pod(0).volumes["tmp"] / "backup.db")
    # The hashes can differ, because the archive replicates the time of a write shortly after it.
    statuses = [json.loads(run(KONTIKI, "snapshot", "status", "--write-out=json", file)) for file in files]
    assert len({(status["revision"], status["totalKey"]) for status in statuses}) == 1, statuses
    release.uninstall()
