"""packaging/publish-image, against the reference implementation of a container registry."""

import base64
import json
import os
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[3]
# The user "ann" with the password "secret".
PASSWORDS = "ann:$2y$04$an5be1x0mLoApVbDOp9yKOROxA5HiUY.9siH/tL97FYwgU.UfK8WS"


class PublishImage(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.release = self.root / "release"
        self.release.mkdir()
        self.env = os.environ | {"HOME": str(self.root), "REGISTRY_AUTH_FILE": str(self.root / "auth.json")}
        self.add_image("1.2.3", "amd64")
        self.add_image("1.2.3", "arm64")

    def add_image(self, version: str, architecture: str) -> None:
        layout = self.root / f"{version}-{architecture}"
        image = f"{layout}:{version}"
        archive = self.release / f"kontiki-{version}-linux-{architecture}.oci.tar"
        subprocess.run(["umoci", "init", "--layout", layout], check=True)
        subprocess.run(["umoci", "new", "--image", image], check=True)
        subprocess.run(["umoci", "config", "--image", image, "--architecture", architecture], check=True)
        subprocess.run(["tar", "--create", "--file", archive, "--directory", layout, "."], check=True)
        subprocess.run("sha256sum *.tar >SHA256SUMS", shell=True, cwd=self.release, check=True)

    def start_registry(self, is_public: bool) -> str:
        """Returns the name of a repository in the new registry."""
        config: dict[str, object] = {
            "version": "0.1",
            "http": {"addr": "127.0.0.1:0"},
            "log": {"accesslog": {"disabled": True}},
            "storage": {"inmemory": {}},
        }
        if not is_public:
            (self.root / "passwords").write_text(PASSWORDS)
            config["auth"] = {"htpasswd": {"realm": "test", "path": str(self.root / "passwords")}}
        (self.root / "config.json").write_text(json.dumps(config))
        command = ["docker-registry", "serve", str(self.root / "config.json")]
        registry = self.enterContext(subprocess.Popen(command, stderr=subprocess.PIPE, text=True))
        self.addCleanup(registry.kill)
        assert registry.stderr is not None
        address = next(found[1] for line in registry.stderr if (found := re.search(r"listening on ([\d.:]+)", line)))
        settings = self.root / ".config/containers"
        settings.mkdir(parents=True)
        (settings / "registries.conf").write_text(f'[[registry]]\nlocation = "{address}"\ninsecure = true\n')
        credentials = {"auth": base64.b64encode(b"ann:secret").decode()}
        (self.root / "auth.json").write_text(json.dumps({"auths": {address: credentials}}))
        return f"{address}/team/kontiki"

    def publish(self, repository: str, status: int) -> str:
        command = [str(REPOSITORY / "packaging/publish-image"), str(self.release), repository]
        result = subprocess.run(command, env=self.env, capture_output=True, text=True, timeout=300, check=False)
        self.assertEqual(result.returncode, status, result.stdout + result.stderr)
        return result.stdout + result.stderr

    def test_both_names_serve_both_architectures(self) -> None:
        repository = self.start_registry(is_public=True)
        self.publish(repository, 0)
        self.publish(repository, 0)
        # The name that the migration guide gives to kubeadm.
        guide = (REPOSITORY / "docs/operations/migrating-from-etcd.md").read_text()
        kubeadm = re.findall(r"IMAGE=\S+(/etcd:\S+kontiki\.)", guide)[0]
        for name in [f"{repository}:1.2.3", f"{repository}{kubeadm}1.2.3"]:
            for architecture in ["amd64", "arm64"]:
                command = ["skopeo", "--override-arch", architecture, "inspect", "--config", f"docker://{name}"]
                config = json.loads(subprocess.check_output(command, env=self.env))
                self.assertEqual(config["architecture"], architecture)

    def test_a_private_package_is_reported(self) -> None:
        output = self.publish(self.start_registry(is_public=False), 1)
        self.assertEqual(output.count("pushed "), 2)
        self.assertIn("make both packages public", output)

    def test_an_incomplete_or_mixed_release_is_not_pushed(self) -> None:
        repository = self.start_registry(is_public=True)
        (self.release / "kontiki-1.2.3-linux-arm64.oci.tar").unlink()
        self.assertIn("the release is incomplete", self.publish(repository, 1))
        self.add_image("1.2.4", "arm64")
        self.assertIn("several versions", self.publish(repository, 1))
