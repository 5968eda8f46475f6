"""Decide whether an enrolling host may have the name, the pool and the addresses that it claims."""

from typing import NamedTuple

from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.kubeadm.addresses import canonical, service_address
from kubefort.model.network import bgp
from kubefort.model.network.service_addresses import in_pool
from kubefort.model.settings.cluster import CONTROL_PLANE, WORKER, HostEntry
from kubefort.system.retry import within

from kubefort_coordinator.core.api.permissions import is_privileged_label, pool_needs_admin
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import second_address
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord, TokenRecord

NODE_TIMEOUT_S = 10.0


def check_token_name(token: TokenRecord, name: str) -> None:
    """Raise Refused if the token is bound to another host name."""
    if token.host and token.host != name:
        raise Refused(
            f"this token is for the host {token.host}, but this host is named {name}",
            f"run the command on {token.host}, or run `kfctl token create` to get a token for a new host",
        )


def check_replacement(token: TokenRecord, host: HostRecord) -> None:
    """Raise Refused unless an operator created the token to give this enrolled host a new key."""
    if token.host != host.name:
        raise Refused(
            f"{host.name} is already enrolled, and this token is only for new hosts",
            f"run `kfctl node readmit {host.name}` on a control-plane host, then run the command that it prints",
        )


def check_labels(record: ClusterRecord, token: TokenRecord, name: str) -> None:
    """Raise Refused if a new worker would get a label for trusted nodes, unless the token is bound to its name.

    A removed host leaves its labels to the next host of that name, and with them the pods that select them. The tokens
    that `kfctl init` prints admit the hosts in cluster.yaml until the bootstrap has finished.
    """
    trusted_labels = sorted(filter(is_privileged_label, record.labels_and_taints_of(name).labels))
    if trusted_labels and record.bootstrapped and token.role != CONTROL_PLANE and token.host != name:
        label = trusted_labels[0]
        raise Refused(
            f"the name {name} is reserved for a node with the label {label}, and this token is for any new host",
            f"run `kfctl token create --role {token.role} --host {name}`, then run the command that it prints",
        )


def check_passwords(record: ClusterRecord, token: TokenRecord, name: str, records: Records) -> None:
    """Raise Refused if a new host's name or labels select a BGP password, unless an admin created the token."""
    labels = {**token.labels, **record.labels_and_taints_of(name).labels}
    passwords_of_host = bgp.passwords_of(record.cluster.bgp, HostEntry(name, WORKER, labels=labels))
    passwords_of_any_worker = bgp.passwords_of(record.cluster.bgp, HostEntry("", WORKER))
    gets_only_common_passwords = passwords_of_host <= passwords_of_any_worker
    if gets_only_common_passwords:
        return
    creator = records.operator(token.created_by)
    if creator is not None and creator.role != "admin":
        raise Refused(
            f"{name} would receive the password of a BGP peer, and this token was not created by an admin",
            "ask an admin to run `kfctl token create`, then run the command that it prints",
        )


def check_pool(record: ClusterRecord, token: TokenRecord, name: str, records: Records) -> None:
    """Raise Refused unless a new host may join the pool of its token, or no pool if the token has none.

    A host picks its own name, so the name never selects a pool. The entry that the bootstrap has for the name, and
    the pool of a removed host that had it, can only refuse a token for another pool.
    """
    entry = record.entry(name)
    if entry is not None and not record.bootstrapped and entry.pool != token.pool:
        flag = f"--pool {entry.pool}" if entry.pool else f"--role {entry.role}"
        raise Refused(
            f"{name} is in {_describe_pool(entry.pool)} in cluster.yaml, "
            f"but this token is for {_describe_pool(token.pool)}",
            f"run `kfctl token create` with {flag}, then run the command that it prints",
        )
    _check_name_not_reserved(record, token, name)
    if not token.pool:
        return
    if record.cluster.node_pool(token.pool) is None:
        raise Refused(
            f"this token is for the pool {token.pool}, which no longer exists",
            "run `kfctl token create`, then run the command that it prints",
        )
    # The pool may have got its files since the token was created.
    creator = records.operator(token.created_by)
    is_from_admin = creator is not None and creator.role == "admin"
    if not is_from_admin and pool_needs_admin(token.pool, records):
        raise Refused(
            f"the pool {token.pool} has files, credentials or a label for trusted nodes, "
            "and this token was not created by an admin",
            f"ask an admin to run `kfctl token create --pool {token.pool}`, then run the command that it prints",
        )


def _check_name_not_reserved(record: ClusterRecord, token: TokenRecord, name: str) -> None:
    """Raise Refused if a pool reserves the name, unless the token is for that pool or is bound to the name.

    cluster.yaml may still list the name in that pool, and the next `kfctl apply` would then move the new host into it.
    An apply that omits the name does not release it, because a file need not list every host.
    """
    pool = record.cluster.node_pool(record.labels_and_taints_of(name).pool)
    if pool is None or not record.bootstrapped:
        return
    # Only an admin can create a token for a control-plane host, or one that is bound to a name.
    if token.pool == pool.name or token.host == name or token.role == CONTROL_PLANE:
        return
    raise Refused(
        f"the name {name} is reserved for the pool {pool.name}, but this token is for {_describe_pool(token.pool)}",
        f"run `kfctl token create --pool {pool.name}`, then run the command that it prints; to join outside that pool, "
        f"take {name} out of it in cluster.yaml and create the token with --host {name}",
    )


