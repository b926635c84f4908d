"""The tests of the Helm chart. Start them with `run`, which provides the namespaces."""

import contextlib
import http.client
import json
import os
import re
import secrets
import subprocess
import sys

import addons
from access import access
from client import Client, Unavailable, encode
from control_plane import (
    NAMESPACE,
    ROOT,
    WORK,
    ControlPlane,
    Json,
    issue_ca,
    run,
    until,
)
from embedded import embedded
from identity import aliases, copied, neighbors, parent_chart
from kubelet import Kubelet, prepare_host
from options import extras, security, single
from release import (
    AUTH,
    CHART,
    IMAGE,
    MONITORING,
    OPEN,
    PASSWORD,
    REPOSITORY,
    RESTRICTED,
    WITNESS,
    Release,
    WitnessRelease,
    client_tls,
    create_claim,
    expect_failure,
    holds,
    recover,
    say,
)
from repair import (
    bad_installs,
    bad_upgrades,
    dead_node,
    gated_rollback,
    gated_witness,
    rescaled,
    slow_pull,
)

# Two of the server's default election timeouts, in seconds.
GAP_MAX = 2.0


def rendering(kubelet: Kubelet) -> None:
    say("lints, the schema, and validation by the API server")
    run("helm", "lint", "--strict", CHART, "--set", RESTRICTED)
    version = re.findall(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[0]
    assert f"appVersion: {version}\n" in (CHART / "Chart.yaml").read_text(), "appVersion is outdated"
    source = (ROOT / "packaging/helm/kontiki/values.yaml").read_text()
    assert '\n  repository: ""\n' in source, "the chart has a default image, or the release script cannot set one"
    expect_failure("set image.repository", "helm", "install", "new", str(CHART), f"--set={OPEN},image.repository=")
    for values, message in {
        "replicas=4": "replicas",
        "replicas=2": "replicas",
        "witness.enabled=true": "replicas",
        "witness.requireTwoCopies=true": "witness.enabled=true",
        "config.witness=true": "witness",
        "config.scope=other": "scope",
        f"{WITNESS},fullnameOverride={'a' * 45}": "fullnameOverride",
        "replica=3": "replica",
        f"image.repository={REPOSITORY}:1.0": "image.tag",
        "extraEnv[0].name=KONTIKI_DATA_DIR,extraEnv[0].value=/other": "KONTIKI_DATA_DIR",
        "auth.enabled=true": "existingSecret",
        "config.initial-cluster-state=new": "initial-cluster-state",
        "tls.peer.existingSecret=peers": "tls.enabled=true",
        "prometheusRule.enabled=true": "serviceMonitor.enabled=true",
    }.items():
        expect_failure(message, "helm", "template", str(CHART), IMAGE, "--set", f"{OPEN},{values}")

    run("helm", "package", CHART, "--destination", WORK / "package")
    (package,) = (WORK / "package").iterdir()
    every_option = ROOT / "packaging/helm/tests/every-option.yaml"
    manifests = run("helm", "template", "a-long-name-" * 4 + "1", package, IMAGE, "--values", every_option)
    apply = ["kubectl", "apply", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "--output=json"]
    objects = {each["kind"]: each for each in json.loads(run(*apply, "--filename=-", stdin=manifests))["items"]}
    env = objects["StatefulSet"]["spec"]["template"]["spec"]["containers"][0]["env"]
    assert {"name": "KONTIKI_QUOTA_BACKEND_BYTES", "value": "8589934592"} in env

    source = (ROOT / "packaging/prometheus/alerts.yml").read_text()
    rules = [rule for group in objects["PrometheusRule"]["spec"]["groups"] for rule in group["rules"]]
    assert [rule["alert"] for rule in rules] == re.findall(r"- alert: (\w+)", source)
    job = objects["ServiceMonitor"]["spec"]["endpoints"][0]["relabelings"][0]["replacement"]
    for rule in rules:
        assert set(re.findall(r'job="(.*?)"', rule["expr"])) == {job}, rule

    # `--reuse-values` carries this key over from the released chart.
    run("helm", "template", CHART, IMAGE, "--set", f"{OPEN},labelHook.enabled=true")
    run("helm", "template", CHART, IMAGE, "--set", f"{OPEN},witness=null,tls.enabled=true")
    values = f"{WITNESS},witness.nodeSelector.site=third,fullnameOverride={'a' * 44}"
    manifests = run("helm", "template", package, IMAGE, "--values", every_option, "--set", values)
    items = json.loads(run(*apply, "--filename=-", stdin=manifests))["items"]
    pods = [each["spec"]["template"]["spec"] for each in items if each["kind"] == "StatefulSet"]
    assert [pod["nodeSelector"] for pod in pods] == [{"pool": "storage"}, {"site": "third"}]
    assert ["company-ca" in json.dumps(pod) for pod in pods] == [True, False]


def hooks(kubelet: Kubelet) -> None:
    say("the hooks' pods have podLabels and nodeAffinity, but no sidecar and no label of a selector")
    selector = {"app.kubernetes.io/name": "kontiki", "app.kubernetes.io/instance": "app", "kontiki/cluster": "events"}
    terms = [{"matchExpressions": [{"key": "disk", "operator": "Exists"}]}]
    affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}
    labels = selector | {"team": "platform", "sidecar.istio.io/inject": "true"}
    values = affinity | {"allowOpenAccess": True, "podLabels": labels, "image": {"repository": REPOSITORY}}
    parent = parent_chart("hooks-parent", CHART)
    manifests = run("helm", "template", "app", parent, "--values=-", stdin=json.dumps({"kontiki": values, "events": values}))
    applied = kubelet.plane.kubectl("apply", "--dry-run=server", "--output=json", "--filename=-", stdin=manifests)
    items = json.loads(applied)["items"]
    pods = [item["spec"]["template"] for item in items if item["kind"] == "Job"]
    assert len(pods) == 2
    for pod in pods:
        metadata = pod["metadata"]
        assert metadata["labels"].get("team") == "platform", metadata
        assert selector.keys().isdisjoint(metadata["labels"]), metadata
        assert metadata["labels"]["sidecar.istio.io/inject"] == "false"
        assert metadata["annotations"]["linkerd.io/inject"] == "disabled"
        assert pod["spec"]["affinity"] == affinity
    members = [item["spec"]["template"] for item in items if item["kind"] == "StatefulSet"]
    assert {pod["metadata"]["labels"]["sidecar.istio.io/inject"] for pod in members} == {"true"}


