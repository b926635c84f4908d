"""A copy of a data directory never writes to the original's log, and a moved directory starts."""

from dataclasses import replace

import pytest

from checks import fingerprint
from members import Member, adopting, etcd, kontiki, run
from old_data import unpack_member
from support.process import Command


@pytest.fixture(params=["new", "old", "upgraded", "adopted"])
def history(request: pytest.FixtureRequest) -> str:
    """How the directory came about. Only release 0.1.3 has run in an old one."""
    return str(request.param)


def write(member: Member, history: str, *flags: str) -> None:
    if history in ("old", "upgraded"):
        unpack_member(member)
    if history == "adopted":
        member.start(etcd()).put("a")
        member.stop()
    if history != "old":
        member.start(adopting() if history == "adopted" else kontiki("serve"), *flags).put("a")
        member.stop()


def check_intact(member: Member) -> None:
    assert member.start(kontiki("serve")).values() == {"a": "1"}


@pytest.mark.parametrize("has_flag", [True, False], ids=["flag", "no-flag"])
def test_a_copy_with_the_log_inside(member: Member, history: str, has_flag: bool) -> None:
    member.wal = member.data / "wal"
    write(member, history)
    before = fingerprint(member.data)
    copy = member.copy() if has_flag else replace(member.copy(), wal=None)
    may_refuse = not has_flag and (copy.data / "member/raft").readlink().is_absolute()
    if copy.spawn(kontiki("serve")).comes_up():
        assert copy.client.values() == {"a": "1"}
        copy.client.delete("a")
        copy.stop()
    else:
        assert may_refuse, copy.log()
        assert "belongs to" in copy.log()
    assert fingerprint(member.data) == before
    check_intact(member)


# A log that only release 0.1.3 has used does not record its data directory.
@pytest.mark.parametrize("history", ["new", "upgraded", "adopted"], indirect=True)
def test_a_copy_with_the_log_outside(member: Member, history: str) -> None:
    member.wal = member.lab.path("wal")
    write(member, history)
    before = fingerprint(member.data, member.wal)
    copy = member.copy()
    assert "belongs to" in copy.refusal(kontiki("serve"))
    assert "belongs to" in replace(copy, wal=None).refusal(kontiki("serve"))
    assert "belongs to" in run(*kontiki("rebuild", "--data-dir", copy.data, "--i-accept-data-loss"), code=1)
    copy.wal = member.lab.path("wal-copy")
    run("cp", "-a", member.wal, copy.wal)
    check_intact(copy)
    copy.client.delete("a")
    copy.stop()
    assert fingerprint(member.data, member.wal) == before
    check_intact(member)


def test_a_move_with_the_log_inside(member: Member, history: str) -> None:
    member.wal = member.data / "wal"
    write(member, history)
    member.data = member.data.rename(member.lab.path("moved"))
    member.wal = member.data / "wal"
    check_intact(member)


def test_moves_with_the_log_outside(member: Member, history: str) -> None:
    member.wal = member.lab.path("wal")
    write(member, history)
    member.data = member.data.rename(member.lab.path("moved"))
    check_intact(member)
    member.stop()
    member.wal = member.wal.rename(member.lab.path("moved-wal"))
    replace(member, wal=member.lab.path("empty")).refusal(kontiki("serve"))
    check_intact(member)


def test_the_log_of_another_member_does_not_replace_a_missing_one(member: Member) -> None:
    lab = member.lab
    other = lab.member()
    member.wal, other.wal = lab.path("wal"), lab.path("other-wal")
    for each in member, other:
        write(each, "new")
    member.wal = member.wal.rename(lab.path("moved-wal"))
    replace(member, wal=other.wal).refusal(kontiki("serve"))
    check_intact(other)
    check_intact(member)


@pytest.mark.parametrize("is_inside", [True, False], ids=["inside", "outside"])
def test_a_downgrade_keeps_the_link(member: Member, released: Command, is_inside: bool) -> None:
    member.wal = member.data / "wal" if is_inside else member.lab.path("wal")
    write(member, "upgraded", "--feature-level-max=6")
    assert member.start(released).values() == {"a": "1"}
