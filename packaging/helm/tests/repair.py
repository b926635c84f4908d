"""Tests that a release can be repaired: after bad values, and after the loss of a node."""

import re
import shlex
import subprocess
import time

from control_plane import Json, run, until
from kubelet import FATAL_MEMORY_LIMIT, MISSING_TAG, Kubelet, Pod
from release import (
    CHART,
    IMAGE,
    MANUAL,
    OPEN,
    ROLLOUT_TIMEOUT,
    WITNESS,
    Release,
    WitnessRelease,
    client_tls,
    expect_failure,
    holds,
    recover,
    say,
)

ORDINALS = range(3)
BAD_VALUE = "config.election-timeout=soon"
GOOD_VALUE = "config.election-timeout=1000"
BAD_LIMIT = f"resources.requests.memory={FATAL_MEMORY_LIMIT},resources.limits.memory={FATAL_MEMORY_LIMIT}"
SUSPICION = "has not joined the running cluster"
# Longer than the time that a new server has to join.
PULL_SECONDS = 30
WAIT = ("--wait", f"--timeout={ROLLOUT_TIMEOUT}s")


def server_status(release: Release, ordinal: int) -> Json:
    """The status of the server's container at the API server."""
    pod = release.plane.find(f"pods/{release.pod_name(ordinal)}") or {}
    return next(iter(pod.get("status", {}).get("containerStatuses", [])), {})


def is_stuck(release: Release, ordinal: int) -> bool:
    return "BackOff" in server_status(release, ordinal).get("state", {}).get("waiting", {}).get("reason", "")


def last_check(release: Release) -> Pod:
    checks = [pod for pod in release.kubelet.pods.copy().values() if pod.name.startswith(f"{release.name}-check-")]
    return max(checks, key=lambda pod: pod.number)


def bad_installs(kubelet: Kubelet) -> None:
    say("an installation with a value that the server rejects")
    release = Release(kubelet, "typo-kontiki")
    expect_failure("pre-install", "helm", "install", release.name, str(CHART), IMAGE, "--set", f"{OPEN},{BAD_VALUE}")
    assert "--election-timeout" in last_check(release).output()
    assert not release.plane.find(f"statefulsets/{release.name}", "apps")
    release.upgrade(GOOD_VALUE, *WAIT)
    release.start_load(None, None)
    release.settle(3)
    release.uninstall()

    for name, bad, good in (("value", BAD_VALUE, GOOD_VALUE), ("image", f"image.tag={MISSING_TAG}", "image.tag=next")):
        correct_installation(Release(kubelet, f"{name}-kontiki"), bad, good)

    say("a corrected upgrade after an installation whose servers reject each other")
    release = Release(kubelet, "peers-kontiki")
    release.install("tls.enabled=true,config.peer-cert-allowed-cn=other")
    until("the servers", lambda: all(server_status(release, ordinal).get("started") for ordinal in ORDINALS))
    release.upgrade(f"config.peer-cert-allowed-cn={release.name}-peer", *WAIT)
    release.start_load(client_tls(release.plane, f"{release.name}-client-tls"), None)
    release.settle(3)
    release.uninstall()


def correct_installation(release: Release, bad: str, good: str) -> None:
    say(f"a corrected upgrade after an installation with {bad} and without hooks")
    release.kubelet.failing = {release.pod_name(ordinal) for ordinal in ORDINALS}
    release.install(bad, "--no-hooks")
    until("all pods to be stuck", lambda: all(is_stuck(release, ordinal) for ordinal in ORDINALS))
    release.upgrade(good)
    release.start_load(None, None)
    release.settle(3, ROLLOUT_TIMEOUT)
    release.kubelet.failing = set()
    release.uninstall()


def reject_upgrades(release: Release) -> None:
    say("upgrades with values that the server rejects change nothing")
    before = release.plane.find(f"statefulsets/{release.name}", "apps")["spec"]
    for values, message in {
        "config.heartbeat-interval=900": "election-timeout",
        "archive.url=s3://bucket,archive.interval=12h": "archive-snapshot-interval",
        "config.auto-compaction-retention=daily": "auto-compaction-retention",
    }.items():
        release.expect_rejection("pre-upgrade", values)
        assert message in last_check(release).output(), last_check(release).output()
    assert release.plane.find(f"statefulsets/{release.name}", "apps")["spec"] == before


