"""Adding, changing and removing `bgp`, with real streams and simulated hosts."""

import json
from typing import Any

import pytest
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import BgpFailure, BgpSession, BgpStatus, Check, NodeStatus
from kubefort.model.network.bgp import peers_of
from kubefort.model.operations.operation import ApplyArguments, LabelArguments, NodeChange, OperationState
from kubefort.model.settings.host_files import secret_name, sources
from kubefort_coordinator.core.checks import startup
from kubefort_coordinator.core.engine.planner import Steps
from kubefort_coordinator.features.apply import planner, view
from kubefort_coordinator.features.nodes import labels
from kubefort_coordinator.features.reconfigure import host_settings
from msgspec.structs import replace

from tests.support.coordinator.running import CONTROL_PLANES, QUICK_GATE, Running

ROUTER_AS = 65001
PLANES = {"address": "192.0.2.254", "as": ROUTER_AS, "hosts": CONTROL_PLANES}
WORKERS = {"address": "192.0.2.253", "as": ROUTER_AS, "hostSelector": {"a": "b"}, "passwordFile": "file"}
PASSWORD = b"SECRET-1"


def with_sessions(spec: NodeSpec, status: NodeStatus) -> NodeStatus:
    sessions = tuple(
        BgpSession(each.address, "established")
        if each.remote_as == ROUTER_AS
        else BgpSession(each.address, "down", failure=BgpFailure.PEER_AS)
        for each in peers_of(spec.cluster.bgp, spec.node)
    )
    return replace(status, bgp=BgpStatus(sessions) if sessions else None)


@pytest.fixture
async def cluster(running: Running, monkeypatch: pytest.MonkeyPatch) -> Running:
    monkeypatch.setattr(host_settings, "SESSIONS_STABLE_S", 0.0)
    await running.bootstrap()
    for host in running.world.hosts:
        host.fault = with_sessions
    return running


def plan(running: Running, *peers: object, more: dict[str, Any] | None = None, **fields: Any) -> Steps:
    coordinator = running.world.coordinator
    bgp = {"localAS": 65010, "peers": peers, **fields} if peers else None
    file = json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "bgp": bgp, **(more or {})}).encode()
    stored = {"file": coordinator.pki.store_file(PASSWORD)} if b"passwordFile" in file else {}
    return planner.plan(ApplyArguments("f", file, stored), coordinator)


async def apply(running: Running, *peers: object, **fields: Any) -> OperationState:
    ((kind, arguments),) = plan(running, *peers, **fields).operations
    return await running.end((await running.start(kind, replace(arguments, gate=QUICK_GATE))).id)


async def test_only_the_hosts_of_a_peer_get_it_and_its_password(cluster: Running) -> None:
    coordinator = cluster.world.coordinator
    assert (await apply(cluster, PLANES)).status == "succeeded"
    generation = coordinator.publisher.generation("cp-1")
    assert (await apply(cluster, PLANES, WORKERS)).status == "succeeded"
    assert plan(cluster, PLANES, WORKERS).operations == ()
    assert coordinator.publisher.generation("cp-1") == generation
    assert sources(coordinator.publisher.spec("cp-1").cluster) == ()
    (name,) = map(secret_name, sources(coordinator.publisher.spec("w-1").cluster))
    assert coordinator.credentials.secret(name, "w-1") == PASSWORD
    assert PASSWORD not in document.encode((view.of_cluster(coordinator), plan(cluster).differences))

    assert (await apply(cluster)).status == "succeeded"
    specs = [coordinator.publisher.spec(host.name) for host in coordinator.records.hosts()]
    assert [(each.cluster.bgp, each.restarts) for each in specs] == [(None, {})] * 4
    assert coordinator.pki.stored_files() == set()


async def test_a_change_that_breaks_a_session_is_reverted_and_reaches_no_other_host(
    cluster: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    publisher = cluster.world.coordinator.publisher
    await apply(cluster, PLANES)
    before = {name: publisher.spec(name) for name in CONTROL_PLANES}
    monkeypatch.setattr(startup, "STALLED_S", 0.5)
    state = await apply(cluster, PLANES | {"as": 65002})
    assert state.status == "paused"
    assert BgpFailure.PEER_AS in state.error
    assert all(publisher.spec(name).cluster.bgp == spec.cluster.bgp for name, spec in before.items())
    assert sum(publisher.generation(name) != spec.generation for name, spec in before.items()) == 1


async def test_a_host_cannot_lose_the_peer_that_it_needs(cluster: Running) -> None:
    vip = {"vip": {"address": "198.51.100.10", "mode": "bgp"}}
    assert [kind for kind, _ in plan(cluster, PLANES, more=vip).operations] == ["configure", "load-balancer"]
    with pytest.raises(InvalidInput, match="cp-1"):
        plan(cluster, WORKERS, more=vip)
    with pytest.raises(InvalidInput, match="w-1"):
        plan(cluster, PLANES, announcePodRanges=True)
    assert (await apply(cluster, PLANES, WORKERS, announcePodRanges=True)).status == "succeeded"
    with pytest.raises(InvalidInput, match="w-1"):
        labels.check(LabelArguments("w-1", NodeChange({"a": None})), cluster.world.coordinator)


async def test_a_host_that_cannot_run_bird_is_found_before_any_host_changes(cluster: Running) -> None:
    publisher, (worker,) = cluster.world.coordinator.publisher, [h for h in cluster.world.hosts if h.name == "w-1"]
    worker.preflight = (Check("BGP", "error", "no binary"),)
    before = [publisher.generation(host.name) for host in cluster.world.hosts]
    state = await apply(cluster, PLANES, WORKERS, announcePodRanges=True)
    assert (state.status, "w-1: [BGP] no binary" in state.error) == ("failed", True)
    assert [publisher.generation(host.name) for host in cluster.world.hosts] == before

    assert (await apply(cluster, PLANES, WORKERS | {"hostSelector": {"rack": "2"}})).status == "succeeded"
    label = await cluster.start("label", LabelArguments("w-1", NodeChange({"rack": "2"})))
    assert (await cluster.end(label.id)).status == "failed"
    assert "rack" not in publisher.spec("w-1").node.labels
