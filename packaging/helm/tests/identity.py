"""Tests with several clusters, which must not mistake each other's pods or volumes for their own."""

import json
import os
import re
import shutil
import signal
import threading
from pathlib import Path

from addons import RESOLVER
from client import Client
from control_plane import WORK, Json, in_background, run, until
from kubelet import Kubelet
from release import (
    AUTH,
    CHART,
    CLIENTS_FROM,
    IMAGE,
    OPEN,
    PASSWORD,
    REPOSITORY,
    Release,
    WitnessRelease,
    create_claim,
    holds,
    recover,
    released_chart,
    say,
)

ORDINALS = range(3)


def install(kubelet: Kubelet, name: str, values: str = "replicas=3", password: str | None = None) -> Release:
    release = Release(kubelet, name)
    release.install(values)
    release.start_load(None, password)
    return release


def neighbors(kubelet: Kubelet) -> None:
    say("two releases with the same password, one of which has the other's cached addresses")
    orders = install(kubelet, "orders-kontiki", AUTH, PASSWORD)
    orders.settle(3)
    ids = orders.ids()
    orders.load.stop()
    RESOLVER.is_caching = True
    kubelet.plane.kubectl("scale", f"statefulset/{orders.name}", "--replicas=0")
    orders.wait_until_stopped()
    kubelet.plane.kubectl("delete", f"pvc/data-{orders.pod_name(2)}")
    kubelet.reusable = [orders.pod(ordinal).ip for ordinal in ORDINALS]
    billing = install(kubelet, "billing-kontiki", f"{AUTH},audit.enabled=true", PASSWORD)
    billing.settle(3)
    billing_ids = billing.ids()

    say("two pods with data and an empty one start while all their names are stale")
    stopped = [orders.pod(ordinal) for ordinal in ORDINALS]
    kubelet.plane.kubectl("scale", f"statefulset/{orders.name}", "--replicas=3")
    until("new pods", lambda: all(orders.pod(ordinal) is not stopped[ordinal] for ordinal in ORDINALS))
    pods = [orders.pod(ordinal) for ordinal in ORDINALS]

    def are_separate() -> bool:
        assert billing.ids() == billing_ids and billing.has_voters(3), "the other cluster's members have changed"
        assert not any("moved its data" in pod.output() for pod in pods), "a pod has given up its data"
        return True

    until("the pods with data to start", lambda: are_separate() and orders.serving() == 2)
    until("the empty pod to wait", lambda: are_separate() and "DNS record may be stale" in pods[2].output())
    holds("the clusters stay separate", are_separate)
    assert not any(each.is_ready for pod in pods for each in pod.containers[1:]), "a reconciler trusts another release"
    audit = "".join(billing.pod(ordinal).output() for ordinal in ORDINALS)
    logins = set(re.findall(r'"event":"Authenticate".*"client":"\D*([\d.]+)', audit))
    assert billing.pod(0).ip in logins, "the audit log lacks the pods' logins"
    assert logins.isdisjoint(pod.ip for pod in pods), "a pod has logged in to another release"

    say("the records expire")
    RESOLVER.is_caching = False
    orders.load.start()
    orders.settle(3)
    assert [name for name, _ in orders.ids().items() - ids.items()] == [orders.pod_name(2)]
    billing.settle(3)
    assert are_separate()
    for release in (orders, billing):
        release.uninstall()


def copy_volumes(source: Release, namespace: str) -> Kubelet:
    """Copies crash-consistent snapshots of the volumes into claims of a new namespace."""
    plane = source.plane.add_namespace(namespace)
    for pod in map(source.pod, ORDINALS):
        volume = create_claim(plane, f"data-{pod.name}", "ReadWriteOnce")
        pod.containers[0].send(signal.SIGSTOP)
        run("cp", "--archive", "--sparse=always", pod.volumes["data"] / "data", volume)
        pod.containers[0].send(signal.SIGCONT)
    return Kubelet(plane)


def peer_namespaces(release: Release) -> set[str]:
    return {url.split(".")[2] for member in release.client.members() for url in member["peerURLs"]}


def restore_drill(production: Release) -> None:
    say("a copy of the volumes in another namespace, while an original pod restarts")
    production.load.stop()
    production.exec("get", "key")
    kubelet = copy_volumes(production, "staging")
    copied_writes = production.load.acknowledged.copy()
    production.load.start()
    kubelet.failing = {production.pod_name(ordinal) for ordinal in ORDINALS}
    staging = install(kubelet, production.name)
    staging.load.stop()
    until("the copies", lambda: kubelet.pods.keys() >= kubelet.failing)
    production.kubelet.down.add(production.pod_name(2))

    def is_rejected(ordinal: int) -> bool:
        assert staging.serving() == 0, "a server runs on a copied volume"
        return "the volume belongs to a member in kontiki-peers.production.svc" in staging.pod(ordinal).output()

    until("the copies to exit", lambda: all(map(is_rejected, ORDINALS)))
    holds("the original keeps its peer URLs", lambda: peer_namespaces(production) == {"production"})
    production.kubelet.down.clear()
    production.settle(3)

    say("a rebuild makes the copy a separate cluster")
    staging.load.acknowledged = copied_writes
    staging.load.numbers = production.load.numbers
    recover(staging, survivors=(1, 2))
    assert staging.load.clusters.isdisjoint(production.load.clusters)
    assert peer_namespaces(staging) == {"staging"}
    staging.uninstall()
    production.settle(3)


