"""A Deployment that rolls to newly pushed images, pod churn, and a check that every pod runs after a power cut."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

from tests.lab import bundle
from tests.support.cluster import checks, database
from tests.support.cluster.operator import Operator
from tests.support.cluster.pod_leaks import is_dead
from tests.support.cluster.registry import Registry


def deployment(name: str, replicas: int, container: Mapping[str, Any], **pod: Any) -> dict[str, Any]:
    """Return a Deployment that spreads its pods over all hosts. `pod` has more fields of the pod's spec."""
    selector = {"matchLabels": {"app": name}}
    spread = {"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "ScheduleAnyway"}
    spec = {
        "terminationGracePeriodSeconds": 1,
        "tolerations": database.ANY_ROLE,
        "topologySpreadConstraints": [spread | {"labelSelector": selector}],
        "containers": [{"name": name, **container}],
        **pod,
    }
    template = {"metadata": {"labels": {"app": name}}, "spec": spec}
    wanted = {"replicas": replicas, "revisionHistoryLimit": 1, "selector": selector, "template": template}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": wanted}


def roll(operator: Operator, registry: Registry, release: int) -> str:
    """Start to roll `rolling` to a new image and to replace the pods of `churn`. Return the image's reference."""
    script = f"#!/bin/sh\necho release {release}\nexec httpd -f -p 8080 -h /www\n".encode()
    base = bundle.ensure(operator.version) / "images/busybox.tar"
    image = registry.push(base, "rolling", str(release), {"serve": script})
    rolling = {
        "image": image,
        "command": ["/serve"],
        "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1},
    }
    churn = {"image": bundle.TEST_IMAGE, "command": ["sleep", str(10**6 + release)]}
    database.apply(operator, deployment("rolling", 2, rolling), deployment("churn", 2, churn))
    return image


def missing(operator: Operator, powered_on: Mapping[str, float], ignored: str = "") -> list[str]:
    """Return `not_running` for the whole cluster, except for the namespace `ignored`. Raises LabError."""
    found = operator.get("pods,deployments,statefulsets,daemonsets", "--all-namespaces")
    return not_running([each for each in found["items"] if each["metadata"]["namespace"] != ignored], powered_on)


def not_running(objects: Sequence[Any], powered_on: Mapping[str, float]) -> list[str]:
    """Return a line for each live pod that does not run or, if all run, for each workload that lacks pods.

    `powered_on` has each node's last power-on in seconds since the epoch. A status from before that proves nothing.
    """
    pods = [each for each in objects if each["kind"] == "Pod" and not is_dead(each)]
    stuck = [
        f"pod {pod['metadata']['name']} on {node}: {problem}"
        for pod in pods
        if (problem := _problem(pod, powered_on.get(node := pod["spec"].get("nodeName", "no node"), 0)))
    ]
    short = [each for each in objects if each["kind"] != "Pod" and not _complete(each)]
    return stuck or [f"{each['kind']} {each['metadata']['name']}: {each['status']}" for each in short]


def _problem(pod: Any, powered_on: float) -> str:
    for container in pod["status"].get("containerStatuses", ()):
        if "running" not in container["state"]:
            return f"{container['state']}, before that {container.get('lastState')}"
        if datetime.fromisoformat(container["state"]["running"]["startedAt"]).timestamp() < int(powered_on):
            return "has not started since the power-on"
    return "" if checks.condition(pod, "Ready") else "not Ready"


def _complete(workload: Any) -> bool:
    status = workload["status"]
    if workload["kind"] == "DaemonSet":
        wanted, counts = status["desiredNumberScheduled"], ["numberReady"]
    else:
        wanted, counts = workload["spec"]["replicas"], ["replicas", "updatedReplicas", "readyReplicas"]
    seen = status.get("observedGeneration") == workload["metadata"]["generation"]
    return seen and all(status.get(count, 0) == wanted for count in counts)
