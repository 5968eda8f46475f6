"""The usual add-ons, by name and from their own sites. Only `make gate SOURCE=official` has this journey."""

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.lab import Lab
from tests.support.cluster import checks, online, services
from tests.support.cluster.operator import Operator

NAME = "add-ons"


@contextmanager
def three_bare_hosts_with_internet_access(lab: Lab) -> Iterator[Operator]:
    """Let `kfctl init` download everything, including the container runtime."""
    operator = online.hosts(lab)
    online.create(operator, "--basic-addons")
    yield operator


def _object(api_version: str, kind: str, name: str, spec: dict[str, Any]) -> dict[str, Any]:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name, "labels": {"role": name}}, "spec": spec}


def _start_pod(operator: Operator, name: str, *, node: str | None = None, claim: str | None = None) -> None:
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
    """Compare two clients on one node, with the default enforcer. A failed `kubectl exec` never counts as a denial."""
    client_node, server_node = (host.name for host in operator.workers)
    _, server_address = checks.echo_pods(operator)[server_node]
    clients = ("friend", "other")
    # An echo pod answers with the name of its node. A client that cannot connect prints nothing.
    both_connect = [server_node, server_node]
    only_friend_connects = [server_node, ""]

    def answers() -> list[str]:
        return [_shell(operator, client, checks.get(server_address, 8080)) for client in clients]

    for client in clients:
        _start_pod(operator, client, node=client_node)
    operator.retry("both clients connect without a policy", lambda: answers() == both_connect, 60)
    only_friends = {
        "podSelector": {"matchLabels": {"app": checks.ECHO}},
        "ingress": [{"from": [{"podSelector": {"matchLabels": {"role": "friend"}}}]}],
    }
    services.apply(operator, _object("networking.k8s.io/v1", "NetworkPolicy", NAME, only_friends))
    operator.retry("only the client that the policy allows connects", lambda: answers() == only_friend_connects, 120)
    for _ in range(3):
        assert answers() == only_friend_connects
    operator.kubectl("delete", "networkpolicy", NAME)
    operator.retry("both clients connect again", lambda: answers() == both_connect, 120)
    operator.kubectl("delete", "pod", *clients)


def a_claim_is_bound_and_outlives_its_pod(operator: Operator) -> None:
    """The claim names no class, so it also needs local-path to be the default."""
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "16Mi"}}}
    word = secrets.token_hex()
    services.apply(operator, _object("v1", "PersistentVolumeClaim", NAME, claim))
    _start_pod(operator, "writer", claim=NAME)
    assert operator.get("persistentvolumeclaim", NAME)["status"]["phase"] == "Bound"
    _shell(operator, "writer", f"echo {word} >/data/word")
    operator.kubectl("delete", "pod", "writer")
    _start_pod(operator, "reader", claim=NAME)
    assert _shell(operator, "reader", "cat /data/word") == word
    operator.kubectl("delete", "pod/reader", f"persistentvolumeclaim/{NAME}")
    operator.retry("the volume is deleted", lambda: not operator.get("persistentvolumes")["items"], 180)


def kubectl_top_shows_nodes_and_pods(operator: Operator) -> None:
    def names_with_metrics(kind: str) -> set[str]:
        names = set()
        for line in operator.kubectl("top", kind, "--no-headers").splitlines():
            name, cpu = line.split()[:2]
            if cpu[0].isdigit():  # a node without metrics is listed too, with <unknown>
                names.add(name)
        return names

    pods = {name for name, _ in checks.echo_pods(operator).values()}
    nodes = {host.name for host in operator.hosts}
    operator.retry("metrics of every node", lambda: names_with_metrics("nodes") == nodes, 300, 5)
    operator.retry("metrics of a pod on every node", lambda: names_with_metrics("pods") >= pods, 300, 5)
