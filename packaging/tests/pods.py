"""Extracts the environment, arguments and probes of each pod from the Kubernetes manifests.

usage: pods.py MANIFESTS DIR PORT    pod 0 listens on 127.0.0.1, pod 1 on 127.0.0.2, and so on
"""

import re
import sys
from pathlib import Path

import yaml

manifests, out, first_port = sys.argv[1], Path(sys.argv[2]), int(sys.argv[3])
objects = [each for each in yaml.safe_load_all(Path(manifests).read_text()) if each]


def the(kind, name):
    found = [o for o in objects if o["kind"] == kind and o["metadata"]["name"] == name]
    assert len(found) == 1, f"expected exactly one {kind} named {name}"
    return found[0]


def selects(selector, labels):
    return selector.items() <= labels.items()


pods = the("StatefulSet", "kontiki")["spec"]
labels = pods["template"]["metadata"]["labels"]
container = pods["template"]["spec"]["containers"][0]
ports = {port["name"]: port["containerPort"] for port in container["ports"]}
names = [f"kontiki-{number}" for number in range(pods["replicas"])]

# Check that all cross-references resolve.
assert selects(pods["selector"]["matchLabels"], labels)
assert the("Service", pods["serviceName"])["spec"]["clusterIP"] == "None"
for service in (o["spec"] for o in objects if o["kind"] == "Service"):
    assert selects(service["selector"], labels)
    assert all(port["targetPort"] in ports for port in service["ports"])
budget = the("PodDisruptionBudget", "kontiki")["spec"]
assert selects(budget["selector"]["matchLabels"], labels) and budget["maxUnavailable"] == 1
mounted = [volume["name"] for volume in container["volumeMounts"]]
assert mounted == [claim["metadata"]["name"] for claim in pods["volumeClaimTemplates"]]
assert container["image"].startswith("registry.invalid/"), "someone else could publish the default image"
assert all(rule.get("from") for rule in the("NetworkPolicy", "kontiki")["spec"]["ingress"]), "a port is open to every pod"


def here(text):
    """Replaces container ports with the test's ports."""
    moved = {str(port): str(first_port + number) for number, port in enumerate(ports.values())}
    return re.sub(r":(\d+)\b", lambda found: ":" + moved[found[1]], text)


for number, name in enumerate(names):
    fields = {"metadata.name": name, "metadata.namespace": "default"}
    variables = {}
    for entry in container["env"]:
        if "valueFrom" in entry:
            value = fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
        else:
            value = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], entry["value"])
        variables[entry["name"]] = value
    lines = [here(f"{key}={value}").replace("0.0.0.0", f"127.0.0.{number + 1}") for key, value in variables.items()]
    (out / f"{name}.env").write_text("\n".join(lines) + "\n")
    probes = [container[f"{kind}Probe"]["httpGet"] for kind in ("startup", "liveness", "readiness")]
    (out / f"{name}.probes").write_text(
        "".join(here(f"http://127.0.0.{number + 1}:{ports[probe['port']]}{probe['path']}\n") for probe in probes)
    )
    (out / f"{name}.args").write_text("\n".join(container["args"]) + "\n")
    service = pods["serviceName"]
    print(f"127.0.0.{number + 1} {name} {name}.{service} {name}.{service}.default.svc")
