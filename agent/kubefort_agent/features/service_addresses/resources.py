"""The Service addresses in the configuration of kubefort-vip, and the resource that writes them."""

import contextlib
import ipaddress
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec
from kubefort.errors import InvalidInput, Unavailable
from kubefort.kubeadm.run_modes import holds_service_addresses
from kubefort.model.hosts.spec import NodeSpec, VipKeyReference
from kubefort.model.network import vip, vip_services
from kubefort.model.network.service_addresses import (
    ALL_NETWORKS,
    AddressPool,
    AddressRange,
    ServiceAddress,
    ServiceLoadBalancer,
    parse_address,
    parse_range,
    pool_of,
)
from kubefort.model.network.vip_services import CONFIG_PATH, AnnouncedAddress, ServicesFile, SharedAddress
from kubefort.system import file_status, files

from kubefort_agent.core.components.component import Context
from kubefort_agent.core.components.network import vip_unit
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import difference
from kubefort_agent.core.resources.secret import CACHE_DIRECTORY, Secret
from kubefort_agent.core.resources.undo_files import RestoreFile, UndoStep
from kubefort_agent.features.service_addresses.withdrawal import WithdrawServiceAddresses
from kubefort_agent.system import Host
from kubefort_agent.system.network.interfaces import device_with, interface_of, on_subnets_of, subnets

ADVERTISEMENT_HINT = "give the pools `mode: bgp`, or set a pool's `interface` to an interface that all hosts share"


def service_keys(spec: NodeSpec) -> tuple[VipKeyReference, ...]:
    """Return the accepted keys, the one that this host signs with first."""
    return (spec.service_key, *spec.other_service_keys) if spec.service_key else ()


def canonical(address: str) -> str:
    return str(parse_address(address))


def services_file(spec: NodeSpec, secrets: dict[int, str], root: Path) -> ServicesFile:
    """Build vip-services.json. `secrets` maps key ID → hexadecimal secret. Raises Unavailable without an interface."""
    settings = spec.cluster.service_load_balancer or ServiceLoadBalancer(())
    vrrp_interface = _vrrp_interface(spec, root)
    layer2 = [address for address in spec.service_addresses if not address.bgp]
    interfaces_by_address = on_subnets_of([address.address for address in layer2], root)
    shared = []
    for address, on_subnet in zip(layer2, interfaces_by_address, strict=True):
        interface = _choose_interface(settings, address.address, on_subnet, vrrp_interface)
        shared.append(_shared_address(spec, address, interface))
    announced = tuple(_announced_address(address) for address in spec.service_addresses if address.bgp)
    keys = tuple(vip.VipKey(id=number, secret=secret) for number, secret in sorted(secrets.items()))
    return ServicesFile(
        interface=vrrp_interface,
        source=canonical(spec.node.address),
        second_address=canonical(spec.node.second_address) if spec.node.second_address else "",
        vrid=settings.vrid,
        unresponsive_s=float(spec.cluster.failover.reset_after_seconds),
        auth=vip.VipAuth(mode="enforce", keys=keys, send_key_id=service_keys(spec)[0].id),
        addresses=tuple(shared),
        announced=announced or msgspec.UNSET,
    )


def _shared_address(spec: NodeSpec, address: ServiceAddress, interface: str | None) -> SharedAddress:
    return SharedAddress(
        address=canonical(address.address),
        interface=interface or "",
        candidates=_in_node_family(spec, address.candidates),
        draining=_in_node_family(spec, address.draining),
        revision=address.revision,
        local=bool(address.health_check_node_port),
    )


def _announced_address(address: ServiceAddress) -> AnnouncedAddress:
    ipv6 = ":" in address.address
    return AnnouncedAddress(
        address=canonical(address.address),
        local=bool(address.health_check_node_port),
        leaving=not address.candidates,
        peers=tuple(canonical(peer) for peer in address.peers if (":" in peer) == ipv6),
    )


def _choose_interface(
    settings: ServiceLoadBalancer, address: str, on_subnet: list[str], vrrp_interface: str
) -> str | None:
    """Choose the interface for a layer 2 address. `on_subnet` are those whose subnet contains it.

    An address in none of the host's subnets gets None, unless its pool names an interface: a host that answered for it
    in the wrong network would keep it from a host in the right one.
    """
    pool = pool_of(settings, address) or settings  # an address in no pool gets the top-level `interface`
    if pool.interface:
        return pool.interface
    if vrrp_interface in on_subnet:
        return vrrp_interface
    return on_subnet[0] if on_subnet else None


