"""Completion of an upgrade: hosts remove the old artifacts in the background."""

from kubefort_coordinator.core.engine.phase import DONE
from kubefort_coordinator.core.state.records.documents import UpgradeRecord
from kubefort_coordinator.lifecycle.upgrade.cluster_phases import CompleteUpgrade

from tests.explore.templates import OLD


def test_completion_is_idempotent_and_does_not_wait_for_hosts(cluster):
    coordinator = cluster.coordinator
    coordinator.publisher.update_cluster(upgrade=UpgradeRecord("v1.34.3", OLD, ("cp1",)))
    cluster.host("cp1").is_stuck = True
    coordinator.publisher.update_host("cp1", labels={"a": "b"})
    cluster.do(CompleteUpgrade().run(coordinator))
    assert coordinator.records.require_cluster().upgrade.done
    seen = coordinator.changed.count
    assert cluster.do(CompleteUpgrade().run(coordinator)) is DONE
    assert coordinator.changed.count == seen
