"""The configuration file of kubefort-vip on a control-plane host, and the resource that writes it."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import msgspec
from kubefort.errors import InvalidInput
from kubefort.kubeadm.addresses import canonical, host_port, local_api
from kubefort.kubeadm.flags import local_etcd
from kubefort.kubeadm.names import BALANCERS
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.network import vip as vipfile
from kubefort.model.network.bgp import peers_of
from kubefort.model.settings.cluster import VirtualIP
from kubefort.system import files
from kubefort.system.paths import PKI

from kubefort_agent.core.components.component import Context
from kubefort_agent.core.components.network import vip_unit
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import difference
from kubefort_agent.core.resources.secret import CACHE_DIRECTORY, Secret
from kubefort_agent.core.resources.undo_files import RestoreFile, UndoStep
from kubefort_agent.features.service_addresses.resources import service_addresses
from kubefort_agent.features.virtual_ip.handover import LeaveVipGroup
from kubefort_agent.system import Host
from kubefort_agent.system.network.interfaces import interface_of, on_subnet_of, on_subnets_of

HIGHEST_PRIORITY = 254

BALANCED_FALL = 4
"""Consecutive failed checks, each on a new connection, that point to the load balancer rather than one API server."""


class VipInterfaces(NamedTuple):
    """The interface that gets the virtual IP, and the one on which VRRP runs (None if that is the same)."""

    address: str
    vrrp: str | None = None


def interfaces(spec: NodeSpec, vip: VirtualIP, root: Path) -> VipInterfaces:
    """Choose the interfaces for the virtual IP and for VRRP. Raises Unavailable if the host has no suitable one yet.

    VRRP always runs between the hosts' advertise addresses, even if the virtual IP is in another of their networks.
    """
    # The interfaces with a subnet that contains each address, the smallest subnet first.
    node_interfaces = on_subnet_of(spec.node.address, root)
    vip_interfaces = on_subnet_of(vip.address.partition("/")[0], root)

    # A subnet disappears while its link is down. That must not move the address to another network.
    is_vip_placed = bool(vip.interface or vip_interfaces)
    if not node_interfaces or not is_vip_placed:
        previous = _previous_interfaces(vip, root)
        if previous is not None:
            return previous

    # The first argument of VipInterfaces carries the virtual IP. Without `vrrp`, it carries VRRP too.
    if vip.interface:
        if node_interfaces and vip.interface not in node_interfaces:
            return VipInterfaces(vip.interface, vrrp=node_interfaces[0])
        return VipInterfaces(vip.interface)

    node_interface = interface_of(spec.node.address, root)
    if not vip_interfaces:
        return VipInterfaces(node_interface)
    vip_interface = vip_interfaces[0]
    are_in_same_network = vip_interface in node_interfaces and node_interface in vip_interfaces
    if are_in_same_network:
        return VipInterfaces(node_interface)
    return VipInterfaces(vip_interface, vrrp=node_interface)


def _previous_interfaces(vip: VirtualIP, root: Path) -> VipInterfaces | None:
    """Return the interfaces in the current vip.json, or None if there is none or `vip.interface` names another."""
    try:
        current = vipfile.load(root / vipfile.CONFIG_PATH.relative_to("/"))
    except InvalidInput:
        return None
    if vip.interface and vip.interface != current.interface:
        return None
    return VipInterfaces(current.interface, vrrp=current.vrrp_interface or None)


def vip_file(
    spec: NodeSpec, vip: VirtualIP, interface: str, secrets: dict[int, str], vrrp_interface: str | None = None
) -> vipfile.VipFile:
    """Build vip.json. `secrets` maps key ID → hexadecimal secret.

    The preferred holder has the highest priority and is the only host that preempts: it takes the address from a
    running holder, which releases it on receiving the advertisement.
    """
    control_planes = spec.control_planes()
    # The preferred holder is first, and the others follow by name. Close priorities make planned moves fast.
    by_priority = sorted((node.name for node in control_planes), key=lambda name: (name != spec.vip_holder, name))
    priority = HIGHEST_PRIORITY - by_priority.index(spec.node.name)
    peers = tuple(node.address for node in control_planes if node.name != spec.node.name)
    default_prefix = "/128" if ":" in vip.address else "/32"
    addresses = sorted({served.address for served in (vip, *spec.other_vips)})
    cidrs = tuple(address if "/" in address else address + default_prefix for address in addresses)
    other_vrids = {other_vip.vrid for other_vip in spec.other_vips} - {vip.vrid}
    return vipfile.VipFile(
        interface=interface,
        vrrp_interface=vrrp_interface or "",
        addresses=cidrs,
        vrid=vip.vrid,
        other_vrids=tuple(sorted(other_vrids)),
        priority=priority,
        source=spec.node.address,
        peers=peers if vip.transport == "unicast" else (),
        interval_ms=vip.interval_ms,
        preempt=spec.node.name == spec.vip_holder,
        auth=vip_auth(spec, secrets),
        health=vip_health(spec),
    )


def anycast_file(spec: NodeSpec, root: Path) -> vipfile.AnycastFile:
    """Build vip.json for `vip.mode: bgp`."""
    addresses = tuple(dict.fromkeys(canonical(vip.address) for vip in spec.vips))
    routers = [peer.address for peer in peers_of(spec.cluster.bgp, spec.node)]
    interface_names: set[str] = set()
    for names in on_subnets_of((spec.node.address, *addresses, *routers), root):
        interface_names.update(names)
    return vipfile.AnycastFile(
        mode="bgp",
        addresses=addresses,
        source=canonical(spec.node.address),
        peers=tuple(canonical(node.address) for node in spec.control_planes() if node.name != spec.node.name),
        interfaces=tuple(sorted(interface_names)),
        health=vip_health(spec),
        leaving=spec.vip_leaving and len(spec.control_planes()) > 1,
    )


def vip_health(spec: NodeSpec) -> vipfile.VipHealth:
    """Return a health check that follows the clients' path: through the load balancer, once clients use it."""
    cluster = spec.cluster
    move_after_s = cluster.failover.move_after_seconds
    reset_after_s = cluster.failover.reset_after_seconds
    uses_local_etcd = not cluster.external_etcd and "etcd-servers" not in cluster.component("kube-apiserver").extra_args
    direct_check = vipfile.VipHealth(
        url=f"{local_api(spec.node)}/readyz",
        ca_file=f"{PKI}/ca.crt",
        ca_digest=spec.secrets.get("pki/ca.crt", ""),
        move_after_s=move_after_s,
        reset_after_s=reset_after_s,
        etcd=local_etcd(cluster, spec.node.address) if uses_local_etcd else None,
    )
    if spec.balancer is None or cluster.load_balancer not in BALANCERS:
        return direct_check
    # The load balancer first gets the time to avoid a slow API server, and a retry must not wait long for that server.
    return msgspec.structs.replace(
        direct_check,
        url=f"https://{host_port(spec.node.address, spec.balancer.port)}/readyz",
        server_name="kubernetes",
        retry_timeout_ms=2000,
        fall=BALANCED_FALL,
        move_after_s=2 * move_after_s,
        reset_after_s=move_after_s + reset_after_s,
        etcd=None,
    )