def install(release: Release) -> None:
    say("installation with cert-manager, authentication and monitoring")
    release.install(f"tls.enabled=true,{AUTH},{MONITORING}")
    tls = client_tls(release.plane, f"{release.name}-client-tls")
    anonymous = Client(release.plane, release.name, tls, None)

    def is_rejected() -> bool:
        try:
            anonymous.call("kv/range", {"key": encode("key")})
        except Unavailable as error:
            return "user name is empty" in str(error)
        raise AssertionError("the Service served a client before authentication was enabled")

    until("the Service", is_rejected)
    release.start_load(tls, PASSWORD)
    release.settle(3)

    release.exec("status", "--cluster")
    server = release.pod(0).containers[0]
    monitor = release.plane.find(f"servicemonitors/{release.name}", "monitoring.coreos.com")["spec"]
    selector = ",".join(f"{key}={value}" for key, value in monitor["selector"]["matchLabels"].items())
    (service,) = release.plane.all(f"services?labelSelector={selector}")
    (port,) = (each for each in service["spec"]["ports"] if each["name"] == monitor["endpoints"][0]["port"])
    connection = http.client.HTTPConnection(release.pod(0).ip, server.port(port["targetPort"]), 30)
    connection.request("GET", "/metrics")
    assert b"etcd_server_has_leader" in connection.getresponse().read()


def evict(release: Release) -> None:
    say("the disruption budget allows one eviction at a time")
    old, ids = release.pod(0), release.ids()
    until("an eviction", lambda: release.evicts(0))
    assert not release.evicts(1)
    until("a new pod", lambda: release.pod(0) is not old)
    release.settle(3)
    assert release.ids() == ids


