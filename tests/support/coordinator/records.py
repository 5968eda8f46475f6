"""Store a bootstrapped cluster and its nodes in a coordinator without running an operation."""

from kubefort.model import document
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.cluster import Cluster
from kubefort.v1 import control_pb2
from kubefort_coordinator.core.state.records.documents import ClusterRecord

from tests.support.coordinator.loopback import Loopback, Machine

CLUSTER = ClusterRecord(Cluster("v1.36.2", endpoint="192.0.2.1:6443"), "cp-1", bootstrapped=True)


def store_cluster(loopback: Loopback) -> None:
    """Store CLUSTER and its keys. It has no hosts."""
    loopback.coordinator.records.put_cluster(CLUSTER)
    loopback.coordinator.pki.ensure_cluster_keys("ECDSA-P256")


async def node(loopback: Loopback, name: str = "w-1") -> Machine:
    """Return a worker that has already joined the cluster."""
    store_cluster(loopback)
    host = loopback.host(name)
    id = (await host.enrol(await loopback.token("worker"))).operation_id
    loopback.server.runner.abort(id)
    loopback.coordinator.publisher.update_host(name, stage="node", joined=True, labels={"disk": "ssd"})
    return host


async def seen(loopback: Loopback) -> Overview:
    async with loopback.control() as stub:
        answer = await stub.GetOverview(control_pb2.GetOverviewRequest())
    return document.decode(answer.overview, Overview, "overview")
