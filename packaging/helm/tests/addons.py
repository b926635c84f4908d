"""Stand-ins for the cluster's DNS, its volume provisioner and cert-manager."""

import base64
import time

from control_plane import (
    WORK,
    ControlPlane,
    Json,
    in_background,
    issue,
    issue_ca,
)

HOSTS = WORK / "hosts"
USAGES = {"server auth": "serverAuth", "client auth": "clientAuth"}


class Resolver:
    """Publishes the pods' names in a hosts file. Like CoreDNS, it can serve outdated records."""

    def __init__(self) -> None:
        # While this is set, a cached record outlives its pod.
        self.is_caching = False
        # While this names a namespace, its pods' names also resolve without it, as through a search domain.
        self.search: str | None = None
        self.records: dict[str, str] = {}
        HOSTS.touch()
        HOSTS.chmod(0o644)

    def refresh(self, views: list[ControlPlane]) -> None:
        """Overwrites the file in place, because each container has a hard link to it."""
        current = {
            f"{endpoint['hostname']}.{service}.{view.namespace}.svc": endpoint["addresses"][0]
            for view in views
            for service, endpoint in view.endpoints()
            if "hostname" in endpoint
        }
        if self.search:
            current |= {name.removesuffix(f".{self.search}.svc"): address for name, address in current.items()}
        self.records = current | self.records if self.is_caching else current
        with HOSTS.open("r+") as file:
            file.write("".join(f"{address} {name}\n" for name, address in sorted(self.records.items())).ljust(4000))


RESOLVER = Resolver()


def start(plane: ControlPlane) -> None:
    def loop() -> None:
        while True:
            RESOLVER.refresh(plane.views)
            for view in plane.views:
                provision_volumes(view)
            issue_certificates(plane)
            time.sleep(1)

    in_background(loop)


def provision_volumes(plane: ControlPlane) -> None:
    existing = {volume["metadata"]["name"] for volume in plane.call("GET", "/api/v1/persistentvolumes")["items"]}
    for claim in plane.all("persistentvolumeclaims"):
        uid = claim["metadata"]["uid"]
        if uid not in existing:
            (WORK / "volumes" / uid).mkdir(parents=True)
            spec = {
                "accessModes": claim["spec"]["accessModes"],
                "capacity": claim["spec"]["resources"]["requests"],
                "claimRef": {"namespace": plane.namespace, "name": claim["metadata"]["name"], "uid": uid},
                "hostPath": {"path": str(WORK / "volumes" / uid)},
            }
            plane.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": uid}, "spec": spec})


def read_secret(plane: ControlPlane, name: str) -> dict[str, str] | None:
    secret = plane.find(f"secrets/{name}")
    return secret and {key: base64.b64decode(value).decode() for key, value in secret["data"].items()}


def create_secret(plane: ControlPlane, name: str, data: dict[str, str]) -> None:
    plane.call("POST", plane.path_of("secrets"), {"metadata": {"name": name}, "stringData": data})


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
