"""Fuzz what the coordinator reads from a tenant's objects.

The API server enforces types and required fields, so those stay. Any other field can be missing or have any value.
"""

import json
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from kubefort.model.document import Object, decode, encode
from kubefort.model.network.service_addresses import (
    ADDRESSES_ANNOTATION,
    POOL_ANNOTATION,
    SHARING_ANNOTATION,
    ServiceLoadBalancer,
)
from kubefort.model.operations.operation import DrainSettings, GateSettings
from kubefort_coordinator.core.clients.kubernetes import client, http, large
from kubefort_coordinator.features.host_failure.endpoints import removable
from kubefort_coordinator.features.service_addresses.allocation import allocate
from kubefort_coordinator.features.service_addresses.client import endpoints_of, service_of
from kubefort_coordinator.lifecycle.addons.readiness import pod_fault
from kubefort_coordinator.lifecycle.health.network_policies import resembles_enforcer
from kubefort_coordinator.lifecycle.nodes import admission
from kubefort_coordinator.lifecycle.rollout.rules import drain as rules
from kubefort_coordinator.lifecycle.rollout.rules import forecast, health
from kubefort_coordinator.lifecycle.rollout.rules.view import View, parse_budget, parse_node, parse_owner, parse_pod
from kubefort_coordinator.lifecycle.workloads import controllers as workloads
from kubefort_coordinator.lifecycle.workloads import eviction as drain
from kubefort_coordinator.lifecycle.workloads import out_of_service

from tests.fuzz.inputs import INTEGERS, TEXTS, Inputs

