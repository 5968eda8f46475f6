"""Fuzz what the coordinator reads from a tenant's objects.

The API server enforces types and required fields, so those stay. Any other field can be missing or have any value.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from kubefort.model.document import Object
from kubefort.model.operation import DrainSettings
from kubefort.model.service_addresses import (
    ADDRESSES_ANNOTATION,
    POOL_ANNOTATION,
    SHARING_ANNOTATION,
    ServiceLoadBalancer,
)
from kubefort_coordinator.core.clients.kubernetes import client, drain, http, large, out_of_service, workloads
from kubefort_coordinator.features.addons.readiness import pod_fault
from kubefort_coordinator.features.health.network import enforces_policies
from kubefort_coordinator.features.host_failure.endpoints import removable
from kubefort_coordinator.features.nodes import admission
from kubefort_coordinator.features.service_addresses.allocation import allocate
from kubefort_coordinator.features.service_addresses.client import endpoints_of, service_of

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
        drain.eviction_blocker(pod, DrainSettings())
        admission.grouped(admission.replaceable([pod]))
        admission.replacement(pod, pod)
        admission.waits_for_own_share(pod, [{"status": {"hard": {"cpu": "1"}}}])
        out_of_service._stays(pod, out_of_service.TAINT)
        pod_fault(pod)


def _workloads(items: list[Object]) -> None:
    for workload in map(large.reduced, items):
        for read in (workloads.counts, workloads.uses_api, workloads.rollout_status, enforces_policies):
            read(workload)
        workloads.restart(workload, "mark")


def _services(items: list[Object]) -> None:
    found = allocate(ServiceLoadBalancer(("10.0.0.1", "fd00::1")), filter(None, map(service_of, items)), {}, ())
    assert all(each.message.isprintable() for each in found.problems)


def _slices(items: list[Object]) -> None:
    removable([_POD], items, ())
    for each in items:
        endpoints_of(each)


def _read(use: Callable[[list[Object]], None], data: bytes) -> None:
    use(client._document("server", http.Response(200, data))["items"])


def cases(inputs: Inputs, directory: Path) -> Iterator[tuple[bytes, Callable[[bytes], object]]]:
    while True:
        for example, use in ((_POD, _pods), (_WORKLOAD, _workloads), (_SERVICE, _services), (_SLICE, _slices)):
            data = json.dumps({"items": _varied(inputs, [example])}, ensure_ascii=False).encode()
            if inputs.chance(0.05):
                data = data.replace(b'"f:loadBalancer": {}', inputs.random.choice(_ONLY_FOR_GO))
            yield data[:-1] if inputs.chance(0.02) else data, partial(_read, use)
