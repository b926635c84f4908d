"""etcdctl and etcdutl: the same command line gives the same output."""

import re

import pytest

from harness import OURS, THEIRS, Member, run


@pytest.fixture(scope="module")
def etcd():
    with Member(THEIRS) as member:
        assert member.start()
        for line in ("put a 1", "put ab 2", "role add root", "role add r", "role grant-permission r read a --prefix", "user add u:p", "user grant-role u r", "user grant-role u root"):
            member.ok(*line.split())
        yield member


@pytest.mark.parametrize(
    "line",
    [
        "get a --prefix=true --keys-only=false",
        "--hex=T -w simple get a --prefix=1",
        "-wjson get a",
        "get a --write-out=fields --write-out=json",
        "--debug --keepalive-time=2s --keepalive-timeout=6s --insecure-transport --insecure-discovery=false get a",
        "--max-request-bytes=1000 --max-recv-bytes=0 --dial-timeout 3s get a",
        "--max-recv-bytes=10 get a",
        "get a --prefix -w protobuf",
        "del absent absent2 --range -w protobuf",
        "member -w protobuf list",
        "member list --consistency=s",
        "member list -w json --hex",
        "user list -w protobuf",
        "role get r -w protobuf",
        "role get root",
        "user get u --detail",
        "auth status -w protobuf",
        "alarm list -w protobuf",
        "endpoint status -w protobuf",
    ],
)
def test_output(etcd, line):
    theirs, ours = (etcd.ctl(*line.split(), tools=tools) for tools in (THEIRS, OURS))
    assert (ours.returncode == 0, ours.stdout) == (theirs.returncode == 0, theirs.stdout), ours.stderr


def test_variables(etcd):
    env = {"ETCDCTL_ENDPOINTS": etcd.url, "ETCDCTL_API": "3", "ETCDCTL_HEX": "True", "ETCDCTL_COMMAND_TIMEOUT": "9s"}
    theirs, ours = (run(tools / "etcdctl", "get", "a", env=env).stdout for tools in (THEIRS, OURS))
    assert ours == theirs != b""


def test_users_and_members():
    outputs = []
    for tools in (THEIRS, OURS):
        with Member(THEIRS) as member:
            assert member.start()
            steps = [
                ("user add root --interactive=false", b"first\n"),
                ("user passwd root --interactive=false", b"second\n"),
                ("user add a:b --new-user-password=c", b""),
                ("user grant-role a:b root", b""),
                ("user grant-role root root", b""),
                ("member add n2 --learner --peer-urls=http://127.0.0.1:1", b""),
                ("auth enable", b""),
                ("--user=root:second user list", b""),
                ("--user=a:b --password=c put k v", b""),
            ]
            text = "".join(member.ok(*line.split(), stdin=stdin, tools=tools) for line, stdin in steps)
            text = re.sub(r" +[0-9a-f]{12,16}|:\d{5}", "", text)
            outputs.append([sorted(re.split('[,"]', line)) for line in text.splitlines()])
    assert outputs[1] == outputs[0]


@pytest.mark.parametrize("command", ["etcd --version", "etcdctl version", "etcdutl version"])
def test_version_lines(command):
    name, argument = command.split()
    theirs, ours = (run(tools / name, argument).stdout.decode().splitlines() for tools in (THEIRS, OURS))
    assert [line.split(": ")[0] for line in ours] == [line.split(": ")[0] for line in theirs] + ["Kontiki version"]
    assert re.fullmatch(r".*: 3\.\d+\.\d+", ours[0])


def test_hashkv(tmp_path):
    with Member(THEIRS) as member:
        assert member.start()
        for line in ("put a 1", "put b 1", "put a 2", "del b", "compaction 5 --physical", "put c 1", "put a 3"):
            member.ok(*line.split())
        member.ok("snapshot", "save", tmp_path / "db")
    for options in ("", "--rev=5", "--rev 6 -w json", "-w fields --timeout=1s", "--rev=4", "--rev=99"):
        # etcdutl writes to the file.
        (tmp_path / "copy").write_bytes((tmp_path / "db").read_bytes())
        ours, theirs = (run(tools / "etcdutl", "hashkv", tmp_path / "copy", *options.split()) for tools in (OURS, THEIRS))
        assert (ours.returncode == 0, ours.stdout) == (theirs.returncode == 0, theirs.stdout), options


@pytest.mark.parametrize("prefix", [":", "http://:"])
def test_an_endpoint_without_a_host(etcd, prefix):
    theirs, ours = (run(tools / "etcdctl", f"--endpoints={prefix}{etcd.port}", "get", "a") for tools in (THEIRS, OURS))
    assert (ours.returncode, ours.stdout) == (theirs.returncode, theirs.stdout) == (0, b"a\n1\n")