_REQUIRED = ("metadata", "name", "namespace", "kind", "spec", "template", "port", "type", "status")
_TEXTS = (*TEXTS, "\u2028", "<" * large.LARGE_BYTES)
_ONLY_FOR_GO = (b'"f:a":{' * 2000 + b"}" * 2000, b'"f:\xff": {}', b'"f:a": ' + b"9" * 5000)
_METADATA = {
    "name": "web",
    "namespace": "shop",
    "labels": {"kubernetes.io/service-name": "web"},
    "annotations": {ADDRESSES_ANNOTATION: "10.0.0.1", POOL_ANNOTATION: "", SHARING_ANNOTATION: "key"},
    "ownerReferences": [{"kind": "ReplicaSet", "name": "web", "controller": True}],
    "managedFields": [{"manager": "kubefort-load-balancer", "fieldsV1": {"f:status": {"f:loadBalancer": {}}}}],
}
_POD = {
    "metadata": _METADATA,
    "spec": {
        "nodeName": "w-1",
        "hostNetwork": True,
        "containers": [{"name": "web", "image": "web", "resources": {"requests": {"cpu": "1"}}}],
        "volumes": [{"name": "a", "emptyDir": {}}, {"name": "b", "persistentVolumeClaim": {"claimName": "b"}}],
        "tolerations": [{"key": "", "operator": "Exists"}],
    },
    "status": {
        "phase": "Running",
        "conditions": [{"type": "Ready", "status": "False"}],
        "containerStatuses": [{"name": "web", "state": {"terminated": {"exitCode": 1, "message": "failed"}}}],
    },
}
_WORKLOAD = {
    "metadata": _METADATA,
    "spec": {"replicas": 2, "template": _POD, "updateStrategy": {"type": "RollingUpdate"}},
    "status": {"desiredNumberScheduled": 2, "numberReady": 1},
}
_SERVICE = {
    "metadata": _METADATA,
    "spec": {
        "type": "LoadBalancer",
        "loadBalancerIP": "",
        "ipFamilies": ["IPv4", "IPv6"],
        "externalTrafficPolicy": "Local",
        "ports": [{"port": 80, "protocol": "TCP"}],
        "selector": {"app": "web"},
    },
    "status": {"loadBalancer": {"ingress": [{"ip": "10.0.0.1"}]}},
}
_SLICE = {
    "metadata": _METADATA,
    "endpoints": [{"nodeName": "w-1", "conditions": {"ready": True}, "targetRef": {"name": "web"}}],
}
_SELECTOR = {
    "matchLabels": {"app": "web"},
    "matchExpressions": [{"key": "app", "operator": "In", "values": ["web"]}],
}
_POD_TERM = {"topologyKey": "zone", "labelSelector": _SELECTOR, "namespaces": ["shop"]}
_NODE_TERM = {
    "matchExpressions": [{"key": "cores", "operator": "Gt", "values": ["2"]}],
    "matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": ["w-3"]}],
}
_WHEN_SCHEDULING = "requiredDuringSchedulingIgnoredDuringExecution"
_STARTED = "2026-01-01T00:00:00Z"
_CONTAINER = {
    "restartPolicy": "Always",
    "ports": [{"hostPort": 80, "protocol": "TCP"}],
    "resources": {"requests": {"cpu": "1", "memory": "1Gi"}},
}
_SCHEDULED_POD = {
    "metadata": {
        "name": "web-0",
        "namespace": "shop",
        "creationTimestamp": _STARTED,
        "labels": {"app": "web"},
        "ownerReferences": [{"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "web", "controller": True}],
    },
    "spec": {
        "nodeName": "w-1",
        "restartPolicy": "Always",
        "containers": [_CONTAINER],
        "initContainers": [_CONTAINER],
        "nodeSelector": {"zone": "a"},
        "tolerations": [{"key": "gpu", "operator": "Exists", "effect": "NoSchedule"}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
        "topologySpreadConstraints": [
            {**_POD_TERM, "maxSkew": 1, "minDomains": 1, "whenUnsatisfiable": "DoNotSchedule"}
        ],
        "affinity": {
            "nodeAffinity": {_WHEN_SCHEDULING: {"nodeSelectorTerms": [_NODE_TERM]}},
            "podAffinity": {_WHEN_SCHEDULING: [_POD_TERM]},
            "podAntiAffinity": {_WHEN_SCHEDULING: [{**_POD_TERM, "topologyKey": "name"}]},
        },
    },
    "status": {
        "conditions": [{"type": "Ready", "status": "True"}],
        "containerStatuses": [
            {
                "restartCount": 2,
                "state": {"running": {"startedAt": _STARTED}},
                "lastState": {"terminated": {"reason": "Error", "startedAt": _STARTED, "finishedAt": _STARTED}},
            }
        ],
    },
}
_NODE = {
    "metadata": {"name": "w-1", "labels": {"zone": "a", "cores": "4", "name": "w-1"}},
    "spec": {"unschedulable": False, "taints": [{"key": "gpu", "value": "", "effect": "NoSchedule"}]},
    "status": {
        "conditions": [{"type": "Ready", "status": "True"}],
        "allocatable": {"cpu": "8", "memory": "8Gi", "pods": "110"},
    },
}
_BUDGET = {
    "metadata": {"name": "web", "namespace": "shop"},
    "spec": {"selector": _SELECTOR},
    "status": {"disruptionsAllowed": 1, "currentHealthy": 3, "desiredHealthy": 2},
}
_HOSTS = ("w-1", "w-2")


def _varied(inputs: Inputs, value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _varied(inputs, each) for key, each in value.items() if key in _REQUIRED or inputs.chance(0.9)}
    if isinstance(value, list):
        return [_varied(inputs, each) for each in value * inputs.random.choice((0, 1, 1, 3))]
    others: dict[type, tuple[object, ...]] = {str: _TEXTS, int: INTEGERS, bool: (False,)}
    return inputs.random.choice(others[type(value)]) if inputs.chance(0.2) else value


def _pods(items: list[Object]) -> None:
    for pod in map(large.reduced, items):
        drain.evictable([pod])
        rules.refusals_of([parse_pod(pod)], DrainSettings())
        admission.grouped(admission.replaceable([pod]))
        admission.replacement(pod, pod)
        admission.waits_for_own_share(pod, [{"status": {"hard": {"cpu": "1"}}}])
        out_of_service._stays(pod, out_of_service.TAINT)
        pod_fault(pod)


def _workloads(items: list[Object]) -> None:
    for workload in map(large.reduced, items):
        for read in (workloads.counts, workloads.uses_api, workloads.rollout_status, resembles_enforcer):
            read(workload)
        workloads.restart(workload, "mark")


def _services(items: list[Object]) -> None:
    found = allocate(ServiceLoadBalancer(("10.0.0.1", "fd00::1")), filter(None, map(service_of, items)), {}, ())
    assert all(each.message.isprintable() for each in found.problems)


def _slices(items: list[Object]) -> None:
    removable([_POD], items, ())
    for each in items:
        endpoints_of(each)


def _slightly_varied(inputs: Inputs, value: Any, rate: float) -> Any:
    """Like `_varied`, but so rarely that the objects of a cluster still refer to each other."""
    if isinstance(value, dict):
        kept = [key for key in value if key in (*_REQUIRED, "key", "effect") or not inputs.chance(rate)]
        return {key: _slightly_varied(inputs, value[key], rate) for key in kept}
    if isinstance(value, list):
        return [_slightly_varied(inputs, item, rate) for item in value]
    if isinstance(value, str) and inputs.chance(rate):
        return inputs.random.choice(_TEXTS)
    if type(value) is int and inputs.chance(rate):
        return inputs.random.choice((0, 1, 2**31 - 1))
    return value


def _cluster(inputs: Inputs) -> bytes:
    """Return a few pods, their nodes, a budget, and the object of their owners."""
    rate = inputs.random.choice((0.01, 0.05, 0.2))
    pods = []
    for number in range(inputs.random.randint(1, 4)):
        pod = _slightly_varied(inputs, _SCHEDULED_POD, rate)
        pod["metadata"]["uid"] = str(number)
        pod["metadata"]["name"] = f"web-{number}"
        pod["spec"]["nodeName"] = inputs.random.choice((*_HOSTS, ""))
        pods.append(pod)
    nodes = []
    for name in _HOSTS:
        node = _slightly_varied(inputs, _NODE, rate)
        node["metadata"]["name"] = name
        nodes.append(node)
    cluster = {
        "pods": pods,
        "nodes": nodes,
        "budget": _slightly_varied(inputs, _BUDGET, rate),
        "owner": _slightly_varied(inputs, {**_WORKLOAD, "apiVersion": "apps/v1"}, rate),
        "custom": {"apiVersion": "example.org/v1", "spec": inputs.anything(), "status": inputs.anything()},
    }
    return json.dumps(cluster).encode()


def _rules(data: bytes) -> None:
    """Plan a rollout, and write and read the records of its gates."""
    cluster = json.loads(data)
    pods = [parse_pod(large.reduced(pod)) for pod in cluster["pods"]]
    owners = {}
    for pod in pods:
        controller = cluster["owner"] if pod.workload.has_replicas else cluster["custom"]
        owners[pod.workload] = parse_owner(pod.workload, controller)
    budgets = list(filter(None, [parse_budget(cluster["budget"])]))
    view = View(pods, owners, nodes=list(map(parse_node, cluster["nodes"])), budgets=budgets)
    now = 1.8e9

    for size in (1, 2):
        plan = forecast.PlannedDrains([forecast.InterchangeableHosts(_HOSTS, size)], DrainSettings(), GateSettings())
        list(forecast.predict(view, plan, now))
    baseline = decode(encode(health.take_baseline(view, "reboot", now)), health.WorkloadBaseline, "baseline")
    stakes = health.count_pods(view, health.BatchBaseline("reboot", batch=_HOSTS, visited=_HOSTS), now)
    health.pods_under_way(view, baseline, decode(encode(stakes), health.BatchBaseline, "stakes"), ())
    health.judge_uptimes(view, baseline, health.moved_pods(view, baseline, _HOSTS), {}, GateSettings())
    health.concentrated(view, baseline)


def _read(use: Callable[[list[Object]], None], data: bytes) -> None:
    use(client._read_document("server", http.Response(200, data))["items"])


def cases(inputs: Inputs, directory: Path) -> Iterator[tuple[bytes, Callable[[bytes], object]]]:
    while True:
        for example, use in ((_POD, _pods), (_WORKLOAD, _workloads), (_SERVICE, _services), (_SLICE, _slices)):
            data = json.dumps({"items": _varied(inputs, [example])}, ensure_ascii=False).encode()
            if inputs.chance(0.05):
                data = data.replace(b'"f:loadBalancer": {}', inputs.random.choice(_ONLY_FOR_GO))
            yield data[:-1] if inputs.chance(0.02) else data, partial(_read, use)
        yield _cluster(inputs), _rules
