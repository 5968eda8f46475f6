"""Node upgrades: rollout order, etcd leadership transfer, and the minimum healthy time."""

from typing import Any

import msgspec
import pytest
from kubefort.errors import Refused, Unavailable
from kubefort.model.hosts.spec import Artifact, EtcdMembership, UpgradeStep
from kubefort.model.operations.operation import GateSettings, UpgradeArguments
from kubefort.model.releases.bundle import Manifest
from kubefort_coordinator.core import rollout
from kubefort_coordinator.core.checks import etcd_members as membership
from kubefort_coordinator.core.checks.host_health import kubelet_blocker, not_converged, stability_blocker
from kubefort_coordinator.core.engine.phase import Wait
from kubefort_coordinator.core.operations.upgrade import rollback
from kubefort_coordinator.core.operations.upgrade.cluster import make_plan
from kubefort_coordinator.core.operations.upgrade.node_phases import UpgradeNodes
from kubefort_coordinator.core.operations.upgrade.rollback import RollBackNodes
from kubefort_coordinator.core.rollout.gate import HealthGate
from kubefort_coordinator.core.state.records.documents import NodeUpgradeState, UpgradeRecord

from tests.support.coordinator.simulated_hosts import HOSTS, Etcd, Fleet

NEW = "v1.37.0"


class Empty:
    """A fake API server whose nodes have no pods."""

    async def get(self, kind: str, name: str, *_: str) -> dict[str, Any] | None:
        return {"metadata": {"name": name}, "spec": {"unschedulable": True}} if kind == "Node" else None

    async def list(self, *_: str, **__: str) -> list[dict[str, Any]]:
        return []

    async def patch_node(self, name: str, patch: dict[str, Any]) -> None:
        return None


@pytest.mark.parametrize(("leader", "moves"), [(1, [2]), (2, []), (3, [])])
async def test_only_the_leader_transfers_leadership(fleet: Fleet, leader: int, moves: list[int]) -> None:
    etcd, coordinator = Etcd(leader), fleet.coordinator
    coordinator.etcd = lambda *_: etcd  # type: ignore[method-assign,assignment]
    assert await membership.prepare_stop(coordinator, coordinator.records.require_host("cp1")) is None
    assert etcd.moves == moves


async def test_no_member_restarts_while_another_is_unhealthy(fleet: Fleet) -> None:
    coordinator: Any = fleet.coordinator
    coordinator.etcd, coordinator.kubernetes = lambda *_: Etcd(sick=(3,)), lambda *_: Empty()
    membership = EtcdMembership((("cp1", "https://192.0.2.1:2380"),), "new")
    coordinator.publisher.update_host("cp1", etcd=membership, node_upgrade=NodeUpgradeState(NEW))
    outcome = await UpgradeNodes("cp1", NEW).run(coordinator)
    assert isinstance(outcome, Wait)
    assert "1 of the other etcd members are healthy, and 2 are needed" in outcome.what
    assert coordinator.records.require_host("cp1").node_upgrade.step == "artifacts"


