"""Kubernetes objects for a simulated cluster, and what the coordinator has done to them."""

from collections.abc import Iterable
from typing import Any

from tests.explore.rest import Object, Request


def pod(name: str, node: str, owner: str = "ReplicaSet", namespace: str = "default", **spec: Any) -> Object:
    """Return a pod with the label app=NAME. Nothing replaces it, because its owner does not exist."""
    owners = [{"apiVersion": "apps/v1", "kind": owner, "name": name, "uid": name, "controller": True}] if owner else []
    metadata = {"name": name, "namespace": namespace, "labels": {"app": name}, "ownerReferences": owners}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"nodeName": node, **spec}}


def deployment(name: str, replicas: int = 2, namespace: str = "default") -> Object:
    template = {"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": name}]}}
    spec = {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}
    metadata = {"name": name, "namespace": namespace}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": spec}


def budget(name: str, max_unavailable: int = 0, namespace: str = "default") -> Object:
    """Return a PodDisruptionBudget for the pods with the label app=NAME."""
    spec = {"maxUnavailable": max_unavailable, "selector": {"matchLabels": {"app": name}}}
    metadata = {"name": name, "namespace": namespace}
    return {"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": metadata, "spec": spec}


def cordons(writes: Iterable[Request]) -> list[str]:
    """Return lines such as "cordon w1" and "uncordon w1"."""
    patches = [write for write in writes if "unschedulable" in write.body.get("spec", ())]
    return [f"{'cordon' if patch.body['spec']['unschedulable'] else 'uncordon'} {patch.name}" for patch in patches]


def evictions(writes: Iterable[Request]) -> list[str]:
    """Return the pods whose eviction was requested, each once, whether or not a budget has refused."""
    return [*dict.fromkeys(write.name for write in writes if write.target.part == "eviction")]
