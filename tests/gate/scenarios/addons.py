"""The usual add-ons, by name and from their own sites. Only `make gate SOURCE=official` has this journey."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.lab import Lab
from tests.support.cluster import checks, online, services
from tests.support.cluster.operator import Operator

ADDONS = [{"name": "metrics-server"}, {"name": "local-path"}, {"name": "kube-network-policies"}]
NAME = "add-ons"


@contextmanager
def three_bare_hosts_with_internet_access(lab: Lab) -> Iterator[Operator]:
    """Let `kfctl init` download everything, including the container runtime."""
    operator = online.hosts(lab)
    online.create(operator, "--basic-addons")
    yield operator


def _object(api_version: str, kind: str, name: str, spec: dict[str, Any]) -> dict[str, Any]:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name, "labels": {"role": name}}, "spec": spec}


def _start(operator: Operator, name: str, *, node: str = "", claim: str = "") -> None:
    """Start an idle pod with the label role=NAME. It mounts the claim at /data."""
    container: dict[str, Any] = {"name": "main", "image": online.BUSYBOX, "command": ["sleep", "86400"]}
    spec: dict[str, Any] = {"containers": [container], "terminationGracePeriodSeconds": 1}
    if node:
        spec["nodeName"] = node
    if claim:
        container["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
        spec["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]
    services.apply(operator, _object("v1", "Pod", name, spec))
    operator.kubectl("wait", "--for=condition=Ready", f"pod/{name}", "--timeout=300s", timeout=330)


def _shell(operator: Operator, pod: str, script: str) -> str:
    return operator.kubectl("exec", pod, "--", "/bin/sh", "-c", script).strip()


def a_policy_denies_a_connection(operator: Operator) -> None:
    """Add the enforcer, and compare two clients on one node. A failed `kubectl exec` never counts as a denial."""
    operator.change({"addons": ADDONS}, timeout=900)
    near, far = (host.name for host in operator.workers)
    address = checks.echo_pods(operator)[far][1]
    clients = ("friend", "other")

    def answers() -> list[str]:
        return [_shell(operator, client, checks.get(address, 8080)) for client in clients]

    for client in clients:
        _start(operator, client, node=near)
    operator.retry("both clients connect without a policy", lambda: answers() == [far, far], 60)
    only_friends = {
        "podSelector": {"matchLabels": {"app": checks.ECHO}},
        "ingress": [{"from": [{"podSelector": {"matchLabels": {"role": "friend"}}}]}],
    }
    services.apply(operator, _object("networking.k8s.io/v1", "NetworkPolicy", NAME, only_friends))
    operator.retry("only the client that the policy allows connects", lambda: answers() == [far, ""], 120)
    assert [answers() for _ in range(3)] == [[far, ""]] * 3
    operator.kubectl("delete", "networkpolicy", NAME)
    operator.retry("both clients connect again", lambda: answers() == [far, far], 120)
    operator.kubectl("delete", "pod", *clients)


def a_claim_is_bound_and_outlives_its_pod(operator: Operator) -> None:
    """The claim names no class, so it also needs local-path to be the default."""
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "16Mi"}}}
    word = secrets.token_hex()
    services.apply(operator, _object("v1", "PersistentVolumeClaim", NAME, claim))
    _start(operator, "writer", claim=NAME)
    assert operator.get("persistentvolumeclaim", NAME)["status"]["phase"] == "Bound"
    _shell(operator, "writer", f"echo {word} >/data/word")
    operator.kubectl("delete", "pod", "writer")
    _start(operator, "reader", claim=NAME)
    assert _shell(operator, "reader", "cat /data/word") == word
    operator.kubectl("delete", "pod/reader", f"persistentvolumeclaim/{NAME}")
    operator.retry("the volume is deleted", lambda: not operator.get("persistentvolumes")["items"], 180)


def kubectl_top_shows_nodes_and_pods(operator: Operator) -> None:
    def measured(*arguments: str) -> set[str]:
        """A node without metrics is listed too, with <unknown>."""
        rows = (line.split() for line in operator.kubectl("top", *arguments, "--no-headers").splitlines())
        return {row[0] for row in rows if row[1][0].isdigit()}

    pods = {name for name, _ in checks.echo_pods(operator).values()}
    operator.retry("metrics of every node", lambda: measured("nodes") == {host.name for host in operator.hosts}, 300, 5)
    operator.retry("metrics of a pod on every node", lambda: measured("pods") >= pods, 300, 5)
