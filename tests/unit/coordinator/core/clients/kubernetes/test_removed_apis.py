"""Test finding objects that use an API which the target version removes."""

from __future__ import annotations

import json
from typing import Any

import pytest
from kubefort.errors import Unavailable
from kubefort_coordinator.core.clients.kubernetes.apis import RemovedApi, objects_using, removed_between, uses_version

OLD = "batch/v1beta1"


def cron_job(**metadata: Any) -> dict[str, Any]:
    return {"metadata": {"name": "nightly", "namespace": "shop", **metadata}}


def test_only_apis_removed_between_the_versions_are_listed() -> None:
    assert {api.minor for api in removed_between(31, 32)} == {32}
    assert removed_between(29, 31) == removed_between(32, 36) == []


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
def test_uses_version_checks_managed_fields_and_last_applied(metadata: dict[str, Any], expected: bool) -> None:
    assert uses_version(cron_job(**metadata), OLD) is expected


class Api:
    """Lists two objects, or does not serve the kind."""

    def __init__(self, served: bool = True) -> None:
        self.served = served

    async def list(self, kind: str, **_: str) -> list[dict[str, Any]]:
        if not self.served:
            raise Unavailable("does not serve it")
        return [cron_job(name="current"), cron_job(managedFields=[{"manager": "helm", "apiVersion": OLD}])]


@pytest.mark.parametrize(("served", "names"), [(True, ["shop/nightly"]), (False, [])])
async def test_objects_that_use_a_served_api_are_named(served: bool, names: list[str]) -> None:
    api: Any = Api(served)
    assert await objects_using(api, RemovedApi(40, OLD, "CronJob", "batch/v1")) == names