def scale(release: Release) -> None:
    first = [release.pod(ordinal) for ordinal in range(3)]
    with release.keeping(3):
        say("scaling from 3 to 5")
        release.upgrade("replicas=5")
        release.settle(5)
        assert len({release.pod(ordinal).spec["nodeName"] for ordinal in range(5)}) == 5
        say("scaling from 5 to 3")
        release.upgrade("replicas=3")
        until("a server to stop", lambda: release.serving() < 5)
        stopped = {pod.name for pod in map(release.pod, (3, 4)) if not pod.is_serving()}
        assert stopped.isdisjoint(release.ids()), "a server stopped before its removal"
        release.settle(3)
        say("rollback to 5, over the volumes of the removed members")
        run("helm", "rollback", release.name)
        release.settle(5)
    assert all(pod is release.pod(ordinal) and not pod.containers[0].restarts for ordinal, pod in enumerate(first))

    say("scaling from 5 to 3 while a remaining and a leaving member are down")
    release.kubelet.down |= {release.pod(0).name, release.pod(4).name}
    until("the members to stop", lambda: release.serving() == 3)
    release.upgrade("replicas=3")
    until("the removals", lambda: release.has_voters(3))
    release.load.wait_for_writes()
    release.kubelet.down.clear()
    release.settle(3)


def lose_one_volume(release: Release) -> None:
    say("a lost volume, whose new pod is partitioned at first")
    before = release.ids()
    name = release.pod(0).name
    with release.keeping(2):
        release.kubelet.partitioned.add(name)
        release.lose_volumes(0)
        release.expect_waiting(0)
        release.kubelet.partitioned.clear()
        release.settle(3)
    assert [member for member, _ in release.ids().items() - before.items()] == [name]


def upgrade(release: Release) -> None:
    ids = release.ids()
    with release.keeping(2):
        say("a rolling upgrade")
        old = [release.pod(ordinal) for ordinal in range(3)]
        release.upgrade("image.tag=next,config.auto-compaction-retention=2h")
        release.settle(3)
        assert all(pod is not release.pod(ordinal) for ordinal, pod in enumerate(old))

        say("a rollback waits while another member is down")
        release.kubelet.down.add(release.pod(0).name)
        last = release.pod(2)
        run("helm", "rollback", release.name)
        until("the hook to wait", lambda: "the quorum depends on this member" in last.output())
        holds("the terminating pod keeps serving", last.is_serving)
        release.load.wait_for_writes()
        release.kubelet.down.clear()
        release.settle(3)
    assert release.ids() == ids
    release.expect_rejection("Forbidden", "tls.enabled=false")


def reinstall(release: Release) -> None:
    say("reinstallation over retained volumes, one of which is lost")
    release.uninstall()
    run("kubectl", "delete", f"pvc/data-{release.name}-0")
    release.install(f"tls.enabled=true,{AUTH}")
    release.load.start()
    release.settle(3)


def lose_quorum(release: Release) -> None:
    say("the loss of two of three volumes, and a rebuild")
    # A rebuild keeps only the survivor's data. A linearizable read makes it catch up first.
    release.load.stop()
    release.exec("get", "key")
    release.lose_volumes(1, 2)
    release.expect_waiting(1, 2)
    recover(release)


def restore_command(manual: str) -> str:
    (command,) = re.findall(r"```text\n(snapshot restore .*?)```", manual, re.DOTALL)
    return str(command).replace("NAMESPACE", NAMESPACE).replace("TOKEN", secrets.token_hex(8))


def lose_everything(release: Release) -> None:
    say("the loss of all volumes, and a restore")
    release.load.stop()
    release.exec("snapshot", "save", "/var/lib/kontiki/kontiki.db")
    run("mv", release.pod(0).volumes["data"] / "kontiki.db", create_claim(release.plane, "backup", "ReadWriteOnce"))
    release.lose_volumes(0, 1, 2)
    release.expect_waiting(0, 1, 2)

    def restore(spec: Json, manual: str) -> None:
        spec["containers"][0]["args"] = restore_command(manual).split()
        spec["containers"][0]["volumeMounts"].append({"name": "backup", "mountPath": "/backup"})
        spec["volumes"].append({"name": "backup", "persistentVolumeClaim": {"claimName": "backup"}})

    recover(release, restore)


