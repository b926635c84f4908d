"""Tests that the chart restricts access unless its values accept open access."""

import json

from control_plane import Json, run
from identity import parent_chart
from kubelet import Kubelet
from release import (
    AUTH,
    CHART,
    CLIENTS_FROM,
    IMAGE,
    OPEN,
    RESTRICTED,
    WITNESS,
    Release,
    expect_failure,
    released_chart,
    say,
)

REQUIRE_CERTIFICATE = "tls.enabled=true,tls.client.requireCertificate=true"
SKIP_ADDRESS_CHECK = "KONTIKI_PEER_SKIP_CLIENT_SAN_VERIFICATION"


def render(values: str, kind: str) -> list[Json]:
    manifests = run("helm", "template", CHART, IMAGE, "--set", values)
    items = json.loads(run("kubectl", "apply", "--dry-run=server", "--output=json", "--filename=-", stdin=manifests))["items"]
    return [item for item in items if item["kind"] == kind]


def reject_open_values() -> None:
    say("the chart renders only with authentication and clientsFrom, or with allowOpenAccess")
    for values, missing in {
        "replicas=3": "auth.enabled and networkPolicy.clientsFrom",
        "allowOpenAccess=null": "auth.enabled and networkPolicy.clientsFrom",
        AUTH: "networkPolicy.clientsFrom",
        REQUIRE_CERTIFICATE: "networkPolicy.clientsFrom",
        CLIENTS_FROM: "auth.enabled",
        f"{CLIENTS_FROM},tls.enabled=true": "auth.enabled",
        f"{RESTRICTED},networkPolicy.enabled=false": "networkPolicy.enabled",
    }.items():
        expect_failure(f"set {missing}, or accept", "helm", "template", str(CHART), IMAGE, "--set", values)
        run("helm", "template", CHART, IMAGE, "--set", f"{values},{OPEN}")
    # A non-empty string is true in a template.
    expect_failure("boolean", "helm", "template", str(CHART), IMAGE, "--set-string=allowOpenAccess=false")

    # allowOpenAccess lifts no restriction that the values set.
    for values in (RESTRICTED, f"{REQUIRE_CERTIFICATE},{CLIENTS_FROM}", f"{RESTRICTED},{WITNESS}", f"{RESTRICTED},{OPEN}"):
        (policy,) = render(values, "NetworkPolicy")
        open_rules = [rule for rule in policy["spec"]["ingress"] if not rule.get("from")]
        assert [port["port"] for rule in open_rules for port in rule["ports"]] == ["metrics"], values


def reject_open_alias() -> None:
    say("each alias in a parent chart needs its own choice")
    command = ["helm", "template", "app", str(parent_chart("access-parent", CHART)), f"--set=kontiki.{OPEN}"]
    expect_failure("set events.auth.enabled and events.networkPolicy.clientsFrom, or", *command, f"--set={OPEN}")
    run(*command, f"--set=events.{OPEN}")


def check_peer_verification() -> None:
    say("the members skip the check of a peer's address, unless the values set that flag")
    for values, expected in {
        "replicas=3": [[]],
        f"tls.enabled=true,{WITNESS}": [["true"], ["true"]],
        "tls.enabled=true,config.peer-skip-client-san-verification=false": [["false"]],
        "tls.enabled=true,config.experimental-peer-skip-client-san-verification=false": [[]],
        f"tls.enabled=true,{WITNESS},extraEnv[0].name={SKIP_ADDRESS_CHECK},extraEnv[0].value=F": [["F"], ["true"]],
    }.items():
        servers = [each["spec"]["template"]["spec"]["containers"][0] for each in render(f"{OPEN},{values}", "StatefulSet")]
        found = [[each["value"] for each in server["env"] if each["name"] == SKIP_ADDRESS_CHECK] for server in servers]
        assert found == expected, f"{values}: {found}"


def upgrade_open_release(kubelet: Kubelet) -> None:
    say("an upgrade of the released chart with its defaults fails, and changes nothing")
    release, plane = Release(kubelet, "open-kontiki"), kubelet.plane
    plane.helm("install", release.name, released_chart(), IMAGE)
    release.start_load(None, None)
    release.settle(3)

    def policy() -> Json:
        return plane.find(f"networkpolicies/{release.name}", "networking.k8s.io")["spec"]

    before = policy()
    for flags in ([], ["--reuse-values"], ["--reset-then-reuse-values"], ["--reset-values", IMAGE]):
        expect_failure(OPEN, "helm", "upgrade", release.name, str(CHART), *flags)
    assert len(json.loads(plane.helm("history", release.name, "--output=json"))) == 1

    say("with allowOpenAccess, its anonymous clients keep their access")
    with release.keeping(2):
        release.upgrade(OPEN)
        release.settle(3)
    assert policy() == before
    release.uninstall()


def access(kubelet: Kubelet) -> None:
    reject_open_values()
    reject_open_alias()
    check_peer_verification()
    upgrade_open_release(kubelet)
