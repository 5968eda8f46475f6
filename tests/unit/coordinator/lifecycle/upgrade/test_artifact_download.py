"""Upgrade artifacts: control-plane hosts download one at a time, and workers concurrently."""

from kubefort_coordinator.core.engine.phase import DONE, Wait
from kubefort_coordinator.core.state.records.documents import UpgradeRecord
from kubefort_coordinator.lifecycle.upgrade.cluster_phases import DistributeArtifacts
from msgspec.structs import replace

from tests.explore.templates import NEW, OLD


def test_one_control_plane_at_a_time_and_workers_at_once(simulate):
    def downloading():
        return [host.name for host in cluster.hosts if host.spec.upgrade is not None]

    cluster = simulate(3, 1)
    for host in cluster.hosts:
        host.edit_status = lambda spec, status: replace(status, converged=False) if spec.upgrade else status
    cluster.coordinator.publisher.update_cluster(upgrade=UpgradeRecord(OLD, NEW, ("cp1", "cp2", "cp3"), (("w1",),)))
    phase, order = DistributeArtifacts(version=NEW), []
    for host in cluster.hosts:
        assert isinstance(cluster.do(phase.run(cluster.coordinator)), Wait)
        order.append(downloading())
        host.edit_status = None
        cluster.wait()
    assert order[:3] == [["cp1", "w1"], ["cp1", "cp2", "w1"], ["cp1", "cp2", "cp3", "w1"]]
    assert cluster.do(phase.run(cluster.coordinator)) is DONE
