"""Backups and imports, in both directions."""

import json
import random
import signal
import subprocess

import pytest

from harness import KONTIKI, OURS, THEIRS, Member, b64, run
from support.wait import until


def fill(member, seed, count, size):
    """Writes keys of random sizes, some with leases of either sign."""
    rng = random.Random(seed)
    leases = [rng.randrange(-(2**63), 2**63) for _ in range(rng.randrange(1, 200))]
    for lease in leases:
        assert member.post("/v3/lease/grant", {"ID": str(lease), "TTL": 900})[0] == 200
    for start in range(0, count, 20):
        puts = [
            {"request_put": {"key": b64(f"k{n:06}"), "value": b64("v" * rng.randint(*size)), "lease": str(rng.choice([0, *leases]))}}
            for n in range(start, min(count, start + 20))
        ]
        assert member.post("/v3/kv/txn", {"success": puts})[0] == 200


def content(member, *flags):
    found = json.loads(member.ok("get", "", "--prefix", "-wjson", *flags))
    return found["header"]["revision"], found.get("kvs"), sorted(member.ok("lease", "list", *flags).split())


# A value of 3,000 bytes fills a page, so these counts straddle the capacity of a branch page.
SHAPES = [(count, (3000, 3000)) for count in (0, 1, 123, 124, 125, 247, 248)] + [(3000, (0, 300)), (200, (0, 40_000))]


@pytest.mark.parametrize("count, size", SHAPES)
def test_etcd_restores_and_compacts_our_backup(tmp_path, count, size):
    with Member(OURS) as kontiki:
        assert kontiki.start()
        fill(kontiki, count, count, size)
        expected = content(kontiki)
        kontiki.ok("snapshot", "save", tmp_path / "db")
    theirs, ours = (run(tools / "etcdutl", "snapshot", "status", tmp_path / "db") for tools in (THEIRS, OURS))
    assert ours.stdout == theirs.stdout != b"", theirs.stderr
    for tools in (THEIRS, OURS):
        with Member(tools) as member:
            peer = f"http://127.0.0.1:{member.peer_port}"
            flags = ["--data-dir=data", f"--initial-cluster=default={peer}", f"--initial-advertise-peer-urls={peer}"]
            restored = run(tools / "etcdutl", "snapshot", "restore", tmp_path / "db", *flags, cwd=member.dir)
            assert restored.returncode == 0, restored.stderr
            assert member.start(), member.log()
            assert content(member) == expected
            member.ok("del", "", "--prefix")
            member.ok("compaction", "--physical", json.loads(member.ok("put", "a", "b", "-wjson"))["header"]["revision"])
            for lease in expected[2][1:3]:
                member.ctl("lease", "revoke", "--", lease)
            member.stop()
            assert member.start(), member.log()


def test_import_there_and_back():
    root = "--user=root:pw"
    with Member(THEIRS) as etcd, Member(OURS) as kontiki, Member(THEIRS) as back:
        assert etcd.start() and kontiki.start() and back.start()
        fill(etcd, 1, 500, (0, 5000))
        for line in ("put z 1", "put y 1", "put z 2", "del k0001 --prefix", "user add root:pw", "user add u:p", "user grant-role u root", "auth enable"):
            etcd.ok(*line.split())
        done = run(KONTIKI, "import", "--once", f"--from={etcd.url}", "--from-user=root:pw", f"--endpoints={kontiki.url}", "--require-revisions")
        assert done.returncode == 0, done.stderr
        assert b"user name is empty" in kontiki.ctl("get", "z").stderr
        assert content(kontiki, "--user=u:p") == content(etcd, root)

        done = run(KONTIKI, "import", "--once", f"--from={kontiki.url}", "--from-user=root:pw", f"--endpoints={back.url}", "--allow-open-destination")
        assert done.returncode == 0, done.stderr
        for line in ("user add root:other", "user grant-role root root", "auth enable"):
            back.ok(*line.split())
        by_creation = ("get", "", "--prefix", "--keys-only", "--sort-by=CREATE", "--order=DESCEND", "--limit=2", "--user=u:p")
        assert back.ok(*by_creation).split() == ["y", "z"]


def test_a_resumed_import_follows_recreated_users_and_repeats_no_event():
    def nested(kind):
        return {"request_txn": {"success": [{kind: {"key": b64("twice")}}]}}

    with Member(THEIRS) as etcd, Member(OURS) as kontiki:
        assert etcd.start() and kontiki.start()
        for line in ("user add root:pw", "user add u --no-password", "put a 1"):
            etcd.ok(*line.split())
        assert etcd.post("/v3/kv/txn", {"success": [nested("request_put"), nested("request_delete_range")]})[0] == 200
        command = [KONTIKI, "import", f"--from={etcd.url}", f"--endpoints={kontiki.url}", "--require-revisions"]
        with (kontiki.dir / "import").open("w") as log, subprocess.Popen(command, stderr=log) as first:
            try:
                until(lambda: "Following" in (kontiki.dir / "import").read_text())
            finally:
                first.send_signal(signal.SIGKILL)
        for line in ("user delete u", "user add u:p"):
            etcd.ok(*line.split())
        done = run(*command, "--once")
        assert done.returncode == 0, done.stderr
        assert content(kontiki) == content(etcd)
        kontiki.ok("auth", "enable")
        assert kontiki.post("/v3/auth/authenticate", {"name": "u", "password": "p"})[0] == 200


def test_a_backup_that_etcdutl_has_modified_restores_without_its_checksum(tmp_path):
    with Member(THEIRS) as etcd:
        assert etcd.start()
        etcd.ok("snapshot", "save", tmp_path / "db")
    assert run(THEIRS / "etcdutl", "hashkv", tmp_path / "db").returncode == 0
    for tools in (THEIRS, OURS):
        restore = [tools / "etcdutl", "snapshot", "restore", tmp_path / "db", f"--data-dir={tmp_path / tools.name}"]
        assert run(*restore[:-1], f"{restore[-1]}-rejected").returncode != 0
        assert run(*restore, "--skip-hash-check").returncode == 0