def contain_bad_limit(release: Release) -> None:
    say("a bad memory limit stops at one pod, even if another one crashes meanwhile")
    good = [release.pod(0), release.pod(1)]
    release.upgrade(BAD_LIMIT)
    until("the new pod to be stuck", lambda: is_stuck(release, 2))
    release.load.wait_for_writes()
    good[0].containers[0].is_out_of_memory = True
    until("the crash", lambda: is_stuck(release, 0))
    holds("the pods keep their revision", lambda: not any(pod.deleted.is_set() for pod in good))

    say("a terminating pod does not wait for a cluster that is down")
    until("the last pod to be unready", lambda: not release.client.endpoints())
    run("kubectl", "delete", *(f"pod/{pod.name}" for pod in good))
    assert "no quorum is reachable" not in good[1].output().splitlines(), "the hook has waited"

    say("a corrected upgrade after the bad limit has reached all pods")
    until("all pods to be stuck", lambda: all(is_stuck(release, ordinal) for ordinal in ORDINALS))
    release.upgrade("resources.limits.memory=2Gi")
    release.settle(3, ROLLOUT_TIMEOUT)


def contain_isolated_revision(release: Release) -> None:
    say("a revision that starts but cannot join stops at one pod, even if another one crashes later")
    good = [release.pod(0), release.pod(1)]
    release.kubelet.partitioned.add(release.pod_name(2))
    release.upgrade("image.tag=isolated")
    until("the suspicion", lambda: SUSPICION in good[0].output(), ROLLOUT_TIMEOUT)
    good[1].containers[0].is_out_of_memory = True
    until("the last pod to be unready", lambda: not release.client.endpoints())
    holds("the pods keep their revision", lambda: not any(pod.deleted.is_set() for pod in good))
    good[1].containers[0].is_out_of_memory = False
    release.kubelet.partitioned.clear()
    release.settle(3, ROLLOUT_TIMEOUT)


def raise_limit(release: Release) -> None:
    say("a higher memory limit reaches the only pod that is down first")
    release.pod(0).containers[0].is_out_of_memory = True
    until("the crash", lambda: is_stuck(release, 0))
    with release.keeping(2):
        release.upgrade("resources.limits.memory=3Gi")
        release.settle(3, ROLLOUT_TIMEOUT)


def bad_upgrades(kubelet: Kubelet) -> None:
    release = Release(kubelet, "broken-kontiki")
    release.install("replicas=3")
    release.start_load(None, None)
    release.settle(3)
    ids = release.ids()
    for step in (reject_upgrades, contain_bad_limit, contain_isolated_revision, raise_limit):
        step(release)
    assert release.ids() == ids
    release.uninstall()


def slow_pull(kubelet: Kubelet) -> None:
    say("an image pull does not count against the time that a new server has to join")
    release = Release(kubelet, "pull-kontiki")
    release.install("replicas=3")
    release.start_load(None, None)
    release.settle(3)
    old = release.pod(2)
    kubelet.pulling.add(old.name)
    release.upgrade("image.tag=large")
    until("a new pod", lambda: release.pod(2) is not old)
    kubelet.partitioned.add(old.name)
    time.sleep(PULL_SECONDS)
    kubelet.pulling.clear()
    until("the new server", lambda: server_status(release, 2).get("started"))
    holds("the revision is not suspect yet", lambda: SUSPICION not in release.pod(0).output())
    until("the suspicion", lambda: SUSPICION in release.pod(0).output())
    kubelet.partitioned.clear()
    release.settle(3, ROLLOUT_TIMEOUT)
    release.uninstall()


def roll_back_unready_pod(release: Release, ordinal: int, values: str) -> None:
    old = release.pod(ordinal)
    say(f"with MaxUnavailableStatefulSet, a rollback replaces {old.name}, which runs but is unready")
    others = [release.pod(other) for other in ORDINALS if other != ordinal]
    release.kubelet.pulling.add(old.name)
    release.upgrade(values)
    until("a new pod", lambda: release.pod(ordinal) is not old)
    unready = release.pod(ordinal)
    release.kubelet.partitioned.add(old.name)
    until("the partition", lambda: unready.containers and not unready.is_connected)
    release.kubelet.pulling.clear()
    until("the new server", lambda: server_status(release, ordinal).get("started"))
    release.plane.helm("rollback", release.name)
    until("the replacement of the unready pod", lambda: release.pod(ordinal) is not unready, 150)
    release.kubelet.partitioned.clear()
    release.settle(3, ROLLOUT_TIMEOUT)
    assert not any(pod.deleted.is_set() for pod in others)


