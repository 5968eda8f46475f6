"""Who uses an API that the next version has no more."""

from __future__ import annotations

import json
from typing import Any

import pytest
from kubefort.errors import Unavailable
from kubefort_coordinator.clients.kubernetes.apis import RemovedApi, objects_using, removed_between, uses_version

OLD = "batch/v1beta1"


def thing(**metadata: Any) -> dict[str, Any]:
    return {"metadata": {"name": "nightly", "namespace": "shop", **metadata}}


def test_only_what_goes_on_the_way_counts() -> None:
    assert {api.minor for api in removed_between(24, 26)} == {25, 26}
    assert removed_between(35, 36) == []


@pytest.mark.parametrize(
    ("metadata", "expected"),
    [
        ({}, False),
        ({"managedFields": [{"manager": "helm", "apiVersion": OLD}]}, True),
        ({"managedFields": [{"manager": "helm", "apiVersion": "batch/v1"}]}, False),
        ({"managedFields": [{"manager": "kube-controller-manager", "apiVersion": OLD}]}, False),
        ({"managedFields": [{"manager": "kubectl-client-side-apply", "apiVersion": OLD}]}, True),
        ({"annotations": {"kubectl.kubernetes.io/last-applied-configuration": json.dumps({"apiVersion": OLD})}}, True),
        ({"annotations": {"kubectl.kubernetes.io/last-applied-configuration": "{"}}, False),
    ],
)
def test_who_keeps_an_object_by_an_old_api(metadata: dict[str, Any], expected: bool) -> None:
    assert uses_version(thing(**metadata), OLD) is expected


class Api:
    """Serves one object, or does not know the kind."""

    def __init__(self, served: bool = True) -> None:
        self.served = served

    async def list(self, kind: str, **_: str) -> list[dict[str, Any]]:
        if not self.served:
            raise Unavailable("does not serve it")
        return [thing()]


async def test_all_objects_of_a_kind_without_successor_are_named() -> None:
    api: Any = Api()
    assert await objects_using(api, RemovedApi(25, "policy/v1beta1", "PodSecurityPolicy", "")) == ["shop/nightly"]
    assert await objects_using(api, RemovedApi(25, OLD, "CronJob", "batch/v1")) == []
    unserved: Any = Api(served=False)
    assert await objects_using(unserved, RemovedApi(25, "policy/v1beta1", "PodSecurityPolicy", "")) == []
