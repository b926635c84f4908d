"""The certificates that a server must reject: from clients, inbound peers and dialed peers."""

import http.client
import queue
import socket
import ssl
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from harness import OURS, THEIRS, Member
from support.ports import free_ports
from support.wait import until

ROLES = ("client", "inbound peer", "dialed peer")
POSITIONS = ("listed", "root", "intermediate", "leaf")
ADDRESS = {"subjectAltName": "IP:127.0.0.1,URI:spiffe://ours.test/app,email:app@ours.test"}
CA = {"basicConstraints": "critical,CA:TRUE"}
LEAVES = {"ordinary": {"basicConstraints": "CA:FALSE"} | ADDRESS, "CA:TRUE": CA | ADDRESS, "version 1": {}}

# Changes to a certificate: options of `openssl ca`, and extensions. None removes an extension.
Changes = dict[str, str | None]
PROPERTIES: dict[str, Changes] = {
    "valid": {},
    "expired": {"-startdate": "20200101000000Z", "-enddate": "20210101000000Z"},
    "not yet valid": {"-startdate": "20900101000000Z", "-enddate": "20910101000000Z"},
    "SHA-1": {"-md": "sha1"},
    "CA:FALSE": {"basicConstraints": "CA:FALSE"},
    "no basic constraints": {"basicConstraints": None, "subjectKeyIdentifier": "hash"},
    "version 1": {"basicConstraints": None, "subjectAltName": None},
    "pathlen:0": {"basicConstraints": "critical,CA:TRUE,pathlen:0"},
    "pathlen:1": {"basicConstraints": "critical,CA:TRUE,pathlen:1"},
    "keyCertSign": {"keyUsage": "critical,keyCertSign,digitalSignature"},
    "no keyCertSign": {"keyUsage": "critical,digitalSignature"},
    "serverAuth": {"extendedKeyUsage": "serverAuth"},
    "clientAuth": {"extendedKeyUsage": "clientAuth"},
    "codeSigning": {"extendedKeyUsage": "codeSigning"},
    "any purpose": {"extendedKeyUsage": "anyExtendedKeyUsage"},
    "unknown extension": {"1.2.3.4": "ASN1:NULL"},
    "unknown critical extension": {"1.2.3.4": "critical,ASN1:NULL"},
    "critical policy": {"certificatePolicies": "critical,1.2.3.4"},
    "requires a policy": {"policyConstraints": "requireExplicitPolicy:0"},
    "permits the address": {"nameConstraints": "critical,permitted;IP:127.0.0.0/255.0.0.0"},
    "permits another address": {"nameConstraints": "critical,permitted;IP:10.0.0.0/255.0.0.0"},
    "permits the URI": {"nameConstraints": "critical,permitted;URI:ours.test"},
    "permits another URI": {"nameConstraints": "critical,permitted;URI:other.test"},
    "permits the email address": {"nameConstraints": "critical,permitted;email:ours.test"},
    "excludes the email address": {"nameConstraints": "critical,excluded;email:app@ours.test"},
    "critical constraint of an unknown type": {"nameConstraints": "critical,excluded;RID:1.2.3"},
}

CONFIG = """[ca]
default_ca=own
[own]
database=index
unique_subject=no
rand_serial=yes
new_certs_dir=.
default_md=sha256
default_days=30
preserve=yes
policy=any
[any]
commonName=supplied
"""


