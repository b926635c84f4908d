"""Tests the manifest of the ledger example, with the commands of its page."""

import contextlib
import http.client
import json
import random
import re
import shlex
import subprocess

from addons import RESOLVER
from client import Client, Load, Unavailable
from control_plane import ROOT, Json, run, until
from kubelet import LEDGER_IMAGE, Kubelet
from release import Release, holds, say

PAGE = (ROOT / "docs/library/kubernetes.md").read_text()
SEEDS = 3


def commands_of(heading: str) -> list[str]:
    section = PAGE.split(f"\n## {heading}\n")[1].split("\n## ")[0].replace("\\\n", "")
    return "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL)).splitlines()


def request(client: Client, method: str, path: str) -> str:
    """Sends a request to a random ready endpoint of the Service."""
    addresses = [each["addresses"][0] for each in client.endpoints()]
    if not addresses:
        raise Unavailable("no ready endpoint")
    try:
        with contextlib.closing(http.client.HTTPConnection(random.choice(addresses), 8000, 10)) as connection:
            connection.request(method, path)
            response = connection.getresponse()
            text = response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        raise Unavailable(str(error)) from error
    if response.status != 200:
        raise Unavailable(text)
    return text


class Accounts(Load):
    """Each write opens an account, whose balance is zero."""

    def write(self) -> None:
        while not self.stopped.wait(0.2):
            account = str(100 + next(self.numbers))
            with contextlib.suppress(Unavailable):
                request(self.client, "POST", f"/accounts/{account}")
                self.acknowledged[account] = "0"

    def check(self) -> None:
        self.wait_for_writes()
        expected = self.acknowledged.copy()

        def is_checked() -> bool:
            try:
                lines = request(self.client, "GET", "/accounts").splitlines()
            except Unavailable:
                return False
            lost = expected.items() - dict(line.split() for line in lines).items()
            assert not lost, f"{len(lost)} acknowledged writes were lost"
            return True

        until("the list of accounts", is_checked)


class Ledger(Release):
    def __init__(self, kubelet: Kubelet) -> None:
        super().__init__(kubelet, "ledger")
        self.accounts = Accounts(Client(self.plane, self.name, None, None))

    def follow(self, *commands: str) -> str:
        """Returns the output of the last command. The stand-in for the kubelet has no `exec` endpoint."""
        output = ""
        for command in commands:
            if found := re.fullmatch(r"kubectl exec (\S+) -- (.*)", command):
                container = self.kubelet.pods[found[1]].containers[0]
                words = container.exec_command(shlex.split(found[2]))
                output = subprocess.run(words, env=container.env, check=True, stdout=subprocess.PIPE, text=True).stdout
            else:
                output = run("env", f"--chdir={ROOT}", "bash", "-c", command)
        return output

    def status(self) -> Json:
        return json.loads(self.follow("kubectl exec ledger-0 -- kontiki admin status -w json"))["endpoints"][0]["status"]

    def member_ids(self) -> dict[str, int]:
        return {each["address"].split(".")[0]: each["id"] for each in self.status()["members"]}

    def expect(self, count: int) -> None:
        """Waits until `count` pods are ready and are the only members, and only the seeds vote."""
        expected = [(f"{self.pod_name(ordinal)}.ledger-peers:8000", ordinal < SEEDS) for ordinal in range(count)]

        def has_members() -> bool:
            return sorted((each["address"], each["is_voter"]) for each in self.status()["members"]) == expected

        until(f"{count} ready members", lambda: self.has_current_pods(self.name, count) and has_members(), 600)
        self.accounts.check()
        say(f"  {count} members, {len(self.accounts.acknowledged)} acknowledged writes intact")


def deploy(ledger: Ledger) -> None:
    say("the ledger's pods are live, but not ready, while a seed is missing")
    create_secret, apply, *checks = commands_of("Deploy")
    ledger.kubelet.pulling.add(ledger.pod_name(2))
    ledger.follow(create_secret, f"{apply} --validate=strict --warnings-as-errors")

    def waits() -> bool:
        pod = ledger.kubelet.pods.get(ledger.pod_name(0))
        return pod is not None and "cannot reach the seed" in pod.output()

    until("a pod to wait for its seeds", waits)
    first = ledger.pod(0).containers[0]
    holds("the pod is live", lambda: first.passes(first.spec["livenessProbe"]))
    assert not first.passes(first.spec["readinessProbe"])
    ledger.kubelet.pulling.clear()
    ledger.accounts.start()
    ledger.expect(3)
    assert "Failures tolerated: 1" in ledger.follow(*checks)


def scale(ledger: Ledger) -> None:
    seeds = ledger.member_ids()
    say("scaling from 3 to 6")
    ledger.follow(*commands_of("Scale"))
    ledger.expect(6)

    say("the disruption budget allows one eviction at a time")
    old = ledger.pod(0)
    until("an eviction", lambda: ledger.evicts(0))
    assert not ledger.evicts(1)
    until("a new pod", lambda: ledger.pod(0) is not old)
    ledger.expect(6)

    say("a rollout")
    ledger.plane.kubectl("set", "image", "statefulset/ledger", "ledger=registry.invalid/ledger:2")
    ledger.expect(6)

    say("scaling from 6 to 3, to 4 over the volume of a member that has left, and to 3")
    for count in (3, 4, 3):
        ledger.plane.kubectl("scale", "statefulset/ledger", f"--replicas={count}")
        ledger.expect(count)
    assert ledger.member_ids() == seeds


def replace_volume(ledger: Ledger) -> None:
    say("a lost volume")
    before, old = ledger.member_ids(), ledger.pod(2)
    ledger.follow(*commands_of("Replace a lost volume"))
    until("a new pod", lambda: ledger.pod(2) is not old)
    ledger.expect(3)
    assert [name for name, _ in ledger.member_ids().items() - before.items()] == [old.name]


def rebuild(ledger: Ledger) -> None:
    say("the loss of two of three volumes, and a rebuild")
    # A rebuild keeps only the survivor's log. The readiness probe is a read, which makes that catch up.
    ledger.accounts.stop()
    survivor = ledger.pod(0).containers[0]
    until("a read", lambda: survivor.passes(survivor.spec["readinessProbe"]))
    ledger.lose_volumes(1, 2)

    def suggestions() -> list[str]:
        return re.findall(r"KONTIKI_REBUILD=(\w+:n\d+)", ledger.follow("kubectl exec ledger-0 -- kontiki admin status"))

    until("the name of the survivor", suggestions)
    (value,) = suggestions()
    commands = [each.replace("VALUE", value) for each in commands_of("Recover from a lost quorum")]
    ledger.follow(*commands[:2])
    ledger.plane.kubectl("delete", *(f"pvc/data-{ledger.pod_name(ordinal)}" for ordinal in range(1, 6)))
    ledger.accounts.start()
    ledger.follow(*commands[2:])
    ledger.expect(3)


def embedded(kubelet: Kubelet) -> None:
    assert LEDGER_IMAGE.exists(), "set LEDGER to the binary of the ledger example"
    RESOLVER.search = kubelet.plane.namespace
    kubelet.plane.add_node("sixth")
    ledger = Ledger(kubelet)
    for step in (deploy, scale, replace_volume, rebuild):
        step(ledger)
    ledger.accounts.stop()
    kubelet.plane.kubectl("delete", "statefulset/ledger", "node/sixth")
    ledger.wait_until_stopped()
    RESOLVER.search = None