def usable_networks(settings: ServiceLoadBalancer, root: Path) -> tuple[str, ...]:
    """Return the CIDRs in which this host can hold the addresses of layer 2 pools.

    Those are the host's subnets that overlap a pool, and the ranges of the pools that name one of its interfaces.
    """
    pools = [pool for pool in settings.all_pools if pool.mode == "layer2"]
    if not pools:
        return ()
    on_named_interface = [
        pool for pool in pools if pool.interface and file_status.exists(root / "sys/class/net" / pool.interface)
    ]
    if len(on_named_interface) == len(pools):
        return ALL_NETWORKS

    networks = _subnets_overlapping(_ranges_of([pool for pool in pools if not pool.interface]), root)
    for first, last in _ranges_of(on_named_interface):
        networks += [str(network) for network in ipaddress.summarize_address_range(first, last)]
    return tuple(networks[:256])  # the limit of NodeStatus.service_networks


def _ranges_of(pools: list[AddressPool]) -> list[AddressRange]:
    ranges = []
    for pool in pools:
        ranges += [parse_range(address) for address in pool.addresses]
    return ranges


def _subnets_overlapping(ranges: list[AddressRange], root: Path) -> list[str]:
    overlapping = set()
    for route in subnets(root):
        subnet_range = AddressRange(route.network[0], route.network[-1])
        if any(subnet_range.overlaps(pool_range) for pool_range in ranges):
            overlapping.add(str(route.network))
    return sorted(overlapping)


def _in_node_family(spec: NodeSpec, addresses: tuple[str, ...]) -> tuple[str, ...]:
    """Leave out nodes of the other IP family. Probes keep them from holding an address together with this host."""
    return tuple(canonical(address) for address in addresses if (":" in address) == (":" in spec.node.address))


def _vrrp_interface(spec: NodeSpec, root: Path) -> str:
    """Return the interface on which this host exchanges advertisements with the others. Raises Unavailable."""
    try:
        return interface_of(spec.node.address, root)
    except Unavailable as error:
        # A subnet disappears while its link is down, so keep the interface of the current file.
        with contextlib.suppress(InvalidInput):
            current = vip_services.load(root / CONFIG_PATH.relative_to("/"))
            if current and current.interface != "lo":
                return current.interface
        settings = spec.cluster.service_load_balancer
        if settings and settings.named_interface:
            return settings.named_interface
        # The address is on lo, or is a /32. BGP needs no advertisements between the hosts.
        if all(address.bgp for address in spec.service_addresses):
            device = device_with(spec.node.address)
            if device:
                return device
        raise Unavailable(error.message, ADVERTISEMENT_HINT) from error


@dataclass(frozen=True)
class ServiceAnnouncements(Resource):
    """The routes that kubefort-vip writes for the addresses of BGP pools. The agent only cleans up after it."""

    key = "Service announcements"

    async def diff(self, host: Host) -> tuple[str, ...]:
        return ()

    async def apply(self, host: Host) -> None:
        return

    async def undo(self, host: Host) -> tuple[UndoStep, ...]:
        return (WithdrawServiceAddresses(),)


@dataclass(frozen=True)
class ServicesConfig(Resource):
    """/etc/kubefort/vip-services.json. The keys are read from the cached files that earlier Secret resources write."""

    spec: NodeSpec
    key = "Service addresses"
    watched = (CONFIG_PATH,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        try:
            content = self._content(host)
        except FileNotFoundError as error:
            return (f"{CONFIG_PATH}: {error.filename} is missing",)
        return difference(host.path(CONFIG_PATH), CONFIG_PATH, content, 0o600, secret=True)

    async def apply(self, host: Host) -> None:
        files.write(host.path(CONFIG_PATH), self._content(host), 0o600)

    async def undo(self, host: Host) -> tuple[UndoStep, ...]:
        return (RestoreFile(str(CONFIG_PATH)), RestoreFile(str(vip_services.FORWARDING_PATH)))

    def _content(self, host: Host) -> bytes:
        keys = service_keys(self.spec)
        secrets = {key.id: host.path(CACHE_DIRECTORY / key.secret).read_bytes().hex() for key in keys}
        return msgspec.json.encode(services_file(self.spec, secrets, host.root)) + b"\n"


def service_addresses(context: Context) -> Iterator[Resource]:
    """Yield the keys and the configuration of the Service addresses, and the unit if the virtual IP has not."""
    spec = context.spec
    if holds_service_addresses(spec):
        yield from (Secret(CACHE_DIRECTORY / key.secret, key.secret) for key in service_keys(spec))
        if any(address.bgp for address in spec.service_addresses):
            yield ServiceAnnouncements()
        yield ServicesConfig(spec)
        if not spec.vips:
            yield vip_unit(context)