class Chains:
    """Issues chains whose first certificates all share one CA file."""

    def __init__(self, directory: Path) -> None:
        self.dir, self.count = directory, 0
        self.trusted = directory / "trusted.pem"
        (directory / "ca.cnf").write_text(CONFIG)
        self.own = self.issue(LEAVES["ordinary"])

    def openssl(self, line: str) -> None:
        subprocess.run(["openssl", *line.split()], cwd=self.dir, check=True, capture_output=True)

    def issue(self, *certificates: Changes) -> Path:
        """Each certificate issues the next. Returns a file with the chain and the leaf's key."""
        issuer, chain = None, ""
        for changes in certificates:
            self.count += 1
            name = f"n{self.count}"
            settings = {key: value for key, value in changes.items() if value}
            subject = settings.pop("subject", f"/CN={name}")
            options = " ".join(f"{key} {value}" for key, value in settings.items() if key[0] == "-")
            if extensions := "".join(f"{key}={value}\n" for key, value in settings.items() if key[0] != "-"):
                (self.dir / "extensions").write_text(extensions)
                options += " -extfile extensions"
            signer = f"-cert {issuer}.crt -keyfile {issuer}.key" if issuer else f"-selfsign -keyfile {name}.key"
            (self.dir / "index").write_text("")
            self.openssl(f"req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj {subject} -keyout {name}.key -out request")
            self.openssl(f"ca -batch -notext -config ca.cnf {signer} {options} -in request -out {name}.crt")
            chain = (self.dir / f"{name}.crt").read_text() + chain
            if not issuer:
                with self.trusted.open("a") as trusted:
                    trusted.write(chain)
            issuer = name
        path = self.dir / f"{issuer}.pem"
        path.write_text(chain + (self.dir / f"{issuer}.key").read_text())
        return path

    @contextmanager
    def member(self, tools: Path, settings: dict[str, str], peers: tuple[int, ...] = ()) -> Iterator[Member]:
        """Launches a member of a cluster whose other members have the peer ports `peers`."""
        ports = free_ports(3)
        urls = [f"https://127.0.0.1:{port}" for port in (ports[1], *peers)]
        files = {"cert-file": self.own, "key-file": self.own, "trusted-ca-file": self.trusted}
        files |= {f"peer-{flag}": path for flag, path in files.items()}
        cluster = {
            "name": "n0",
            "initial-cluster": ",".join(f"n{n}={url}" for n, url in enumerate(urls)),
            "listen-peer-urls": urls[0],
            "initial-advertise-peer-urls": urls[0],
            "peer-client-cert-auth": "true",
        }
        with Member(tools, files | cluster | settings, scheme="https", ports=ports) as member:
            if peers:
                member.launch()
            else:
                assert member.start(), member.log()
            yield member


def presenting(chain: Path, protocol: int = ssl.PROTOCOL_TLS_CLIENT) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_ciphers("DEFAULT@SECLEVEL=0")
    context.load_cert_chain(chain)
    return context


def is_served(member: Member, context: ssl.SSLContext, session: ssl.SSLSession | None = None) -> ssl.SSLSession | None:
    """Returns the TLS session if the client port responds to a request."""
    with socket.create_connection(("127.0.0.1", member.port), timeout=30) as plain:
        try:
            with context.wrap_socket(plain, session=session) as stream:
                stream.sendall(b"GET /version HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
                with http.client.HTTPResponse(stream) as response:
                    response.begin()
                    assert response.status == 200
                return stream.session
        except (ssl.SSLError, ConnectionError):
            return None


def accepts_peer(member: Member, chain: Path) -> bool:
    # The peer protocols differ, so the result must come from the handshake, as it does in TLS 1.2.
    context = presenting(chain)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with socket.create_connection(("127.0.0.1", member.peer_port), timeout=30) as plain:
        try:
            context.wrap_socket(plain).close()
        except (ssl.SSLError, ConnectionError):
            return False
    return True


def dials(listeners: queue.Queue[socket.socket], chain: Path) -> bool:
    """Presents `chain` to the member's next connection, and returns whether it finishes the handshake."""
    context, listener = presenting(chain, ssl.PROTOCOL_TLS_SERVER), listeners.get()
    context.num_tickets = 0

    def attempt() -> str | None:
        with listener.accept()[0] as plain:
            plain.settimeout(30)
            try:
                context.wrap_socket(plain, server_side=True).close()
            except (ssl.SSLError, ConnectionError) as error:
                # Only an alert is a decision. The member also abandons connections that waited too long.
                return "rejected" if "ALERT" in str(error) else None
        return "accepted"

    try:
        return until(attempt, seconds=60) == "accepted"
    finally:
        listeners.put(listener)


def accepted(chains: Chains, tools: Path, role: str, cases: dict[str, Path], settings: dict[str, str]) -> set[str]:
    """Returns the cases that a member accepts from `role`."""
    if role != "dialed peer":
        with chains.member(tools, settings) as member:
            if role == "client":
                return {name for name, chain in cases.items() if is_served(member, presenting(chain))}
            return {name for name, chain in cases.items() if accepts_peer(member, chain)}
    # A member backs off between attempts, so the cases are spread over several peers.
    with ExitStack() as stack:
        peers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(6)]
        listeners: queue.Queue[socket.socket] = queue.Queue()
        for peer in peers:
            peer.settimeout(30)
            listeners.put(peer)
        stack.enter_context(chains.member(tools, settings, tuple(peer.getsockname()[1] for peer in peers)))
        with ThreadPoolExecutor(len(peers)) as pool:
            results = pool.map(lambda chain: dials(listeners, chain), cases.values())
            return {name for name, result in zip(cases, results, strict=True) if result}


