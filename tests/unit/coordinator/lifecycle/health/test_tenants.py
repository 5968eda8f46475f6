"""One namespace hides no finding about another, and what a check leaves out is reported."""

from collections.abc import AsyncIterator
from typing import Any
from unittest import mock

import pytest
from kubefort.errors import TimedOut
from kubefort.model.settings.cluster import Cluster
from kubefort_coordinator.core.clients.kubernetes.client import ApiError, ApiRefusal
from kubefort_coordinator.core.engine.phase import DONE
from kubefort_coordinator.lifecycle.certificates.rotate_workloads import PublishCABundle, RestartPods
from kubefort_coordinator.lifecycle.health import network_policies, replacements


async def pages(kind: str, namespace: str = "", api_version: str = "") -> AsyncIterator[list[Any]]:
    if namespace not in ("crowded", "shop"):
        raise TimedOut("slow")
    for name in map(str, range(10_000 if namespace == "crowded" else 1)):
        owners = [{"kind": "Custom", "name": name, "controller": True}]
        yield [
            {"metadata": {"name": name, "namespace": namespace, "ownerReferences": owners}, "spec": {"nodeName": "w"}}
        ]


async def test_a_crowded_or_slow_namespace_hides_no_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
    api, refusals = mock.AsyncMock(pages=pages), {"shop": ApiRefusal(403, "Forbidden", "denied", {})}
    api.list.return_value = [{"metadata": {"name": each}} for each in ("crowded", "huge", "shop")]
    api.dry_run.side_effect = lambda pod, _: refusals.get(pod["metadata"]["namespace"])
    monkeypatch.setattr(replacements, "ready_client", mock.AsyncMock(return_value=api))
    refused, skipped = await replacements.check(mock.Mock())
    assert (refused.reason, skipped.reason) == ("PodNotReplaceable", "WorkloadsNotChecked")
    assert [each in skipped.message for each in ("crowded", "huge", "shop")] == [True, True, False]
    assert api.dry_run.call_count == replacements.MAX_WORKLOADS


async def test_unreadable_policies_are_only_a_warning() -> None:
    (found,) = (await network_policies.check(mock.Mock(pages=pages), Cluster("v1.36.2"))).problems
    assert (found.reason, found.severity) == ("WorkloadsNotChecked", "warning")


@pytest.mark.parametrize("on_host", [False, True])
def test_a_name_alone_enforces_no_policy(on_host: bool) -> None:
    pod = {"hostNetwork": on_host, "containers": [{"name": "calico-node"}]}
    daemon_set = {"spec": {"template": {"spec": pod}}, "status": {"numberReady": 1}}
    assert network_policies.resembles_enforcer(daemon_set) is on_host


@pytest.mark.parametrize("immutable", [False, True])
async def test_a_rotation_reports_an_immutable_object_instead_of_waiting(immutable: bool) -> None:
    async def outdated(kind: str, fields: str) -> AsyncIterator[list[Any]]:
        yield [{"metadata": {"name": "old", "namespace": "shop"}, "immutable": immutable}]

    coordinator = mock.Mock()
    coordinator.kubernetes().pages, coordinator.credentials.ca().certificate = outdated, "new"
    assert (await PublishCABundle().run(coordinator) == DONE) is immutable
    assert coordinator.events.warn_rarely.called is immutable


async def test_a_rotation_reports_a_workload_that_is_too_large_for_its_mark() -> None:
    workload = {"metadata": {"name": "full", "namespace": "shop"}, "spec": {"template": {"spec": {}}}}
    coordinator, api = mock.Mock(), mock.AsyncMock()
    coordinator.kubernetes.return_value, coordinator.credentials.ca().certificate = api, "new"
    api.list.return_value, api.patch.side_effect = [workload], ApiError(422, "Invalid", "too long")
    assert await RestartPods().run(coordinator) == DONE
    assert "shop/full" in coordinator.events.warn_rarely.call_args.args[2]
