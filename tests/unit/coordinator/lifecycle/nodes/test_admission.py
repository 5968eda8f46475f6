"""Which pod a dry run tries, and which refusals mean that the real one would be refused too."""

from typing import Any
from unittest import mock

import pytest
from kubefort_coordinator.core.clients.kubernetes.client import ApiRefusal, KubernetesClient
from kubefort_coordinator.lifecycle.nodes import admission
from kubefort_coordinator.lifecycle.rollout import api_metrics as metrics

OWNER = {"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "controller": True}
CLAIM = {"name": "data", "persistentVolumeClaim": {"claimName": "data-db-0"}}
MAIN = {"name": "db", "resources": {"requests": {"memory": "1Gi"}}}
POD: dict[str, Any] = {
    "metadata": {"name": "db-0", "namespace": "shop", "uid": "1", "ownerReferences": [OWNER]},
    "spec": {"nodeName": "w1", "priority": 0, "containers": [MAIN, {"name": "mesh"}], "volumes": [CLAIM]},
}
BUILT_IN = ApiRefusal(403, "Forbidden", "", {"kind": "pods"})


def quota(hard: str, used: str, resource: str = "requests.memory") -> dict[str, Any]:
    return {"status": {"hard": {resource: hard}, "used": {resource: used}}}


@pytest.mark.parametrize(
    ("refusal", "listed", "blocks"),
    [
        (ApiRefusal(409, "AlreadyExists", "", {}), [], False),
        (ApiRefusal(400, "", "", {}), [], True),
        (ApiRefusal(400, "BadRequest", "", {}), [{"webhooks": [{"sideEffects": "None"}]}], True),
        (ApiRefusal(400, "BadRequest", "", {}), [{"webhooks": [{"sideEffects": "Unknown"}]}], False),
        (ApiRefusal(422, "Invalid", "", {"kind": "Pod", "causes": [{"field": "spec"}]}), [], False),
        (ApiRefusal(422, "Invalid", "", {"kind": "pods", "causes": [{"message": "policy"}]}), [], True),
        (ApiRefusal(403, "Forbidden", "", {"causes": [{"reason": "NamespaceTerminating"}]}), [], False),
        (ApiRefusal(403, "Forbidden", "", {}), [quota("2Gi", "2Gi")], True),
        (BUILT_IN, [], True),
        (BUILT_IN, [quota("2Gi", "1Gi")], True),
        (BUILT_IN, [quota("2Gi", "1500Mi")], False),
        (BUILT_IN, [quota("3", "3", "pods")], False),
        (BUILT_IN, [quota("3", "3", "secrets")], True),
        (BUILT_IN, [quota("3", "3", "pods"), quota("1Gi", "2Gi")], True),
    ],
)
async def test_a_refusal_counts_unless_only_the_dry_run_meets_it(
    refusal: ApiRefusal, listed: list[dict[str, Any]], blocks: bool
) -> None:
    api = mock.Mock(spec=KubernetesClient)
    api.get.return_value, api.dry_run.return_value, api.list.return_value = None, refusal, listed
    assert await admission.check(api, [POD]) == ([([POD], refusal)] if blocks else [], [])


async def test_each_workload_is_tried_once_with_its_template() -> None:
    api = mock.Mock(spec=KubernetesClient)
    api.get.return_value, api.dry_run.return_value = {"spec": {"template": {"spec": {"containers": [MAIN]}}}}, None
    await admission.check(api, [POD, {**POD, "metadata": {**POD["metadata"], "name": "db-1"}}])
    ((wanted, user),) = (call.args for call in api.dry_run.await_args_list)
    assert user.startswith("system:serviceaccount:kube-system:")
    assert (wanted["spec"], "uid" in wanted["metadata"]) == ({"containers": [MAIN], "volumes": [CLAIM]}, False)


def test_a_copy_is_not_bound_to_the_node() -> None:
    assert admission.replacement(POD, None)["spec"].keys() == {"containers", "volumes"}


def test_refused_evictions_and_dry_runs_are_not_errors_of_the_api_server() -> None:
    labels = ('dry_run="",subresource="eviction"', 'dry_run="All",subresource=""', 'dry_run="",subresource=""')
    text = "\n".join(f'apiserver_request_total{{code="500",resource="pods",{each}}} 2' for each in labels)
    assert metrics.requests(text) == metrics.Requests(2, 2)
