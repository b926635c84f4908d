"""Every flag of etcd, with each spelling of its type, as a flag, a variable and in YAML."""

import functools
import re

import pytest

from harness import OURS, THEIRS, Member, run
from support.ports import free_ports

HELP = run(THEIRS / "etcd", "--help").stdout.decode()
DEFAULTS = {name: default.strip(" '") for name, default in re.findall(r"^  --([\w-]+)(.*)$", HELP, re.MULTILINE)}
UNITS = {"ms": 10**6, "s": 10**9, "m": 60 * 10**9, "h": 3600 * 10**9}

# The harness sets these. Without them, a server would use etcd's well-known ports.
ADDRESSES = {
    "listen-client-urls", "advertise-client-urls", "listen-metrics-urls", "listen-peer-urls",
    "initial-advertise-peer-urls", "initial-cluster",
}

# The settings that start etcd and are rejected on purpose. docs/reference/compatibility.md gives the reasons.
REJECTED = {
    ("client-cert-auth", "true"),
    ("peer-client-cert-auth", "true"),
}


@functools.cache
def kind(name):
    """Asks etcd's flag parser for the type."""

    def parses(value):
        return run(THEIRS / "etcd", f"--{name}={value}", "--version").returncode == 0

    if parses("x"):
        return "text"
    for found, sample in (("boolean", "True"), ("duration", "1s"), ("integer", "7")):
        if parses(sample):
            return found
    # Some flags in the help text no longer exist.
    return "absent" if b"not defined" in run(THEIRS / "etcd", f"--{name}=", "--version").stderr else "text"


def names(*kinds):
    return [name for name in DEFAULTS if kind(name) in kinds and name not in ADDRESSES]


def spellings(name, source):
    """The default value of a flag in every notation."""
    default, is_yaml = DEFAULTS[name], source == "yaml"
    if kind(name) == "boolean":
        notations = ["true/false", "True/False", "TRUE/FALSE"]
        notations += ["yes/no", "on/off", "Y/N"] if is_yaml else ["1/0", "t/f", "T/F"]
        return [pair.split("/")[default != "true"] for pair in notations]
    if kind(name) == "integer":
        number = int(default) if default.isdigit() else 1000
        notations = [f"{number}", f"0{number:o}", f"0x{number:X}", f"0o{number:o}"]
        if name == "max-concurrent-streams" and not is_yaml:
            return notations[:1] * 6  # its parser is decimal
        return notations + [f"{number:_}", f"{number:.9e}" if is_yaml else f"0b{number:b}"]
    count, unit = re.fullmatch(r"(\d*)(\w*)", default).groups()
    nanos = int(count or 1) * UNITS[unit or "s"]
    if is_yaml:
        return [f"{nanos}", f"{nanos:.9e}", f"0x{nanos:x}"] * 2
    return [f"{nanos}ns", f"{nanos // 1000}us", f"{nanos // 1000}\u00b5s", f"{nanos // 1000}\u03bcs", f"+{nanos / 1e9}s", f"0h0m{nanos // 10**6}ms"]


def compare(settings, source="flags", extra=(), is_rejected=False):
    """Checks that Kontiki starts if etcd does, and that `preflight` predicts it."""
    with Member(THEIRS, settings, source, extra=extra) as etcd:
        if not etcd.start():
            return etcd.log()
    with Member(OURS, settings, source, extra=extra) as kontiki:
        preflight = kontiki.preflight()
        assert kontiki.start() != is_rejected, kontiki.log()
        assert (preflight.returncode != 0) == is_rejected, preflight.stdout
    return None


@pytest.mark.parametrize("source", ["flags", "variables", "yaml"])
@pytest.mark.parametrize("notation", range(6))
def test_every_notation(source, notation):
    settings = {name: spellings(name, source)[notation] for name in names("boolean", "integer", "duration")}
    assert len(settings) > 50
    assert compare(settings, source) is None


def test_every_flag_twice_with_one_dash():
    values = {name: spellings(name, "flags")[0] for name in names("boolean", "integer", "duration")}
    values |= {name: DEFAULTS[name] for name in names("text") if DEFAULTS[name] and name != "data-dir"}
    assert compare({}, extra=[f"-{name}={value}" for name, value in values.items()] * 2) is None


@pytest.mark.parametrize("name", names("integer", "duration"))
def test_zero(name):
    compare({name: 0})


@pytest.mark.parametrize("name", names("text"))
def test_empty(name):
    compare({name: ""})


@pytest.mark.parametrize("name", names("boolean"))
def test_opposite_of_default(name):
    value = "false" if DEFAULTS[name] == "true" else "true"
    compare({name: value}, is_rejected=(name, value) in REJECTED)


@pytest.mark.parametrize(
    "settings",
    [
        {"log-level": "INFO", "log-format": "console"},
        {"log-outputs": "stderr,etcd.log", "enable-log-rotation": "true"},
        {"max-request-bytes": 100 << 20, "bcrypt-cost": 99, "quota-backend-bytes": -1},
        {"watch-progress-notify-interval": "1ms", "grpc-keepalive-interval": "-1s"},
        {"auto-compaction-mode": "revision", "auto-compaction-retention": 1000},
        {"cors": "http://a.example:80,https://b.example:443", "host-whitelist": "127.0.0.1"},
    ],
    ids=str,
)
def test_other_values(settings):
    assert compare(settings) is None


def test_an_empty_boolean_is_an_error():
    for tools in (THEIRS, OURS):
        with Member(tools, {"client-cert-auth": ""}) as member:
            assert not member.start()


def test_the_removed_v2_variable_is_ignored():
    assert compare({"enable-v2": "true"}, "variables") is None


def test_a_repeated_listen_url():
    for tools in (THEIRS, OURS):
        ports = free_ports(3)
        with Member(tools, {"listen-client-urls": ",".join([f"http://127.0.0.1:{ports[0]}"] * 2)}, ports=ports) as member:
            assert member.start(), member.log()


def test_several_peer_urls_and_a_unix_socket():
    for tools in (THEIRS, OURS):
        ports = client, peer, _ = free_ports(3)
        settings = {
            "listen-peer-urls": f"http://127.0.0.1:{peer},http://127.0.0.2:{peer}",
            "listen-client-urls": f"http://127.0.0.1:{client},unix://localhost:1",
        }
        with Member(tools, settings, ports=ports) as member:
            assert member.start(), member.log()
            for client_tools in (THEIRS, OURS):
                put = run(client_tools / "etcdctl", "--endpoints=unix://localhost:1", "put", "a", "b", cwd=member.dir)
                assert put.stdout == b"OK\n", put.stderr
