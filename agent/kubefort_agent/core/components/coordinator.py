"""A coordinator replica on a control-plane host. It connects to etcd with the API server's client certificate."""

from kubefort.kubeadm.addresses import host_port
from kubefort.kubeadm.flags import CLIENT_PORT
from kubefort.model.document import encode
from kubefort.model.hosts.coordinators import Coordinators
from kubefort.model.hosts.spec import NodeSpec
from kubefort.system.paths import COORDINATORS, PKI

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.coordinator import BundleCopy, CoordinatorUnit
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.secret import CACHE_DIRECTORY, Secret


def coordinator(spec: NodeSpec) -> tuple[Resource, ...]:
    """Return the replica's resources. Bundles come first, because it may become the leader as soon as it runs."""
    key_name = f"store-key-{spec.store_epoch}"
    key_file = CACHE_DIRECTORY / key_name
    addresses = tuple(node.address for node in spec.control_planes())
    config = Coordinators(
        epoch=spec.store_epoch,
        address=spec.node.address,
        addresses=addresses,
        key=str(key_file),
        etcd=spec.cluster.external_etcd or _member_urls(addresses, local_address=spec.node.address),
        etcd_files=(f"{PKI}/etcd/ca.crt", f"{PKI}/apiserver-etcd-client.crt", f"{PKI}/apiserver-etcd-client.key"),
    )
    bundles = [BundleCopy(version, parts) for version, parts in spec.bundles.items()]
    return (
        *bundles,
        Secret(key_file, key_name),
        File(COORDINATORS, encode(config)),
        CoordinatorUnit("kubefort-coordinator.service", content=""),
    )


def _member_urls(addresses: tuple[str, ...], local_address: str) -> tuple[str, ...]:
    """Return the client URLs of the etcd members at these addresses, the local member's first."""
    local_first = sorted(addresses, key=lambda address: address != local_address)
    return tuple(f"https://{host_port(address, CLIENT_PORT)}" for address in local_first)
