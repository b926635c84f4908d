"""A matrix of key and certificate kinds, in each role and TLS version."""

import json
import subprocess

import pytest

from harness import OURS, THEIRS, Member, both
from support.ports import free_ports
from support.wait import until

KEYS = {
    "rsa1024": "RSA -pkeyopt rsa_keygen_bits:1024",
    "rsa2048": "RSA -pkeyopt rsa_keygen_bits:2048",
    "rsa4096": "RSA -pkeyopt rsa_keygen_bits:4096",
    "p256": "EC -pkeyopt ec_paramgen_curve:P-256",
    "p384": "EC -pkeyopt ec_paramgen_curve:P-384",
    "p521": "EC -pkeyopt ec_paramgen_curve:P-521",
    "ed25519": "ED25519",
}
LEAF = "subjectAltName=IP:127.0.0.1\nextendedKeyUsage=serverAuth,clientAuth\n"
CA = "basicConstraints=critical,CA:TRUE\nkeyUsage=keyCertSign,cRLSign,digitalSignature\n"


class Pki:
    def __init__(self, directory):
        self.dir = directory

    def openssl(self, line):
        subprocess.run(["openssl", *line.split()], cwd=self.dir, check=True, capture_output=True)

    def issue(self, name, issuer, extensions=LEAF, key="p256", digest="sha256", traditional=False, subject=None):
        self.openssl(f"genpkey -algorithm {KEYS[key]} -out {name}.key")
        if traditional:
            self.openssl(f"pkey -in {name}.key -traditional -out converted")
            (self.dir / "converted").rename(self.dir / f"{name}.key")
        self.openssl(f"req -new -key {name}.key -subj {subject or f'/CN={name}'} -out request")
        (self.dir / "extensions").write_text(extensions)
        signer = f"-signkey {name}.key" if name == issuer else f"-CA {issuer}.crt -CAkey {issuer}.key -CAcreateserial"
        options = "-extfile extensions" if extensions else ""
        self.openssl(f"x509 -req -in request {signer} -{digest} -days 30 {options} -out {name}.crt")

    def append(self, name, issuer):
        with (self.dir / f"{name}.crt").open("a") as chain:
            chain.write((self.dir / f"{issuer}.crt").read_text())

    def revoke(self, name, issuer):
        (self.dir / "index").write_text("")
        (self.dir / "number").write_text("01\n")
        (self.dir / "ca.cnf").write_text("[ca]\ndefault_ca=own\n[own]\ndatabase=index\ncrlnumber=number\ndefault_md=sha256\n")
        signer = f"ca -config ca.cnf -cert {issuer}.crt -keyfile {issuer}.key"
        self.openssl(f"{signer} -revoke {name}.crt")
        self.openssl(f"{signer} -gencrl -crldays 30 -out crl.pem")
        self.openssl("crl -in crl.pem -outform der -out crl.der")

    def settings(self, name="server", prefix=""):
        return {
            f"{prefix}cert-file": self.dir / f"{name}.crt",
            f"{prefix}key-file": self.dir / f"{name}.key",
            f"{prefix}trusted-ca-file": self.dir / "ca.crt",
        }

    def flags(self, name="client"):
        return [f"--cacert={self.dir}/ca.crt", f"--cert={self.dir}/{name}.crt", f"--key={self.dir}/{name}.key", "--command-timeout=1500ms"]

    def outcomes(self, settings=None):
        """Whether a put succeeds: with etcd on both ends, with our server, and with our client."""
        found = {}
        for server in (THEIRS, OURS):
            with Member(server, self.settings() | (settings or {}), scheme="https") as member:
                has_started = member.start()
                for client in (THEIRS, OURS) if server == THEIRS else (THEIRS,):
                    found[server, client] = has_started and member.ctl(*self.flags(), "put", "a", "b", tools=client).returncode == 0
                self.log = member.log()
        return found[THEIRS, THEIRS], found[OURS, THEIRS], found[THEIRS, OURS]