def vip_auth(spec: NodeSpec, secrets: dict[int, str]) -> vipfile.VipAuth:
    """Return the authentication settings for advertisements; authentication is off if there are no keys."""
    if not secrets:
        return vipfile.VipAuth()
    keys = tuple(vipfile.VipKey(id=number, secret=secret) for number, secret in sorted(secrets.items()))
    send_key_id = None
    if spec.vip_auth != "receive-only":
        send_key_id = spec.vip_send_key or spec.vip_keys[-1].id
    return vipfile.VipAuth(mode=spec.vip_auth, keys=keys, send_key_id=send_key_id)


@dataclass(frozen=True)
class VipConfig(Resource):
    """/etc/kubefort/vip.json. The keys are read from the cached files that earlier Secret resources write."""

    spec: NodeSpec
    vip: VirtualIP
    key = "virtual IP"

    @property
    def watched(self) -> tuple[Path, ...]:
        return (vipfile.CONFIG_PATH,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        try:
            content = self._content(host)
        except FileNotFoundError as error:
            return (f"{vipfile.CONFIG_PATH}: {error.filename} is missing",)
        return difference(host.path(vipfile.CONFIG_PATH), vipfile.CONFIG_PATH, content, 0o600, secret=True)

    async def apply(self, host: Host) -> None:
        files.write(host.path(vipfile.CONFIG_PATH), self._content(host), 0o600)

    async def undo(self, host: Host) -> tuple[UndoStep, ...]:
        return (RestoreFile(str(vipfile.CONFIG_PATH)), LeaveVipGroup())

    def _content(self, host: Host) -> bytes:
        if self.vip.mode == "bgp":
            return vipfile.encode(anycast_file(self.spec, host.root))
        secrets = {key.id: host.path(CACHE_DIRECTORY / key.secret).read_bytes().hex() for key in self.spec.vip_keys}
        interface, vrrp = interfaces(self.spec, self.vip, host.root)
        return vipfile.encode(vip_file(self.spec, self.vip, interface, secrets, vrrp))


def virtual_ip(context: Context) -> Iterator[Resource]:
    """Yield the keys, the configuration and the unit of kubefort-vip. Each needs the ones before it."""
    spec = context.spec
    if spec.holds_vips:
        yield from (Secret(CACHE_DIRECTORY / key.secret, key.secret) for key in spec.vip_keys)
        yield VipConfig(spec, spec.vips[0])
        yield vip_unit(context)
    # After the unit of the API's address, so that no failure here can keep that from starting.
    yield from service_addresses(context)
