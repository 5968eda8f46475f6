"""Fill a coordinator with any number of joined hosts. etcd and the API server are fakes."""

from pathlib import Path
from typing import Any

from kubefort.model.hosts.spec import EtcdMembership
from kubefort.model.hosts.status import Facts
from kubefort.model.settings.cluster import Cluster
from kubefort.pki import identity
from kubefort.pki.identity import Identity
from kubefort_coordinator.core.clients.etcd.client import EtcdClusterMember
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord

from tests.explore.bundles import bundle
from tests.support.coordinator.fakes import FakeKubernetes, Fakes, workload

OLD, NEW = "v1.35.6", "v1.36.2"
PLANES = 3
HOST_SUBNET, POD_SUBNET = "10.0.0.0/16", "10.128.0.0/9"


class QuickKubernetes(FakeKubernetes):
    """A fake API server that does not render specs, so that it adds little to the coordinator's measured load."""

    async def _node(self, name: str) -> dict[str, Any]:
        node = self.nodes.setdefault(name, {"metadata": {"name": name}, "spec": {}})
        host = self.coordinators[-1].records.require_host(name)
        moved = host.node_upgrade is not None and host.node_upgrade.step == "node"
        version = host.node_upgrade.version if moved and host.node_upgrade else host.version or OLD
        node["status"] = {
            "nodeInfo": {"kubeletVersion": version},
            "conditions": [{"type": "Ready", "status": "True"}],
        }
        return node


def names(hosts: int) -> tuple[str, ...]:
    """Return the host names, control planes first."""
    return tuple(f"cp-{i + 1}" if i < PLANES else f"w-{i + 1 - PLANES:04}" for i in range(hosts))


def address_of(index: int) -> str:
    """Return the address of the host at this position in `names`."""
    return f"10.0.{(index + 1) >> 8}.{(index + 1) & 255}"


def fakes() -> Fakes:
    made = Fakes()
    made.kubernetes = QuickKubernetes()
    dns = made.kubernetes.addons["coredns"] = workload(2)
    dns["spec"]["template"] = {"metadata": {"labels": {}}, "spec": {}}  # so that its placement is checked on all nodes
    for id in range(1, PLANES + 1):
        urls = (f"https://10.0.0.{id}:2380",), (f"https://10.0.0.{id}:2379",)
        made.etcd.members_[id] = EtcdClusterMember(id, f"cp-{id}", *urls, False)
    return made


def populate(coordinator: Coordinator, directory: Path, hosts: int) -> dict[str, Identity]:
    """Store the cluster and its hosts, and return each agent's credentials by host name."""
    for version in (OLD, NEW):
        coordinator.bundles.add(bundle(directory / version, version))
    identities, records = {}, coordinator.records
    cluster = Cluster(OLD, endpoint="192.0.2.1:6443", pod_network="routed", pod_subnets=(POD_SUBNET,))
    first = (("cp-1", "https://10.0.0.1:2380"),)
    coordinator.pki.ensure_cluster_keys(cluster.key_algorithm)
    with coordinator.publisher.transaction():
        records.put_cluster(ClusterRecord(cluster, "cp-1", bootstrapped=True))
        for index, name in enumerate(names(hosts)):
            key, address = identity.new_key(), address_of(index)
            request = identity.new_csr(key, name)
            certificate = coordinator.pki.fleet_ca.sign(request, name, (identity.AGENTS,))
            identities[name] = Identity(key, certificate, coordinator.pki.fleet_ca.certificate)
            plane = index < PLANES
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
