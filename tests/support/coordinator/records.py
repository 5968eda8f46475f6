"""Store a bootstrapped cluster and its nodes in a coordinator without running an operation."""

from kubefort.model import document
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.cluster import Cluster
from kubefort.v1 import control_pb2
from kubefort_coordinator.core.state.records.documents import ClusterRecord

from tests.support.coordinator.world import Host, World

CLUSTER = ClusterRecord(Cluster("v1.36.2", endpoint="192.0.2.1:6443"), "cp-1", bootstrapped=True)


async def node(world: World, name: str = "w-1") -> Host:
    """Return a worker that has already joined the cluster."""
    world.coordinator.records.put_cluster(CLUSTER)
    world.coordinator.pki.ensure_cluster_keys("ECDSA-P256")
    host = world.host(name)
    id = (await host.enrol(await world.token("worker"))).operation_id
    world.server.runner.abort(id)
    world.coordinator.publisher.update_host(name, stage="node", joined=True, labels={"disk": "ssd"})
    return host


async def seen(world: World) -> Overview:
    async with world.control() as stub:
        answer = await stub.GetOverview(control_pb2.GetOverviewRequest())
    return document.decode(answer.overview, Overview, "overview")
