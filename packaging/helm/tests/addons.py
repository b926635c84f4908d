"""Stand-ins for the cluster's DNS, its volume provisioner and cert-manager."""

import base64
import time

from control_plane import (
    NAMESPACE,
    WORK,
    ControlPlane,
    Json,
    in_background,
    issue,
    issue_ca,
    path_of,
)

HOSTS = WORK / "hosts"
USAGES = {"server auth": "serverAuth", "client auth": "clientAuth"}


def start(plane: ControlPlane) -> None:
    HOSTS.touch()
    HOSTS.chmod(0o644)

    def loop() -> None:
        while True:
            publish_names(plane)
            provision_volumes(plane)
            issue_certificates(plane)
            time.sleep(1)

    in_background(loop)


def publish_names(plane: ControlPlane) -> None:
    """Overwrites the hosts file in place, because each container has a hard link to it."""
    lines = [
        f"{endpoint['addresses'][0]} {endpoint['hostname']}.{service}.{NAMESPACE}.svc\n"
        for service, endpoint in plane.endpoints()
        if "hostname" in endpoint
    ]
    with HOSTS.open("r+") as file:
        file.write("".join(sorted(lines)).ljust(4000))


def provision_volumes(plane: ControlPlane) -> None:
    existing = {volume["metadata"]["name"] for volume in plane.call("GET", "/api/v1/persistentvolumes")["items"]}
    for claim in plane.all("persistentvolumeclaims"):
        uid = claim["metadata"]["uid"]
        if uid not in existing:
            (WORK / "volumes" / uid).mkdir(parents=True)
            spec = {
                "accessModes": claim["spec"]["accessModes"],
                "capacity": claim["spec"]["resources"]["requests"],
                "claimRef": {"namespace": NAMESPACE, "name": claim["metadata"]["name"], "uid": uid},
                "hostPath": {"path": str(WORK / "volumes" / uid)},
            }
            plane.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": uid}, "spec": spec})


def read_secret(plane: ControlPlane, name: str) -> dict[str, str] | None:
    secret = plane.find(f"secrets/{name}")
    return secret and {key: base64.b64decode(value).decode() for key, value in secret["data"].items()}


def create_secret(plane: ControlPlane, name: str, data: dict[str, str]) -> None:
    plane.call("POST", path_of("secrets"), {"metadata": {"name": name}, "stringData": data})


def leaf(spec: Json, ca: tuple[str, str]) -> dict[str, str]:
    """The Secret for the specification of a Certificate."""
    names = ",".join(f"DNS:{name}" for name in spec["dnsNames"])
    usages = ",".join(USAGES[usage] for usage in spec["usages"] if usage in USAGES)
    certificate, key = issue(spec["commonName"], [f"subjectAltName={names}", f"extendedKeyUsage={usages}"], ca)
    return {"tls.crt": certificate, "tls.key": key, "ca.crt": ca[0]}


def issue_certificates(plane: ControlPlane) -> None:
    for spec in (each["spec"] for each in plane.all("certificates", "cert-manager.io")):
        if read_secret(plane, spec["secretName"]):
            continue
        issuer = plane.find(f"issuers/{spec['issuerRef']['name']}", "cert-manager.io")
        if issuer and "selfSigned" in issuer["spec"]:
            assert spec["isCA"]
            certificate, key = issue_ca(spec["commonName"])
            create_secret(plane, spec["secretName"], {"tls.crt": certificate, "tls.key": key, "ca.crt": certificate})
        elif issuer and (ca := read_secret(plane, issuer["spec"]["ca"]["secretName"])):
            create_secret(plane, spec["secretName"], leaf(spec, (ca["tls.crt"], ca["tls.key"])))
