"""Starting nodes, including in a resumed bootstrap."""

from pathlib import Path

from kubefort.model.hosts.status import Facts
from kubefort.model.settings.cluster import Cluster
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord
from kubefort_coordinator.lifecycle.join.nodes import StartNodes
from kubefort_coordinator.registry import with_features


async def test_existing_worker_node_does_not_wait_for_a_local_api_server(tmp_path: Path) -> None:
    coordinator = with_features(Coordinator(tmp_path))
    coordinator.records.put_cluster(ClusterRecord(Cluster("v1.36.2"), "cp1"))
    facts = Facts(hostname="w1", machine_id="w1", address="192.0.2.9")
    coordinator.records.put_host(HostRecord("w1", "worker", facts.address, facts, 1, stage="node"))
    assert await StartNodes(hosts=("w1",)).run(coordinator) is DONE
    coordinator.close()