@pytest.fixture
def pki(tmp_path):
    pki = Pki(tmp_path)
    pki.issue("ca", "ca", CA)
    pki.issue("server", "ca")
    pki.issue("client", "ca")
    return pki


@pytest.mark.parametrize("version", ["TLS1.2", "TLS1.3"])
@pytest.mark.parametrize("key", [key for key in KEYS if key != "rsa1024"])
def test_leaf_keys(pki, key, version):
    pki.issue("server", "ca", key=key, traditional=key != "ed25519")
    pki.issue("client", "ca", key=key)
    assert pki.outcomes({"tls-max-version": version}) == (True,) * 3, pki.log


@pytest.mark.parametrize("digest", ["sha1", "sha256", "sha384", "sha512"])
@pytest.mark.parametrize("key", ["rsa2048", "p256", "p384", "p521"])
def test_signatures(pki, key, digest):
    pki.issue("ca", "ca", CA, key=key)
    for name in ("server", "client"):
        pki.issue(name, "ca", digest=digest)
    assert pki.outcomes() == (digest != "sha1",) * 3, pki.log


@pytest.mark.parametrize("role", ["server", "ca"])
def test_a_short_rsa_key_is_explained_at_startup(pki, role):
    pki.issue("ca", "ca", CA, key="rsa1024" if role == "ca" else "p256")
    pki.issue("server", "ca", key="rsa1024" if role == "server" else "p256")
    pki.issue("client", "ca")
    assert pki.outcomes()[:2] == (True, False)
    assert "2048" in pki.log and "reissue" in pki.log


@pytest.mark.parametrize(
    "name, extensions, works",
    [
        ("server", LEAF + "basicConstraints=critical,CA:TRUE,pathlen:0\n", True),
        ("client", LEAF + "basicConstraints=CA:TRUE\n", True),
        ("client", "", True),
        ("client", "basicConstraints=CA:TRUE\nextendedKeyUsage=serverAuth\n", False),
        ("server", "basicConstraints=CA:TRUE\nsubjectAltName=IP:127.0.0.2\n", False),
        ("server", "", False),
    ],
)
def test_extensions(pki, name, extensions, works):
    pki.issue(name, "ca", extensions)
    assert pki.outcomes() == (works,) * 3, pki.log


@pytest.mark.parametrize("revoked, issuer", [("client", "middle"), ("middle", "ca"), ("other", "ca")])
def test_revocation(pki, revoked, issuer):
    pki.issue("middle", "ca", CA)
    pki.issue("other", "ca")
    pki.issue("client", "middle")
    pki.revoke(revoked, issuer)
    pki.append("client", "middle")
    assert pki.outcomes({"client-crl-file": pki.dir / "crl.der"}) == (revoked == "other",) * 3, pki.log


def test_revocation_by_a_differently_encoded_issuer(pki):
    (pki.dir / "printable.cnf").write_text("[req]\nstring_mask=nombstr\ndistinguished_name=dn\n[dn]\n")
    pki.openssl("req -x509 -config printable.cnf -key ca.key -subj /CN=ca -out twin.crt")
    (pki.dir / "twin.key").write_bytes((pki.dir / "ca.key").read_bytes())
    pki.revoke("client", "twin")
    assert pki.outcomes({"client-crl-file": pki.dir / "crl.der"}) == (False,) * 3


def test_yaml_keys_match_in_any_case(pki):
    group = ", ".join(f"{name.title()}: {path}" for name, path in pki.settings().items())
    for tools in (THEIRS, OURS):
        with Member(tools, {"Client-Transport-Security": f"{{{group}}}"}, source="yaml", scheme="https") as member:
            assert member.start(), member.log()
            member.ok(*pki.flags(), "put", "a", "b")
            assert member.ctl(pki.flags()[0], "--command-timeout=1s", "put", "a", "b").returncode != 0