def check_same_pool(token: TokenRecord, host: HostRecord) -> None:
    """Raise Refused if the token that readmits a host is for another pool. With a token for none, it keeps its pool."""
    if token.pool and token.pool != host.pool_name:
        raise Refused(
            f"{host.name} is already enrolled in {_describe_pool(host.pool_name)}, "
            f"but this token is for the pool {token.pool}",
            f"run `kfctl node readmit {host.name}`; to move the host, set its `pool` in cluster.yaml",
        )


def _describe_pool(name: str) -> str:
    return f"the pool {name}" if name else "no pool"


async def check_no_node(coordinator: Coordinator, token: TokenRecord, name: str) -> None:
    """Raise Refused if a Node without an agent has the name, unless the token is bound to that name.

    The name gives access to the Secrets of the Node's pods. Raises Unavailable for a worker if the API is down. A
    control-plane host is admitted then: a recovery needs it, and it receives the CA keys under any name.
    """
    if token.host == name:
        return
    hint = f"run `kfctl token create --role {token.role} --host {name}`, then run the command that it prints"
    try:
        exists = await within(NODE_TIMEOUT_S, _is_node(coordinator, name))
    except (KubefortError, TimeoutError) as error:
        if token.role == CONTROL_PLANE:
            return
        raise Unavailable(
            f"cannot check whether a Node named {name} exists: the Kubernetes API does not respond",
            f"check `kfctl status` and try again, or {hint}",
        ) from error
    if not exists:
        return
    # An adoption keeps the node running. Any later join needs a host on which no kubelet is set up.
    if coordinator.records.require_cluster().bootstrapped:
        hint = (
            f"run `kfctl token create --role {token.role} --host {name}` on a control-plane host; on this host, run "
            "`kubeadm reset` if it joined with kubeadm, which deletes its pods, and then the printed command"
        )
    raise Refused(
        f"a Kubernetes Node named {name} already exists, and this token is only for new hosts",
        f"if this host is that node, {hint}; otherwise rename this host",
    )


async def _is_node(coordinator: Coordinator, name: str) -> bool:
    """Return whether Kubernetes has a Node of this name."""
    if not coordinator.records.require_cluster().bootstrapped:
        return _is_being_adopted(coordinator.records, name)
    if not coordinator.hosts.control_planes():
        return False
    return await coordinator.kubernetes().get("Node", name) is not None


def _is_being_adopted(records: Records, name: str) -> bool:
    """Return whether the latest attempt to create the cluster is an adoption that includes this host."""
    for operation in reversed(records.operations()):
        if operation.state.kind in ("bootstrap", "adopt"):
            return operation.state.kind == "adopt" and name in operation.hosts
    return False


def check_addresses(record: ClusterRecord, host: HostRecord, records: Records) -> None:
    """Raise Refused if one of the host's addresses belongs to the API or another host.

    Addresses end up in certificates and routes. A host runs its own preflight checks, so those prove nothing.
    """
    cluster = record.cluster
    host_addresses = {canonical(address) for address in (host.address, second_address(cluster, host)) if address}
    used_addresses = _used_addresses(record, host, records)
    for address in host_addresses:
        # Every address in a pool is reserved for Services, so the loop below refuses it.
        if in_pool(cluster.service_load_balancer, address):
            used_addresses.append(_UsedAddress(address, "serviceLoadBalancer"))
    for address, owner in used_addresses:
        if address and owner != host.name and canonical(address) in host_addresses:
            raise Refused(f"address {address} is already used by {owner}", "give this host another address")
    _check_not_in_cert_sans(record, host, records)


class _UsedAddress(NamedTuple):
    """An address, and the name of the host or the thing that has it."""

    address: str
    owner: str


def _used_addresses(record: ClusterRecord, host: HostRecord, records: Records) -> list[_UsedAddress]:
    """Return the addresses of the API, and those of hosts that could conflict with `host`."""
    # Kubernetes gives the first address of the Service subnet to the Service "kubernetes".
    used = [_UsedAddress(service_address(record.cluster, 1), "the kubernetes Service")]
    for vip in record.vips:
        used.append(_UsedAddress(vip.address.partition("/")[0], "the virtual IP"))
    # During the bootstrap, the addresses of the expected hosts that have yet to enrol are reserved.
    for entry in record.awaited:
        if entry.address and not records.host(entry.name):
            used.append(_UsedAddress(entry.address, entry.name))
    for similar_host in records.similar_hosts(host.name, host.address, host.facts):
        used.append(_UsedAddress(similar_host.address, similar_host.name))
        if address := second_address(record.cluster, similar_host):
            used.append(_UsedAddress(address, similar_host.name))
    for control_plane in records.control_plane_hosts():
        for address in control_plane.previous_addresses:  # etcd may still list the member there
            used.append(_UsedAddress(address, control_plane.name))
    return used


def _check_not_in_cert_sans(record: ClusterRecord, host: HostRecord, records: Records) -> None:
    """Raise Refused if a new worker's address is in certSans, because its serving certificate cannot have those.

    Virtual IPs and endpoints stay in certSans after they are released, so such an address can look free.
    """
    cluster = record.cluster
    is_new_worker = record.bootstrapped and host.role != CONTROL_PLANE and records.host(host.name) is None
    is_verified = cluster.kubelet_serving_certificates == "verified"
    if is_new_worker and is_verified and canonical(host.address) in map(canonical, cluster.cert_sans):
        raise Refused(
            f"address {host.address} is an address of the API in certSans, so `kubectl logs` would fail on this worker",
            "give this host another address, or apply `kubeletServingCertificates: signed` first",
        )