def move(production: Release) -> None:
    say("a move to another namespace")
    ids = production.ids()
    production.uninstall()
    moved = Release(copy_volumes(production, "moved"), production.name)
    moved.install("config.previous-scope=kontiki-peers.production.svc")
    moved.client = Client(moved.plane, moved.name, None, None)
    moved.load = production.load
    moved.load.client = moved.client.copy()
    moved.load.start()
    moved.settle(3)
    until("the new peer URLs", lambda: peer_namespaces(moved) == {"moved"})
    moved.plane.helm("upgrade", moved.name, CHART, "--reset-values", IMAGE, "--set", OPEN)
    moved.settle(3)
    assert moved.ids() == ids
    moved.uninstall()


def copied(kubelet: Kubelet) -> None:
    production = install(Kubelet(kubelet.plane.add_namespace("production")), "kontiki")
    production.settle(3)
    restore_drill(production)
    move(production)


def parent_chart(name: str, chart: Path) -> Path:
    """Includes `chart` twice: under its own name, and under an alias with a witness."""
    parent = WORK / name
    shutil.copytree(chart, parent / "charts/kontiki")
    dependency = {"name": "kontiki", "version": "*"}
    dependencies = [dependency, dependency | {"alias": "events"}]
    description = {"apiVersion": "v2", "name": "app", "version": "1.0.0", "dependencies": dependencies}
    (parent / "Chart.yaml").write_text(json.dumps(description))
    shared = {"image": {"repository": REPOSITORY}}
    values = {
        "kontiki": shared | {"auth": {"enabled": True, "existingSecret": "root"}},
        "events": shared | {"fullnameOverride": "events", "replicas": 2, "witness": {"enabled": True}},
    }
    (parent / "values.yaml").write_text(json.dumps(values))
    return parent


def routed_pods(release: Release, suffix: str) -> set[str]:
    return {each["targetRef"]["name"] for service, each in release.plane.endpoints() if service == release.name + suffix}


def assert_own_selectors(release: Release) -> None:
    def selected(kind: str, selector: Json) -> set[str]:
        labels = ",".join(f"{key}={value}" for key, value in selector["matchLabels"].items())
        return {each["metadata"]["name"] for each in release.plane.all(f"{kind}?labelSelector={labels}")}

    pods = {release.pod_name(ordinal) for ordinal in ORDINALS}
    assert routed_pods(release, "-peers") == pods, f"the peer Service routes to {routed_pods(release, '-peers')}"
    assert routed_pods(release, "") <= pods, f"the client Service routes to {routed_pods(release, '')}"
    budget = release.plane.find(f"poddisruptionbudgets/{release.name}", "policy")["spec"]
    policy = release.plane.find(f"networkpolicies/{release.name}", "networking.k8s.io")["spec"]
    for selector in (budget["selector"], policy["podSelector"], policy["ingress"][0]["from"][0]["podSelector"]):
        assert selected("pods", selector) == pods, selector


def aliases(kubelet: Kubelet) -> None:
    say("two clusters in one parent chart, installed with the released chart")
    plane = kubelet.plane
    # That chart's hook before a rollback runs a command that only the released binary has.
    hook = f"labelHook.enabled={json.dumps(bool(os.environ.get('KONTIKI_RELEASED')))}"
    plane.helm("install", "app", parent_chart("released-parent", released_chart()), f"--set=kontiki.{hook},events.{hook}")
    first = Release(kubelet, "app-kontiki")
    releases = [first, WitnessRelease(kubelet, "events")]
    for release, password in zip(releases, (PASSWORD, None), strict=True):
        release.start_load(None, password)
    for release in releases:
        release.settle(3)

    def stop_rollout_at(ordinal: int) -> None:
        strategy = {"spec": {"updateStrategy": {"rollingUpdate": {"partition": ordinal}}}}
        plane.call("PATCH", plane.path_of(f"statefulsets/{first.name}", "apps"), strategy)

    def watch_services() -> None:
        while not is_upgraded.wait(0.2):
            assert all(each.client.endpoints() for each in releases), "a Service has lost all its pods"

    say("an upgrade, during which a new pod replaces its member through the released servers")
    is_upgraded = threading.Event()
    watcher = in_background(watch_services)
    old = first.pod(2)
    stop_rollout_at(2)
    access = f"--set=kontiki.{CLIENTS_FROM},events.{OPEN}"
    pinned = "--set=kontiki.config.feature-level-max=6,events.config.feature-level-max=6"
    plane.helm("upgrade", "app", parent_chart("parent", CHART), "--reuse-values", access, pinned, "--timeout=10m")
    until("the first new pod", lambda: first.pod(2) is not old and first.pod(2).is_serving())
    ids = first.ids()
    first.lose_volumes(2)
    until("the replacement", lambda: first.has_voters(3) and first.ids() != ids)
    stop_rollout_at(0)
    for release in releases:
        release.settle(3)
        assert_own_selectors(release)
    is_upgraded.set()
    watcher.join()

    say("a rollback to the released chart")
    plane.helm("rollback", "app")
    for release in releases:
        release.settle(3)
        release.load.stop()
    plane.helm("uninstall", "app")
    for release in releases:
        release.wait_until_stopped()