async def test_an_upgraded_node_is_awaited_until_it_is_ready(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    ready = {"type": "Ready", "status": "False", "message": "no CNI"}

    async def get(kind: str, name: str) -> dict[str, Any]:
        return {"metadata": {"name": name}, "status": {"nodeInfo": {"kubeletVersion": NEW}, "conditions": [ready]}}

    api = Empty()
    monkeypatch.setattr(api, "get", get)
    monkeypatch.setattr(fleet.coordinator, "kubernetes", lambda *_: api)
    assert (
        await kubelet_blocker(fleet.coordinator, "w1", NEW) == "node w1 to be Ready (the node w1 is not Ready: no CNI)"
    )
    ready["status"] = "True"
    assert await kubelet_blocker(fleet.coordinator, "w1", NEW) is None


async def test_minimum_healthy_time_ignores_clock_changes(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    async def healthy(*_: object) -> str:
        return ""

    monkeypatch.setattr("kubefort_coordinator.core.checks.host_health.node_blocker", healthy)
    for change in (0, 3600, -7200):
        fleet.now += change
        assert await stability_blocker(fleet.coordinator, "w1", NEW) == "w1 to stay healthy"
    fleet.passed += 3
    assert await stability_blocker(fleet.coordinator, "w1", NEW) is None


@pytest.mark.parametrize(
    ("changes", "batches"),
    [
        ({}, "ab cd ef g"),
        ({"groups": (("e",), ("c", "a", "b"))}, "e ca b df g"),
        ({"groups": (("e", "f"),), "max_unavailable": "50%"}, "ef abcd g"),
        ({"skipped": ("a", "g"), "max_unavailable": "100%"}, "bcdef"),
    ],
)
async def test_workers_are_batched_by_group(fleet: Fleet, changes: dict[str, Any], batches: str) -> None:
    record = fleet.coordinator.records.require_host("w1")
    for name in "abcdefg":
        fleet.coordinator.records.put_host(msgspec.structs.replace(record, name=name))
    arguments = UpgradeArguments(**{"version": NEW, "hosts": (*HOSTS, *"abcdefg"), "max_unavailable": "2", **changes})
    assert make_plan(arguments, fleet.coordinator).workers == tuple(map(tuple, batches.split()))


async def test_gate_after_the_canaries_uses_the_soak_time(fleet: Fleet) -> None:
    arguments = UpgradeArguments(NEW, gate=GateSettings(settle_s=2.0, soak_s=3600.0), groups=(("a", "b"), ("c", "d")))

    def settle_times(*order: rollout.Batch) -> list[float]:
        phases = rollout.phases(
            arguments, fleet.coordinator, lambda batch: [UpgradeNodes(hosts=batch)], order=order, require_healthy=True
        )
        return [each.settings.settle_s for each in phases if isinstance(each, HealthGate)]

    assert settle_times(("a",), ("b",), ("c", "d"), ("e",)) == [2.0, 2.0, 3600.0, 2.0, 2.0]
    assert settle_times(("a", "b")) == [2.0, 3600.0]


async def test_rollback_is_refused_once_all_etcd_members_run_the_next_minor(fleet: Fleet) -> None:
    coordinator: Any = fleet.coordinator

    class Bundles:
        def artifacts(self, version: str) -> tuple[Artifact, ...]:
            return ()

        def require_binaries(self, version: str, names: object) -> None:
            assert not names

        def get(self, version: str) -> Manifest:
            return Manifest(version, {"v1.36.2": "3.5.9", NEW: "3.6.13"}[version], ())

    coordinator.bundles = Bundles()
    wanted = UpgradeArguments("v1.36.2", hosts=(*HOSTS, "w1"), rollback=True)
    coordinator.publisher.update_cluster(upgrade=UpgradeRecord("v1.36.2", NEW, HOSTS, (("w1",),), "before.db"))
    membership = EtcdMembership((("cp1", "https://192.0.2.1:2380"),), "new")
    steps: tuple[UpgradeStep, ...] = ("node", "node", "artifacts")
    for name, step in zip(HOSTS, steps, strict=True):
        coordinator.publisher.update_host(name, etcd=membership, joined=True, node_upgrade=NodeUpgradeState(NEW, step))
    rollback.check(wanted, coordinator)
    assert rollback.make_plan(wanted, coordinator).control_planes == ("cp2", "cp1")
    coordinator.publisher.update_host("cp3", node_upgrade=NodeUpgradeState(NEW, "node"))
    with pytest.raises(Refused, match=r"3\.6\.13.*3\.5\.9") as refused:
        rollback.check(wanted, coordinator)
    assert "kfctl restore --snapshot before.db" in refused.value.hint


async def test_rollback_takes_the_canaries_first_and_the_other_workers_in_reverse(fleet: Fleet) -> None:
    coordinator, record = fleet.coordinator, fleet.coordinator.records.require_host("w1")
    for name in "abc":
        coordinator.records.put_host(msgspec.structs.replace(record, name=name))
        coordinator.publisher.update_host(name, joined=True, node_upgrade=NodeUpgradeState(NEW, "node"))
    coordinator.publisher.update_cluster(upgrade=UpgradeRecord("v1.36.2", NEW, HOSTS, (("a",), ("b",), ("c",))))
    wanted = UpgradeArguments("v1.36.2", rollback=True, groups=(("a",),), max_unavailable="2")
    assert rollback.make_plan(wanted, coordinator).workers == (("a",), ("c", "b"))


async def test_host_rolls_back_if_its_api_server_never_started(fleet: Fleet) -> None:
    coordinator: Any = fleet.coordinator
    membership = EtcdMembership((("cp1", "https://192.0.2.1:2380"),), "new")
    coordinator.publisher.update_host("cp1", etcd=membership, joined=True, node_upgrade=NodeUpgradeState(NEW, "node"))
    while not_converged(coordinator, "cp1"):
        await coordinator.changed.wait(coordinator.changed.count)

    class Dead:
        async def ready(self) -> tuple[bool, str]:
            return False, "connection refused"

        async def get(self, *_: str) -> None:
            raise Unavailable("no API server answers")

    coordinator.etcd, coordinator.kubernetes = lambda *_: Etcd(), lambda *_: Dead()
    coordinator.publisher.update_cluster(upgrade=UpgradeRecord("v1.36.2", NEW, HOSTS))
    assert isinstance(await RollBackNodes("cp1", "v1.36.2").run(coordinator), Wait)
    assert coordinator.records.require_host("cp1").node_upgrade.step == "artifacts"


async def test_virtual_ip_holder_is_the_last_control_plane_host(fleet: Fleet) -> None:
    plan = make_plan(rollout.resolve(UpgradeArguments(NEW, hosts=(*HOSTS, "w1")), fleet.coordinator), fleet.coordinator)
    assert plan.control_planes == ("cp2", "cp3", "cp1")
    assert plan.workers == (("w1",),)