def roll_back_with_gate(release: Release, values: str, upgrades: dict[int, str]) -> None:
    """`upgrades` maps an ordinal to the values whose rollout starts at that pod."""
    release.plane.start_controllers(max_unavailable=True)
    release.install(values)
    release.start_load(None, None)
    release.settle(3)
    with release.keeping(2):
        for ordinal, upgrade in upgrades.items():
            roll_back_unready_pod(release, ordinal, upgrade)
    release.uninstall()
    release.plane.start_controllers(max_unavailable=False)


def gated_rollback(kubelet: Kubelet) -> None:
    roll_back_with_gate(Release(kubelet, "gated-kontiki"), "replicas=3", {2: "image.tag=isolated"})


def gated_witness(kubelet: Kubelet) -> None:
    upgrades = {2: "witness.resources.limits.memory=3Gi", 1: "resources.limits.memory=3Gi"}
    roll_back_with_gate(WitnessRelease(kubelet, "gated-sites-kontiki"), WITNESS, upgrades)


def resolve_conflict(release: Release) -> None:
    say("the manual's remedy for the conflict after `kubectl scale`")
    release.plane.kubectl("scale", f"statefulset/{release.name}", "--replicas=5")
    release.settle(5)
    release.expect_rejection(".spec.replicas", "replicas=3")
    section = MANUAL.split("## Scale\n")[1].split("\n## ")[0]
    flags = re.findall(r"^helm upgrade kontiki \S+ (.*)", section, re.MULTILINE)[-1]
    release.plane.helm("upgrade", release.name, CHART, *flags.split())
    assert release.plane.find(f"statefulsets/{release.name}", "apps")["spec"]["replicas"] == 3
    release.settle(3)
    release.upgrade("replicas=5")
    release.settle(5)


def rescaled(kubelet: Kubelet) -> None:
    say("Helm can change `replicas` after the manual's recovery, which uses `kubectl scale`")
    release = Release(kubelet, "scaled-kontiki")
    release.install("replicas=3")
    release.start_load(None, None)
    release.settle(3)
    release.load.stop()
    server = release.pod(0).containers[0]
    # A linearizable read makes the survivor catch up.
    subprocess.run(server.exec_command(["kontiki", "get", "key"]), env=server.env, check=True, capture_output=True)

    def choose_survivor(spec: Json, _manual: str) -> None:
        spec["volumes"][0]["persistentVolumeClaim"]["claimName"] = f"data-{release.pod_name(0)}"

    recover(release, choose_survivor, survivors=(1, 2))
    for replicas in (5, 3):
        release.upgrade(f"replicas={replicas}")
        release.settle(replicas)
    if not run("helm", "version", "--short").startswith("v3."):
        resolve_conflict(release)
    release.uninstall()


def dead_node(kubelet: Kubelet) -> None:
    say("the manual's procedure for a volume that was lost with its node")
    release = Release(kubelet, "lost-kontiki")
    release.install("replicas=3")
    release.start_load(None, None)
    release.settle(3)
    ids, old = release.ids(), release.pod(2)
    node = old.spec["nodeName"]
    old.is_node_dead = True
    blocks = re.findall(r"```sh\n(.*?)```", MANUAL.split("## Replace a lost volume\n")[1].split("\n## ")[0], re.DOTALL)
    with release.keeping(2):
        for line in blocks[-1].replace("kontiki", release.name).replace("NODE", node).splitlines():
            subprocess.run(shlex.split(line), check=True, capture_output=True, timeout=ROLLOUT_TIMEOUT)
        until("a new pod", lambda: release.pod(2) is not old)
        release.settle(3)
    assert release.pod(2).spec["nodeName"] != node
    assert [name for name, _ in release.ids().items() - ids.items()] == [old.name]
    run("kubectl", "uncordon", node)
    release.uninstall()