def restore_from_archive(release: Release) -> None:
    say("enabling continuous backup and the audit log")
    create_claim(release.plane, "archive", "ReadWriteMany")
    addons.create_secret(release.plane, "archive-key", {"key": run("openssl", "rand", "-hex", "32")})
    release.upgrade("archive.existingClaim=archive,archive.keySecret=archive-key,audit.enabled=true")
    release.settle(3)
    release.load.stop()
    release.exec("put", "audited", "value")
    until("an audit record", lambda: '"op":"put","key":"audited"' in release.pod(0).output())

    server = release.pod(0).containers[0]
    revision = release.client.read("kv/range", {"key": encode("audited")})["header"]["revision"]
    verify = server.exec_command(["kontiki", "archive", "verify"])

    def is_archived() -> bool:
        done = subprocess.run(verify, env=server.env, capture_output=True, text=True, check=False)
        return done.returncode == 0 and f"to revision {revision} " in done.stdout

    until("the last write in the archive", is_archived)

    say("the loss of all volumes, and a restore from the archive")
    member = release.pod(0).spec
    release.lose_volumes(0, 1, 2)
    release.expect_waiting(0, 1, 2)

    def restore(spec: Json, manual: str) -> None:
        def of_archive(items: list[Json]) -> list[Json]:
            return [each for each in items if "archive" in each["name"].lower()]

        container = spec["containers"][0]
        command = restore_command(manual).replace("snapshot restore /backup/kontiki.db", "archive restore")
        container["args"] = command.split()
        container["env"] = of_archive(member["containers"][0]["env"])
        container["volumeMounts"] += of_archive(member["containers"][0]["volumeMounts"])
        spec["volumes"] += of_archive(member["volumes"])

    recover(release, restore)


def lifecycle(kubelet: Kubelet) -> None:
    release = Release(kubelet, "kontiki")
    disasters = (lose_quorum, lose_everything, restore_from_archive)
    for step in (install, evict, scale, lose_one_volume, upgrade, reinstall, *disasters):
        step(release)
    release.uninstall()


def templated(kubelet: Kubelet) -> None:
    """Deploys as Argo CD does, without Helm's release state."""
    say("five members from `helm template`, with existing Secrets and client certificates")
    release, plane = Release(kubelet, "argo-kontiki"), kubelet.plane
    client_ca = issue_ca("clients")
    spec: Json = {"commonName": "member", "usages": list(addons.USAGES)}
    spec["dnsNames"] = [f"*.{release.name}-peers.{NAMESPACE}.svc", f"{release.name}.{NAMESPACE}.svc"]
    addons.create_secret(plane, "clients", addons.leaf(spec, client_ca))
    addons.create_secret(plane, "peers", addons.leaf(spec, issue_ca("peers")))
    values = f"replicas=5,tls.enabled=true,tls.peer.existingSecret=peers,tls.client.existingSecret=clients,{RESTRICTED}"
    manifests = run("helm", "template", "argo", CHART, IMAGE, "--set", f"{values},tls.client.requireCertificate=true")
    assert "cert-manager" not in manifests
    run("kubectl", "apply", "--filename=-", stdin=manifests)

    tls = client_tls(plane, "clients")
    own = addons.leaf(spec | {"commonName": "application"}, client_ca)
    (WORK / "application.pem").write_text(own["tls.crt"] + own["tls.key"])
    tls.load_cert_chain(WORK / "application.pem")
    release.start_load(tls, PASSWORD)
    release.settle(5)
    with contextlib.suppress(Unavailable):
        Client(plane, release.name, client_tls(plane, "clients"), PASSWORD).connect()
        raise AssertionError("a client without a certificate logged in")

    say("another sync, and the loss of two of five volumes")
    record = plane.find(f"configmaps/{release.name}-bootstrap")["data"]
    run("kubectl", "apply", "--filename=-", stdin=manifests)
    assert plane.find(f"configmaps/{release.name}-bootstrap")["data"] == record
    with release.keeping(3):
        release.lose_volumes(0, 3)
        release.settle(5)
    release.load.stop()
    run("kubectl", "delete", "--filename=-", stdin=manifests)
    release.wait_until_stopped()


def defaults(kubelet: Kubelet) -> None:
    say("installation with open access and otherwise default values")
    release = Release(kubelet, "plain-kontiki")
    run("helm", "install", "plain", CHART, IMAGE, "--set", OPEN, "--wait", "--timeout=10m")
    release.start_load(None, None)
    release.settle(3)

    say("restricting access, in an upgrade that names no image")
    with release.keeping(2):
        run("helm", "upgrade", "plain", CHART, "--set", f"{RESTRICTED},image.repository=")
        until("the rollout", lambda: release.is_rolled_out(3), 600)
    assert {each["image"].rpartition(":")[0] for each in release.pod(0).spec["containers"]} == {REPOSITORY}
    release.log_in_from_now_on()
    release.settle(3)
    expect_failure("Forbidden", "helm", "upgrade", "plain", str(CHART), "--reuse-values", "--set=tls.enabled=true")
    release.load.stop()
    run("helm", "uninstall", "plain")
    release.wait_until_stopped()


