"""Fill a coordinator with any number of joined hosts. etcd and Kubernetes are the simulator's."""

from collections.abc import Mapping
from pathlib import Path

from kubefort.model.hosts.spec import EtcdMembership
from kubefort.model.hosts.status import Facts
from kubefort.model.settings.cluster import Cluster
from kubefort.pki import identity
from kubefort.pki.identity import Identity
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord
from kubefort_coordinator.lifecycle.backups import etcd_data

from tests.explore.bundles import bundle
from tests.explore.objects import deployment
from tests.support.coordinator.control_plane import ControlPlane

OLD, NEW = "v1.35.6", "v1.36.2"
PLANES = 3
HOST_SUBNET, POD_SUBNET = "10.0.0.0/16", "10.128.0.0/9"
_READY = {
    "deployments": ("replicas", "updatedReplicas", "readyReplicas", "availableReplicas"),
    "daemonsets": ("desiredNumberScheduled", "updatedNumberScheduled", "numberReady", "numberAvailable"),
}


class FleetControlPlane(ControlPlane):
    """A cluster whose add-ons are always ready and have no pods, so that it adds little to the measured load."""

    def __init__(self) -> None:
        super().__init__()
        self.api.add(deployment("coredns", namespace="kube-system"))
        self.api.add({**deployment("kube-proxy", namespace="kube-system"), "kind": "DaemonSet"})

    def follow(self, coordinator: Coordinator) -> None:
        """Also put back the marker of etcd's data, which a restart of this process has lost."""
        super().follow(coordinator)
        record, data = coordinator.records.cluster(), self.etcd.data
        if record is not None and record.revision_time:
            marker = etcd_data.utc(record.revision_time).encode(), record.revision
            data.keys[f"{etcd_data.PREFIX}{record.data_id}".encode()] = marker
            data.revision = max(data.revision, record.revision)

    def run_controllers(self) -> None:
        for resource, counts in _READY.items():
            for workload in self.api.all(resource):
                status = dict.fromkeys(counts, workload["spec"].get("replicas", 2))
                status["observedGeneration"] = workload["metadata"]["generation"]
                self.api.put(resource, {**workload, "status": status})
        for pod in self.api.all("pods"):  # those of connectivity checks
            self.api._pod(pod)


def names(hosts: int) -> tuple[str, ...]:
    """Return the host names, control planes first."""
    return tuple(f"cp-{i + 1}" if i < PLANES else f"w-{i + 1 - PLANES:04}" for i in range(hosts))


def address_of(index: int) -> str:
    """Return the address of the host at this position in `names`."""
    return f"10.0.{(index + 1) >> 8}.{(index + 1) & 255}"


def populate(coordinator: Coordinator, directory: Path, hosts: int) -> dict[str, Identity]:
    """Store two bundles, a cluster and this many hosts. Return each agent's credentials by host name."""
    for version in (OLD, NEW):
        coordinator.bundles.add(bundle(directory / version, version))
    cluster = Cluster(OLD, endpoint="192.0.2.1:6443", pod_network="routed", pod_subnets=(POD_SUBNET,))
    return store_joined(coordinator, cluster, {name: address_of(index) for index, name in enumerate(names(hosts))})


def store_joined(coordinator: Coordinator, cluster: Cluster, addresses: Mapping[str, str]) -> dict[str, Identity]:
    """Store a bootstrapped cluster, whose control-plane hosts are cp-1, cp-2, ... Return the agents' credentials."""
    identities, records = {}, coordinator.records
    first = (("cp-1", f"https://{addresses['cp-1']}:2380"),)
    coordinator.pki.ensure_cluster_keys(cluster.key_algorithm)
    with coordinator.publisher.transaction():
        records.put_cluster(ClusterRecord(cluster, "cp-1", bootstrapped=True))
        for index, (name, address) in enumerate(addresses.items()):
            key = identity.new_key()
            request = identity.new_csr(key, name)
            certificate = coordinator.pki.fleet_ca.sign(request, name, (identity.AGENTS,))
            identities[name] = Identity(key, certificate, coordinator.pki.fleet_ca.certificate)
            plane = name.startswith("cp-")
            records.put_host(
                HostRecord(
                    name,
                    "control-plane" if plane else "worker",
                    address,
                    Facts(name, f"machine-{name}", address),
                    index,
                    "node",
                    (identity.certificate_hash(certificate),),
                    etcd=EtcdMembership(first, "new" if index == 0 else "existing") if plane else None,
                    joined=True,
                )
            )
    return identities
