"""packaging/publish-crates, on a workspace in which each crate depends on the next one."""

import os
import subprocess
import tempfile
import unittest
from itertools import pairwise
from pathlib import Path

from crate_registry import Registry

SCRIPT = Path(__file__).resolve().parents[2] / "publish-crates"
NAMES = [f"part{number}" for number in range(7)]
ALL = [f"{name} 0.1.0" for name in reversed(NAMES)]


class PublishCrates(unittest.TestCase):
    def setUp(self) -> None:
        self.registry = Registry()
        self.addCleanup(self.registry.server_close)
        self.addCleanup(self.registry.shutdown)
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.root / "Cargo.toml").write_text('[workspace]\nresolver = "3"\nmembers = ["crates/*"]\n')
        for name, dependency in pairwise(NAMES):
            source = f'path = "../{dependency}", version = "0.1", registry = "test"'
            self.write_crate(name, f"[dependencies]\n{dependency} = {{ {source} }}")
        self.write_crate(NAMES[-1], "")
        self.write_crate("private", "publish = false")

    def write_crate(self, name: str, rest: str) -> None:
        crate = self.root / "crates" / name
        (crate / "src").mkdir(parents=True)
        (crate / "src/lib.rs").write_text("")
        (crate / "Cargo.toml").write_text(f'[package]\nname = "{name}"\nversion = "0.1.0"\nedition = "2024"\n{rest}\n')

    def publish(self, status: int) -> str:
        env = os.environ | {
            "CARGO_HOME": str(self.root / "cargo"),
            "CARGO_TARGET_DIR": str(self.root / "target"),
            "CARGO_REGISTRIES_TEST_INDEX": f"sparse+{self.registry.url}/",
            "CARGO_REGISTRIES_TEST_TOKEN": "token",
        }
        subprocess.run(["cargo", "generate-lockfile", "--quiet"], cwd=self.root, env=env, check=True)
        result = subprocess.run(
            [SCRIPT, "test"], cwd=self.root, env=env, capture_output=True, text=True, timeout=300, check=False
        )
        self.assertEqual(result.returncode, status, result.stdout + result.stderr)
        return result.stdout + result.stderr

    def test_it_waits_for_the_rate_limit(self) -> None:
        self.publish(0)
        self.assertEqual(self.registry.uploads, ALL)
        self.assertEqual(self.registry.limited, 2)

    def test_it_continues_after_a_failure(self) -> None:
        self.registry.forbidden.add("part3")
        self.assertIn("run this command again", self.publish(1))
        self.assertEqual(self.registry.uploads, ALL[:3])
        self.registry.forbidden.clear()
        self.publish(0)
        self.assertEqual(self.registry.uploads, ALL)

    def test_only_a_changed_crate_needs_a_new_version(self) -> None:
        self.publish(0)
        self.publish(0)
        (self.root / "crates/part2/src/lib.rs").write_text("pub fn added() {}")
        self.assertIn("part2 0.1.0 is published with other sources", self.publish(1))
        manifest = self.root / "crates/part2/Cargo.toml"
        manifest.write_text(manifest.read_text().replace("0.1.0", "0.1.1"))
        self.publish(0)
        self.assertEqual(self.registry.uploads, [*ALL, "part2 0.1.1"])

    def test_changes_outside_the_sources_need_a_new_version_too(self) -> None:
        crate = self.root / "crates/part2"
        (crate / "build.rs").write_text("fn main() {}")
        self.publish(0)
        for name, addition in ("build.rs", "// changed"), ("Cargo.toml", "[features]\nadded = []"):
            original = (crate / name).read_text()
            (crate / name).write_text(original + addition)
            self.assertIn("part2 0.1.0 is published with other sources", self.publish(1))
            (crate / name).write_text(original)