def keep_the_only_copy(release: Release) -> float:
    say("a terminating data pod waits while it holds the only copy")
    release.kubelet.down.add(release.pod_name(1))
    until("the member to stop", lambda: release.serving() == 2)
    release.load.wait_for_writes()
    survivor = release.pod(0)
    run("kubectl", "delete", "--wait=false", f"pod/{survivor.name}")
    until("the hook to wait", lambda: "only one data pod has the latest writes" in survivor.output())
    holds("the terminating pod keeps serving", survivor.is_serving)
    assert release.client.endpoints("serving"), "the Service has dropped the only pod that can serve"
    release.kubelet.down.clear()
    until("the terminating pod to stop", lambda: not survivor.is_serving())
    assert release.client.endpoints(), "the pod has stopped before the Service had another one"
    until("a new pod", lambda: release.pod(0) is not survivor)
    return release.settle(3)


def require_two_copies(release: Release) -> None:
    say("requireTwoCopies, which rejects writes while a data pod is down")
    release.upgrade("witness.requireTwoCopies=true")
    release.settle(3)
    release.kubelet.down.add(release.pod_name(0))
    until("the member to stop", lambda: release.serving() == 2)
    release.client.read("kv/range", {"key": encode("key")})
    with contextlib.suppress(Unavailable):
        release.client.call("kv/put", {"key": encode("key")})
        raise AssertionError("a write with a single copy was acknowledged")
    release.kubelet.down.clear()
    release.settle(3)


def replace_volume(release: Release, ordinal: int) -> float:
    name, before = release.pod_name(ordinal), release.ids()
    say(f"the loss of the volume of {name}")
    release.lose_volumes(ordinal)
    gap = release.settle(3)
    assert [member for member, _ in release.ids().items() - before.items()] == [name]
    return gap


def witness(kubelet: Kubelet) -> None:
    say("two data pods and a witness")
    release = WitnessRelease(kubelet, "sites-kontiki")
    release.install(f"{WITNESS},tls.enabled=true,{AUTH}")
    release.start_load(client_tls(release.plane, f"{release.name}-client-tls"), PASSWORD)
    gaps = [release.settle(3)]
    release.exec("status", "--cluster")
    routed = {each["targetRef"]["name"] for service, each in release.plane.endpoints() if service == release.name}
    assert routed == {release.pod_name(0), release.pod_name(1)}, routed

    with release.keeping(2):
        gaps.append(keep_the_only_copy(release))
        say("an upgrade of both StatefulSets")
        release.upgrade("image.tag=next")
        gaps.append(release.settle(3))
        gaps += [replace_volume(release, ordinal) for ordinal in (0, 2)]
        say(f"the longest write gap was {max(gaps):.1f} s; the limit is {GAP_MAX:.1f} s")
        assert max(gaps) <= GAP_MAX or os.environ.get("ENFORCE_TIME_LIMITS") != "1", f"write gaps: {gaps}"
        require_two_copies(release)
        replace_volume(release, 0)
    release.expect_rejection("is invalid", "replicas=3,witness.enabled=false,witness.requireTwoCopies=false")
    run("helm", "rollback", release.name)
    release.settle(3)
    release.uninstall()


def main() -> None:
    every = [rendering, hooks, access, lifecycle, templated, defaults, witness, neighbors, copied, aliases]
    every += [bad_installs, bad_upgrades, slow_pull, gated_rollback, gated_witness, rescaled]
    every += [dead_node, security, single, extras, embedded]
    tests = {test.__name__: test for test in every}
    chosen = [tests[name] for name in sys.argv[1:] or tests]
    try:
        plane = ControlPlane()
        addons.start(plane)
        addons.create_secret(plane, "root", {"password": f"{PASSWORD}\n"})
        prepare_host()
        kubelet = Kubelet(plane)
        for test in chosen:
            test(kubelet)
    except BaseException:
        for log in sorted(WORK.glob("*.log"), key=lambda log: log.stat().st_mtime)[-12:]:
            print(f"--- {log.name}", *log.read_text().splitlines()[-5:], sep="\n", file=sys.stderr)
        raise
    say("passed")


if __name__ == "__main__":
    main()