Matrix = tuple[Chains, dict[str, Path]]


@pytest.fixture(scope="module")
def matrix(tmp_path_factory: pytest.TempPathFactory) -> Matrix:
    """Each property at each position, with each kind of leaf."""
    chains, cases = Chains(tmp_path_factory.mktemp("matrix")), {}
    for name, changes in PROPERTIES.items():
        for position in POSITIONS:
            for kind, leaf in LEAVES.items():
                certificates = {"listed": leaf} if position == "listed" else {"root": CA, "intermediate": CA, "leaf": leaf}
                certificates[position] = certificates[position] | changes
                case = f"{position}: {name} ({kind} leaf)"
                cases[case] = chains.issue(*certificates.values())
    return chains, cases


@pytest.mark.parametrize("role", ROLES)
def test_chains(matrix: Matrix, role: str) -> None:
    chains, cases = matrix
    theirs, ours = (accepted(chains, tools, role, cases, {}) for tools in (THEIRS, OURS))
    assert "root: valid (ordinary leaf)" in theirs and "root: expired (ordinary leaf)" not in theirs
    assert not ours - theirs, f"only Kontiki accepts {len(ours - theirs)} of {len(cases)} chains"
    assert not theirs - ours


@pytest.mark.parametrize(
    "role, flag, value, expected",
    [
        ("client", "client-cert-allowed-hostname", "ours.test", {"host"}),
        *((role, "peer-cert-allowed-hostname", "ours.test", {"host"}) for role in ROLES[1:]),
        *((role, "peer-cert-allowed-cn", "ours", {"name", "last name"}) for role in ROLES[1:]),
    ],
)
def test_allowlists(tmp_path: Path, role: str, flag: str, value: str, expected: set[str]) -> None:
    chains = Chains(tmp_path)
    leaves: dict[str, Changes] = {
        "neither": {},
        "name": {"subject": "/CN=ours"},
        "first name": {"subject": "/CN=ours/CN=other"},
        "last name": {"subject": "/CN=other/CN=ours"},
        "host": {"subjectAltName": "IP:127.0.0.1,DNS:ours.test"},
        "name is the host": {"subject": "/CN=ours.test"},
    }
    cases = {name: chains.issue(CA, LEAVES["ordinary"] | changes) for name, changes in leaves.items()}
    # etcd connects to its own client port, so the member's certificate must be allowed too.
    chains.own = chains.issue(LEAVES["ordinary"] | leaves["name"] | leaves["host"])
    for tools in (THEIRS, OURS):
        assert accepted(chains, tools, role, cases, {flag: value}) == expected, tools


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=lambda version: version.name)
def test_an_expired_certificate_cannot_resume_a_session(tmp_path: Path, version: ssl.TLSVersion) -> None:
    chains = Chains(tmp_path)
    root = chains.issue(CA).stem
    with chains.member(THEIRS, {}) as theirs, chains.member(OURS, {}) as ours:
        end = int(time.time()) + 8
        expiry = time.strftime("%Y%m%d%H%M%SZ", time.gmtime(end))
        chains.openssl("req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=brief -keyout brief.key -out request")
        chains.openssl(f"ca -batch -notext -config ca.cnf -cert {root}.crt -keyfile {root}.key -enddate {expiry} -in request -out brief.crt")
        chain = tmp_path / "brief.pem"
        chain.write_text((tmp_path / "brief.crt").read_text() + (tmp_path / "brief.key").read_text())
        context = presenting(chain)
        context.maximum_version = version
        sessions = {member: is_served(member, context) for member in (theirs, ours)}
        assert all(sessions.values())
        until(lambda: time.time() > end + 1)
        for member, session in sessions.items():
            assert not is_served(member, context, session), member.tools
