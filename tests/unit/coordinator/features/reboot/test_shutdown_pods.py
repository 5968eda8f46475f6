"""Which of the pods that have ended are deleted."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any, cast

import pytest
from kubefort.model.document import Object
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.features.reboot import shutdown_pods

BY_KUBELET = [{"type": "DisruptionTarget", "status": "True", "reason": "TerminationByKubelet"}]
ENDED = {"phase": "Failed", "reason": "Terminated", "conditions": BY_KUBELET}
OWNER = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "1", "controller": True}
COMPLETE = {"metadata": {"uid": "1"}, "spec": {"replicas": 2}, "status": {"replicas": 2}}


class Api:
    def __init__(self, pod: Object, owner: Object | None) -> None:
        self.pod, self.owner, self.deleted = pod, owner, list[tuple[str, ...]]()

    async def pages(self, kind: str, fields: str) -> AsyncIterator[list[Object]]:
        yield [self.pod]

    async def get(self, *_: str) -> Object | None:
        return self.owner

    async def delete_exactly(self, *arguments: str) -> None:
        self.deleted.append(arguments)


async def is_deleted(status: Object = ENDED, owner: Object | None = OWNER, found: Object | None = COMPLETE) -> bool:
    metadata = {"name": "web-a", "namespace": "shop", "uid": "a", "ownerReferences": [owner] if owner else []}
    api = Api({"metadata": metadata, "status": status}, found)
    assert await shutdown_pods.remove(cast(KubernetesClient, api)) == len(api.deleted)
    assert api.deleted in ([], [("Pod", "web-a", "shop", "v1", "a")])
    return bool(api.deleted)


@pytest.mark.parametrize(
    ("status", "deleted"),
    [
        ({"phase": "Failed", "reason": "Terminated"}, True),
        ({"phase": "Failed", "reason": "NodeShutdown"}, True),
        ({"phase": "Succeeded", "reason": "Terminated", "conditions": BY_KUBELET}, True),
        ({"phase": "Succeeded", "conditions": BY_KUBELET}, True),
        ({"phase": "Running", "reason": "Terminated", "conditions": BY_KUBELET}, False),
        ({"phase": "Failed", "reason": "Evicted", "conditions": BY_KUBELET}, False),
        ({"phase": "Failed", "reason": "Preempting", "conditions": BY_KUBELET}, False),
        ({"phase": "Failed", "reason": "OutOfcpu"}, False),
        ({"phase": "Failed", "conditions": [{**BY_KUBELET[0], "reason": "EvictionByEvictionAPI"}]}, False),
        ({"phase": "Failed", "message": "Pod was terminated in response to imminent node shutdown."}, False),
    ],
)
async def test_only_a_pod_that_a_shutdown_ended_is_deleted(status: dict[str, Any], deleted: bool) -> None:
    assert await is_deleted(status) == deleted


@pytest.mark.parametrize(
    "owner",
    [
        None,
        {**OWNER, "apiVersion": "batch/v1", "kind": "Job"},
        {**OWNER, "apiVersion": "example.com/v1"},
        {**OWNER, "controller": False},
        {**OWNER, "uid": "an earlier ReplicaSet"},
    ],
)
async def test_a_pod_that_no_replica_set_controls_is_kept(owner: Object | None) -> None:
    assert not await is_deleted(owner=owner)


async def test_a_pod_is_kept_until_it_was_replaced() -> None:
    assert not await is_deleted(found={**COMPLETE, "status": {"replicas": 1}})
    assert not await is_deleted(found=None)
    assert await is_deleted(found={**COMPLETE, "spec": {"replicas": 0}, "status": {}})
