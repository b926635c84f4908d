"""etcd exits in Kontiki's directories, and the scripts around it still recognize them."""

import os
import shutil
import signal

import pytest

from checks import fingerprint
from members import VERSIONS, Member, adopting, etcd, kontiki, run
from old_data import unpack_member
from support.process import Command


@pytest.fixture(params=["new", "wal-dir", "existing", "restored", "adopted"])
def guarded(member: Member, request: pytest.FixtureRequest) -> Member:
    """A stopped member with the key `a`. The restored one has never started."""
    origin = request.param
    if origin == "wal-dir":
        member.wal = member.lab.path("wal")
    if origin == "existing":
        unpack_member(member)
        member.start(kontiki("serve"))
    else:
        member.start(etcd() if origin in ("restored", "adopted") else kontiki("serve")).put("a")
    if origin == "restored":
        member.data = member.lab.path("restored")
        member.restore(kontiki(), member.backup())
    member.stop()
    if origin == "adopted":
        member.start(adopting())
        member.stop()
    return member


def check_intact(member: Member) -> None:
    run(*kontiki("preflight"), *member.flags())
    assert member.start(kontiki("serve")).values() == {"a": "1"}
    assert "etcd has run" not in member.log()


def test_etcd_exits(guarded: Member) -> None:
    before = fingerprint(guarded.data, guarded.wal)
    for version in VERSIONS:
        assert "member/snap" in guarded.refusal(etcd(version))
        assert "member/snap" in guarded.refusal(etcd(version), "--force-new-cluster")
    assert fingerprint(guarded.data, guarded.wal) == before
    check_intact(guarded)


def test_the_release_starts_in_a_guarded_directory(member: Member, released: Command) -> None:
    member.start(kontiki("serve"), "--feature-level-max=6").put("a")
    member.stop()
    assert member.start(released).values() == {"a": "1"}
    member.stop()
    member.refusal(etcd())
    check_intact(member)


def test_earlier_writes_of_etcd_are_reported(member: Member) -> None:
    unpack_member(member)
    member.start(etcd()).put("ignored")
    member.stop()
    assert "both" in member.refusal(adopting())
    for _ in range(2):
        assert member.start(kontiki("serve")).values() == {"a": "1"}
        member.stop()
        assert "etcd has run in this data directory" in member.log()
    member.refusal(etcd())
    shutil.rmtree(member.data / "member/snap.ignored")
    check_intact(member)


def test_start_scripts_find_existing_data(guarded: Member) -> None:
    """Kubespray and kubeadm look for `member`. Bitnami looks for any entry, and then changes all modes."""
    assert (guarded.data / "member").is_dir()
    run("chmod", "-R", "700", guarded.data)
    guarded.refusal(etcd())
    check_intact(guarded)


def test_copying_the_database_fails_instead_of_giving_a_stale_backup(guarded: Member) -> None:
    database = guarded.data / "member/snap/db"
    run("test", "-e", database, code=1)
    assert "Not a directory" in run("cp", database, guarded.lab.path("backup"), code=1)


@pytest.mark.parametrize("guarded", ["new", "adopted"], indirect=True)
def test_a_failed_kubeadm_upgrade_rolls_back(guarded: Member) -> None:
    """kubeadm copies the running member's directory, starts etcd's image, and then restores `member`."""
    guarded.start(kontiki("serve"))
    guarded.process.send_signal(signal.SIGSTOP)  # `cp` fails if a temporary file of the startup vanishes
    os.waitpid(guarded.process.pid, os.WUNTRACED)
    saved = guarded.copy()
    guarded.process.send_signal(signal.SIGCONT)
    guarded.stop()
    guarded.refusal(etcd())
    shutil.rmtree(guarded.data / "member")
    shutil.copytree(saved.data, guarded.data, dirs_exist_ok=True)
    check_intact(guarded)


@pytest.mark.parametrize("guarded", ["new", "adopted"], indirect=True)
def test_a_playbook_replaces_the_member_directory_using_etcdutl(guarded: Member) -> None:
    guarded.start(adopting())
    backup = guarded.backup()
    guarded.client.put("after the backup")
    guarded.stop()
    staging = guarded.lab.path("staging")
    guarded.restore(etcd(program="etcdutl"), backup, f"--data-dir={staging}")
    shutil.rmtree(guarded.data / "member")
    (staging / "member").rename(guarded.data / "member")
    assert guarded.start(adopting()).values() == {"a": "1"}
