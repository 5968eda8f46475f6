"""Decide whether an enrolling host may have the name and addresses that it claims."""

from __future__ import annotations

from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.kubeadm.addresses import canonical, service_address
from kubefort.model.network import bgp
from kubefort.model.network.service_addresses import in_pool
from kubefort.model.settings.cluster import CONTROL_PLANE, WORKER, HostEntry
from kubefort.system.retry import within

from kubefort_coordinator.core.api.permissions import is_privileged_label
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import second_address
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord, TokenRecord

NODE_TIMEOUT_S = 10.0


def check_token_name(token: TokenRecord, name: str) -> None:
    """Raise Refused if the token is bound to another host name."""
    if token.host not in ("", name):
        raise Refused(
            f"this token is for the host {token.host}, but this host is named {name}",
            f"run the command on {token.host}, or run `kfctl token create` to get a token for a new host",
        )


def check_replacement(token: TokenRecord, known: HostRecord) -> None:
    """Raise Refused unless an operator created the token to give this enrolled host a new key."""
    if token.host != known.name:
        raise Refused(
            f"{known.name} is already enrolled, and this token is only for new hosts",
            f"run `kfctl node readmit {known.name}` on a control-plane host, then run the command that it prints",
        )


def check_labels(record: ClusterRecord, token: TokenRecord, name: str) -> None:
    """Raise Refused if a new worker would get a label for trusted nodes, unless the token is bound to its name.

    A removed host leaves its labels to the next host of that name, and with them the pods that select them. The tokens
    that `kfctl init` prints admit the hosts in cluster.yaml until the bootstrap has finished.
    """
    trusted = sorted(filter(is_privileged_label, record.labels_and_taints_of(name).labels))
    if trusted and record.bootstrapped and token.role != CONTROL_PLANE and token.host != name:
        raise Refused(
            f"the name {name} is reserved for a node with the label {trusted[0]}, and this token is for any new host",
            f"run `kfctl token create --role {token.role} --host {name}`, then run the command that it prints",
        )


def check_passwords(record: ClusterRecord, token: TokenRecord, name: str, records: Records) -> None:
    """Raise Refused if a new host's name or labels select a BGP password, unless an admin created the token."""
    labels = {**token.labels, **record.labels_and_taints_of(name).labels}
    settings = record.cluster.bgp
    own, common = (
        bgp.passwords_of(settings, each) for each in (HostEntry(name, WORKER, labels=labels), HostEntry("", WORKER))
    )
    if own - common and (creator := records.operator(token.created_by)) and creator.role != "admin":
        raise Refused(
            f"{name} would receive the password of a BGP peer, and this token was not created by an admin",
            "ask an admin to run `kfctl token create`, then run the command that it prints",
        )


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
    if exists:
        raise Refused(
            f"a Kubernetes Node named {name} already exists, and this token is only for new hosts",
            f"if this host is that node, {hint}; otherwise rename this host",
        )


async def _is_node(coordinator: Coordinator, name: str) -> bool:
    if not coordinator.records.require_cluster().bootstrapped:
        origins = [
            operation
            for operation in coordinator.records.operations()
            if operation.state.kind in ("bootstrap", "adopt")
        ]
        return any(origin.state.kind == "adopt" and name in origin.hosts for origin in origins[-1:])
    return bool(coordinator.hosts.control_planes()) and await coordinator.kubernetes().get("Node", name) is not None


def check_addresses(record: ClusterRecord, host: HostRecord, records: Records) -> None:
    """Raise Refused if one of the host's addresses belongs to the API or another host.

    Addresses end up in certificates and routes. A host runs its own preflight checks, so those prove nothing.
    """
    cluster = record.cluster
    owners = [(service_address(cluster, 1), "the kubernetes Service")]
    owners += [(vip.address.partition("/")[0], "the virtual IP") for vip in record.vips]
    owners += [(each.address, each.name) for each in record.awaited if each.address and not records.host(each.name)]
    for other in records.similar_hosts(host.name, host.address, host.facts):
        owners += [(other.address, other.name), (second_address(cluster, other) or "", other.name)]
    for other in records.control_plane_hosts():  # etcd may still list the member there
        owners += [(each, other.name) for each in other.previous_addresses]
    own = {canonical(each) for each in (host.address, second_address(cluster, host)) if each}
    owners += [(each, "serviceLoadBalancer") for each in own if in_pool(cluster.service_load_balancer, each)]
    for address, owner in owners:
        if address and owner != host.name and canonical(address) in own:
            raise Refused(f"address {address} is already used by {owner}", "give this host another address")
    # The released virtual IPs and endpoints stay there, and a worker's serving certificate cannot have them.
    is_new_worker = record.bootstrapped and host.role != CONTROL_PLANE and records.host(host.name) is None
    is_verified = cluster.kubelet_serving_certificates == "verified"
    if is_new_worker and is_verified and canonical(host.address) in map(canonical, cluster.cert_sans):
        raise Refused(
            f"address {host.address} is an address of the API in certSans, so `kubectl logs` would fail on this worker",
            "give this host another address, or apply `kubeletServingCertificates: signed` first",
        )
