"""Phases act on the reasons in NodeStatus.pending, whatever the messages say."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest
from kubefort.errors import KubefortError
from kubefort.model.hosts import reasons
from kubefort.model.hosts.status import Facts, NodeStatus, Pending
from kubefort.model.settings.cluster import Cluster
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Done, Wait
from kubefort_coordinator.core.state.records.documents import ClusterRecord, CoordinatorSettings, HostRecord
from kubefort_coordinator.features.adopt.operation import CompareHosts
from kubefort_coordinator.lifecycle.component_upgrade.operation import UpgradeComponent
from kubefort_coordinator.registry import with_features

FACTS = Facts("w1", "m", "192.0.2.1")


@pytest.fixture
def coordinator(tmp_path: Path) -> Iterator[Coordinator]:
    with contextlib.closing(with_features(Coordinator(tmp_path))) as coordinator:
        coordinator.records.put_settings(CoordinatorSettings("192.0.2.2"))
        coordinator.records.put_cluster(ClusterRecord(Cluster("v1.36.2"), "cp1", bootstrapped=True))
        coordinator.records.put_host(HostRecord("w1", "worker", "192.0.2.1", FACTS, 0, "node", containerd="2.1"))
        yield coordinator


def report(coordinator: Coordinator, reason: str, *, behind: int = 0) -> None:
    pending = (Pending("a", reasons.OUT_OF_SYNC, "a diff"), Pending("b", reason, "any text"))
    status = NodeStatus(coordinator.publisher.spec("w1").generation - behind, False, FACTS, pending=pending)
    coordinator.sessions.status("w1", status)


async def test_adoption_waits_for_the_comparison_and_lists_only_pods_that_restart(coordinator: Coordinator) -> None:
    phase = CompareHosts(hosts=("w1",))
    report(coordinator, reasons.COMPARING)
    assert isinstance(await phase.run(coordinator), Wait)
    report(coordinator, reasons.POD_WILL_RESTART)
    assert await phase.run(coordinator) == Done("w1: any text")


async def test_containerd_upgrade_fails_only_if_the_current_install_failed(coordinator: Coordinator) -> None:
    phase = UpgradeComponent(hosts=("w1",), component="containerd", version="2.1", requested_at="2026-01-31T12:00:00Z")
    report(coordinator, reasons.RECONCILE_FAILED)
    assert isinstance(await phase.run(coordinator), Wait)
    report(coordinator, reasons.PACKAGE_INSTALL_FAILED, behind=1)
    assert isinstance(await phase.run(coordinator), Wait)
    report(coordinator, reasons.PACKAGE_INSTALL_FAILED)
    with pytest.raises(KubefortError, match="any text"):
        await phase.run(coordinator)
