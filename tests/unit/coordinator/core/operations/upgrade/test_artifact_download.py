"""Upgrade artifacts: control-plane hosts download one at a time, and workers concurrently."""

from pathlib import Path

from kubefort_coordinator.core.engine.phase import DONE, Wait
from kubefort_coordinator.core.operations.upgrade.cluster_phases import DistributeArtifacts
from kubefort_coordinator.core.state.records.documents import UpgradeRecord

from tests.support.coordinator.simulated_hosts import HOSTS, Fleet

NEW = "v1.37.0"


def downloading(fleet: Fleet) -> list[str]:
    return [host.name for host in fleet.coordinator.records.hosts() if host.node_upgrade is not None]


async def test_one_control_plane_at_a_time_and_workers_at_once(tmp_path: Path) -> None:
    fleet = Fleet(tmp_path)
    try:
        await fleet.until_reported()
        for name in (*HOSTS, "w1"):
            fleet.coordinator.publisher.update_host(name, joined=True)
        await fleet.until_reported()
        fleet.coordinator.publisher.update_cluster(upgrade=UpgradeRecord("v1.36.2", NEW, HOSTS, (("w1",),)))
        fleet.deaf = {*HOSTS, "w1"}
        phase = DistributeArtifacts(version=NEW)
        order = []
        for name in HOSTS:
            assert isinstance(await phase.run(fleet.coordinator), Wait)
            order.append(downloading(fleet))
            fleet.take_up(name, fleet.coordinator.publisher.spec(name))
        assert order == [["cp1", "w1"], ["cp1", "cp2", "w1"], ["cp1", "cp2", "cp3", "w1"]]
        fleet.take_up("w1", fleet.coordinator.publisher.spec("w1"))
        assert await phase.run(fleet.coordinator) is DONE
    finally:
        await fleet.close()