@pytest.mark.parametrize("version", ["TLS1.2", "TLS1.3"])
def test_legacy_cipher_suites_are_skipped(pki, version):
    suites = "TLS_RSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"
    assert pki.outcomes({"cipher-suites": suites, "tls-max-version": version}) == (True,) * 3, pki.log


@pytest.mark.parametrize("setting", [{}, {"client-cert-auth": "true"}], ids=str)
def test_common_name_is_a_user_only_on_request(pki, setting):
    pki.issue("root", "ca")
    for tools in (THEIRS, OURS):
        with Member(tools, pki.settings() | setting, scheme="https") as member:
            assert member.start()
            for command in ("user add root:pw", "auth enable"):
                member.ok(*pki.flags("root"), *command.split())
            assert (member.ctl(*pki.flags("root"), "put", "a", "b").returncode == 0) == bool(setting)


@pytest.mark.parametrize("subject", ["/O=probe", "/CN=probe"])
def test_a_certificate_without_a_user_passes_only_the_health_check(pki, subject):
    pki.issue("probe", "ca", subject=subject)
    for tools in (THEIRS, OURS):
        with Member(tools, pki.settings() | {"client-cert-auth": "true"}, scheme="https") as member:
            assert member.start()
            for command in ("user add root:pw", "auth enable"):
                member.ok(*pki.flags(), *command.split())
            for client in (THEIRS, OURS):
                member.ok(*pki.flags("probe"), "endpoint", "health", tools=client)
            for command in ("get a", "put a b", "del a"):
                assert b"permission denied" in member.ctl(*pki.flags("probe"), *command.split()).stderr
            for command in ("user list", "auth disable"):
                assert member.ctl(*pki.flags("probe"), *command.split()).returncode != 0


@pytest.mark.parametrize(
    "names, skips, works",
    [("IP:127.0.0.1", False, True), ("DNS:localhost", False, True), ("IP:127.0.0.9", False, False), ("IP:127.0.0.9", True, True)],
)
def test_peer_address(pki, names, skips, works):
    pki.issue("outgoing", "ca", f"subjectAltName={names}\n")
    for tools in (THEIRS, OURS):
        ports = free_ports(6)
        urls = [f"https://127.0.0.1:{port}" for port in ports[1::3]]
        common = pki.settings(prefix="peer-") | {
            "initial-cluster": f"n0={urls[0]},n1={urls[1]}",
            "peer-client-cert-file": pki.dir / "outgoing.crt",
            "peer-client-key-file": pki.dir / "outgoing.key",
        }
        if skips:
            common["peer-skip-client-san-verification"] = "true"
        first, second = (
            Member(tools, common | {"name": f"n{n}", "listen-peer-urls": urls[n], "initial-advertise-peer-urls": urls[n]}, ports=ports[3 * n : 3 * n + 3])
            for n in (0, 1)
        )
        with first, second:
            first.launch()
            second.launch()
            until(lambda first=first, second=second: first.is_ready() if works else "127.0.0.9" in first.log() + second.log())


@pytest.mark.parametrize("method, key", [("ES256", "p256"), ("ES384", "p384"), ("RS256", "rsa2048"), ("PS512", "rsa2048"), ("EdDSA", "ed25519")])
@pytest.mark.parametrize("traditional", [False, True])
def test_jwt_with_only_a_private_key(pki, method, key, traditional):
    pki.issue("jwt", "ca", key=key, traditional=traditional and key != "ed25519")

    def scenario(member):
        for command in ("user add root:pw", "auth enable"):
            member.ok(*command.split())
        token = member.post("/v3/auth/authenticate", {"name": "root", "password": "pw"})[1]["token"]
        return token.count("."), json.loads(member.ok(f"--auth-jwt-token={token}", "user", "list", "-wjson", tools=OURS))["users"]

    assert both(scenario, {"auth-token": f"jwt,sign-method={method},priv-key={pki.dir}/jwt.key"}) == (2, ["root"])
