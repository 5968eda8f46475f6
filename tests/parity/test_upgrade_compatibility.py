"""Pre-upgrade checks against a real API server: request errors and deprecated APIs."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
from kubefort_coordinator.lifecycle.addons import readiness as addons
from kubefort_coordinator.lifecycle.health import nodes
from kubefort_coordinator.lifecycle.rollout import api_metrics as metrics

from tests.lab.artifacts import CURRENT, OLDEST
from tests.support.parity.api_server import ApiServer, api_server
from tests.support.servers.processes import eventually

pytestmark = pytest.mark.timeout(300)

NAMESPACE, OWN = "default", "own"


@pytest.fixture(params=[OLDEST, CURRENT], scope="module")
def version(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
async def server(version: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ApiServer]:
    async with api_server(tmp_path_factory.mktemp(f"compatibility-{version}"), version) as made:
        yield made


def flow_schema(api_version: str) -> dict[str, Any]:
    spec = {"priorityLevelConfiguration": {"name": "catch-all"}}
    return {"apiVersion": api_version, "kind": "FlowSchema", "metadata": {"name": OWN}, "spec": spec}


async def test_total_and_failed_requests_are_counted(server: ApiServer) -> None:
    before = metrics.requests(await server.client.metrics())
    for _ in range(5):
        await server.client.list("Node")
    passed = metrics.requests(await server.client.metrics()).since(before)
    assert passed.answered >= 5
    assert passed.failed == 0


async def test_use_of_a_deprecated_api_is_detected(version: str, server: ApiServer) -> None:
    old = version == OLDEST
    gone = metrics.DeprecatedApi("flowcontrol.apiserver.k8s.io", "v1beta3", "flowschemas", "1.32")
    await server.client.apply(flow_schema(gone.api_version if old else "flowcontrol.apiserver.k8s.io/v1"))
    assert (gone in metrics.deprecated(await server.client.metrics())) is old


async def test_health_check_reads_many_nodes_and_pods_as_tables(
    server: ApiServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    api, merge = server.client, "application/merge-patch+json"
    monkeypatch.setattr(addons, "MANY", 0)
    states = {"ready": "True", "cordoned": "True", "broken": "False", "lost": "Unknown", "new": ""}
    for name, state in states.items():
        spec = {"unschedulable": name == "cordoned"}
        await api.apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "spec": spec})
        conditions = [{"type": "Ready", "status": state, "message": f"because {name}"}] if state else []
        await api.request("PATCH", f"/api/v1/nodes/{name}/status", {"status": {"conditions": conditions}}, merge)

    labels = {"app": "table"}
    await api.apply({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}})
    pod = {"containers": [{"name": "a", "image": "a"}], "automountServiceAccountToken": False}
    wanted = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    await api.apply({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "table"}, "spec": wanted})
    counts = {"observedGeneration": 1, "desiredNumberScheduled": 12, "numberReady": 1}
    await api.request("PATCH", "/apis/apps/v1/namespaces/default/daemonsets/table/status", {"status": counts}, merge)
    for number in range(12):
        metadata = {"name": f"table-{number:02}", "labels": labels}
        await api.apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod})
    container = {"name": "a", "state": {"waiting": {"reason": "ImagePullBackOff"}}}
    path = "/api/v1/namespaces/default/pods/table-11/status"
    await api.request("PATCH", path, {"status": {"containerStatuses": [container]}}, merge)

    async def reported() -> None:
        (not_ready,) = await nodes.check_nodes(api, [*states, "missing"], states)
        assert not_ready.hosts == ("broken", "lost", "new", "missing")
        assert "because broken" in not_ready.detail
        problem = (await addons.check(api, addons.AddonWorkload("DaemonSet", NAMESPACE, "table"))).problem
        assert problem is not None
        assert (problem.reason, "table-11" in problem.detail) == ("AddonCannotStart", True)

    await eventually(reported)  # tables come from the server's cache
