"""Check that the virtual IP and its VRID are unused on this network before the host can claim them."""

import asyncio
import functools
from collections.abc import Iterator

import msgspec
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.network.service_addresses import AddressPool, ServiceLoadBalancer, parse_range
from kubefort.model.network.vip import VipProbe
from kubefort.model.settings.cluster import ACROSS_SUBNETS_HINT, CONTROL_PLANE, VirtualIP

from kubefort_agent.core.resources.route_choice import pack
from kubefort_agent.features.service_addresses.resources import ADVERTISEMENT_HINT
from kubefort_agent.features.virtual_ip.resources import VipInterfaces, interfaces, vip_file
from kubefort_agent.system import Host, facts
from kubefort_agent.system.network import neighbors
from kubefort_agent.system.network.interfaces import assigned, interface_of, on_subnet_of
from kubefort_agent.system.network.routes import Match
lazy from kubefort_agent.vip.probe import probe

LISTEN_S = 1.3
"""How long to listen. Most VRRP routers advertise once a second, and kubefort-vip ten times a second."""

_WITHOUT_LAYER_2 = "set `vip.mode: bgp` and `bgp`, or use `loadBalancer: local` without `vip`"


async def virtual_ip(host: Host, spec: NodeSpec) -> list[Check]:
    """Listen for VRRP advertisements and probe the address (VirtualIP). The probe is not repeated once it passes."""
    vip = spec.cluster.vip
    checks = list(unusable_pools(host, spec, spec.cluster.service_load_balancer))
    if vip is None:
        return checks
    if spec.is_control_plane:
        # The members of a running cluster hold the address, and monitor it.
        has_other_members = len(spec.control_planes()) > 1
        checks += await _check_vip(host, spec, vip, member_may_hold=has_other_members, this_host_may_hold=False)
    elif vip.mode == "bgp":
        checks += inside_subnets(host, spec, vip)
    return checks


async def next_virtual_ip(host: Host, spec: NodeSpec, vip: VirtualIP) -> list[Check]:
    """Check on a member of a running cluster that it can serve `vip`, together with the address that it serves now."""
    is_served = any(served.address == vip.address for served in spec.vips)
    spec_with_one_vip = msgspec.structs.replace(spec, other_vips=())
    checks = await _check_vip(host, spec_with_one_vip, vip, member_may_hold=is_served, this_host_may_hold=is_served)
    if is_served or not spec.runs_vrrp or _has_error(checks):
        return checks
    current_vip = spec.vips[0]
    current_interface = interfaces(spec, current_vip, host.root).address
    new_interface = interfaces(spec, vip, host.root).address
    if new_interface == current_interface:
        return checks
    message = (
        f"virtual IP {vip.address} would be on {new_interface}, but {current_vip.address} is on {current_interface}; "
        "to change both the address and the interface, apply `vip: null` first"
    )
    return [Check("VirtualIP-Interface", "error", message)]


def _has_error(checks: list[Check]) -> bool:
    return any(check.severity == "error" for check in checks)


async def _check_vip(
    host: Host, spec: NodeSpec, vip: VirtualIP, *, member_may_hold: bool, this_host_may_hold: bool
) -> list[Check]:
    """Check that this host can serve `vip`. The flags say who may have its address without that being a conflict."""
    address = vip.address.partition("/")[0]
    if not this_host_may_hold and address in facts.addresses():
        message = f"virtual IP {address} is already assigned to this host"
        return [Check("VirtualIP-Address", "error", message, f"ip address del {address} dev DEVICE")]
    if (":" in address) != (":" in spec.node.address):
        message = f"virtual IP {address} and host address {spec.node.address} are in different IP families"
        hint = "pass --vip=ADDRESS with an address in the hosts' subnet"
        return [Check("VirtualIP-Address", "error", message, hint)]
    if vip.mode == "bgp":
        return inside_subnets(host, spec, vip)
    if subnet_errors := await across_subnets(host, spec, vip):
        return subnet_errors
    try:
        chosen = interfaces(spec, vip, host.root)
        link_checks = unusable_link(host, spec, vip, chosen.address)
        if _has_error(link_checks):
            return link_checks
        listen = functools.partial(_listen_for_conflicts, spec, vip, chosen, member_may_hold=member_may_hold)
        # Once there was no conflict, listen again only if the settings or the interface change.
        conflicts = await host.cached_check(address, (vip, chosen.address), listen)
        return [*link_checks, *outside_subnets(host, vip), *conflicts]
    except KubefortError as error:
        return [Check("VirtualIP-Interface", "error", error.message, error.hint)]


def _route_to(host: Host, spec: NodeSpec, address: str) -> Match | None:
    """Return the route from the advertise address to `address`, or None if there is none or the IP families differ."""
    source = pack(spec.node.address)
    destination = pack(address.partition("/")[0])
    if len(source) != len(destination):
        return None
    return host.routes.lookup(source, (destination,)).get(destination)


def _other_control_planes(spec: NodeSpec) -> dict[str, str]:
    """Return address → name."""
    return {node.address: node.name for node in (*spec.peers, *spec.candidates) if node.role == CONTROL_PLANE}


async def across_subnets(host: Host, spec: NodeSpec, vip: VirtualIP) -> list[Check]:
    """Report control-plane hosts that VRRP does not reach, so that two hosts would hold the address."""
    local_device = assigned().get(pack(spec.node.address))
    if not local_device:  # the check Address reports that
        return []
    # If the advertise address is in no subnet, VRRP runs on `vip.interface`.
    if not on_subnet_of(spec.node.address, host.root):
        if local_device == "lo" and not vip.interface:
            message = f"a layer 2 virtual IP needs a shared subnet, but the address {spec.node.address} is on lo"
            return [Check("VirtualIP-Subnet", "error", message, _WITHOUT_LAYER_2)]
        if vip.interface and vip.transport == "multicast":  # multicast needs no route
            return []
    return await _check_paths_to_control_planes(host, spec, vip)


async def _check_paths_to_control_planes(host: Host, spec: NodeSpec, vip: VirtualIP) -> list[Check]:
    """Report the first other control-plane host that is behind a router, or that multicast does not reach."""
    name_by_address = _other_control_planes(spec)
    if not name_by_address:
        return []
    routes = {address: _route_to(host, spec, address) for address in name_by_address}
    routable = [pack(address) for address, route in routes.items() if route]
    are_all_direct = all(route and not route.has_gateway for route in routes.values())
    wait_s = neighbors.FIRST_WAIT_S if are_all_direct else neighbors.WAIT_S
    # For each host that answers: whether a router has lowered the TTL on the way.
    passed_router = await asyncio.to_thread(neighbors.probe, pack(spec.node.address), routable, wait_s)

    for address, route in routes.items():
        problem = f"a layer 2 virtual IP cannot move to {name_by_address[address]} ({address})"
        # An answer outweighs the route: the gateway of some clouds keeps the TTL, so unicast advertisements pass it.
        # For a host that has not answered, the route decides.
        if route is None or passed_router.get(pack(address), route.has_gateway):
            message = f"{problem}, which this host reaches only through a router"
            return [Check("VirtualIP-Subnet", "error", message, ACROSS_SUBNETS_HINT)]
        if vip.transport == "multicast" and not route.is_on_link:
            message = f"{problem}, to which {route.devices[0].name} delivers no multicast"
            return [Check("VirtualIP-Subnet", "error", message, "set `vip.transport: unicast` in cluster.yaml")]
    return []


def unusable_link(host: Host, spec: NodeSpec, vip: VirtualIP, interface: str) -> list[Check]:
    """Report an interface on which the address cannot be announced or moved. A single host may get only a warning."""
    device = host.routes.device(interface)
    is_only_control_plane = not _other_control_planes(spec)
    if device and not device.has_neighbors:
        message = f"virtual IP {vip.address} would be on {interface}, which has no ARP to tell others who holds it"
        may_be_intended = is_only_control_plane and vip.interface  # the operator may have routed it here
        return [Check("VirtualIP-Interface", "warning" if may_be_intended else "error", message, _WITHOUT_LAYER_2)]
    route = _route_to(host, spec, vip.address)
    is_behind_gateway = route is not None and route.has_gateway
    address = vip.address.partition("/")[0]
    if is_only_control_plane and is_behind_gateway and interface in on_subnet_of(address, host.root):
        message = f"the subnet of virtual IP {vip.address} is routed through a gateway, so it may never leave this host"
        return [Check("VirtualIP-Subnet", "warning", message, f"for more control-plane hosts, {_WITHOUT_LAYER_2}")]
    return []


def unusable_pools(host: Host, spec: NodeSpec, settings: ServiceLoadBalancer | None) -> Iterator[Check]:
    """Report the layer 2 pools of Service addresses that this host cannot share with the others."""
    if settings is None:
        return
    for pool in settings.all_pools:
        if pool.mode != "layer2":
            continue
        if check := _check_layer2_pool(host, spec, settings, pool):
            yield check


def _check_layer2_pool(host: Host, spec: NodeSpec, settings: ServiceLoadBalancer, pool: AddressPool) -> Check | None:
    """Return the first reason why this host cannot announce or share the pool's addresses, or None."""
    interface = _interface_of_pool(host, pool)
    device = host.routes.device(interface) if interface else None
    if not device:  # this host holds none of the pool's addresses
        return None
    location = f"the layer 2 pool {pool.name} is on {device.name}"
    hint = "use a pool with `mode: bgp`, or one on another network"
    if not device.has_neighbors:
        return Check("VirtualIP-Interface", "error", f"{location}, which has no ARP to announce its addresses", hint)
    if not settings.named_interface and _is_on_no_link(host, spec.node.address):
        message = f"{location}, but {spec.node.address}, from which VRRP is sent, is in the subnet of no interface"
        return Check("VirtualIP-Interface", "error", message, ADVERTISEMENT_HINT)
    for node in (*spec.peers, *spec.candidates):
        route = _route_to(host, spec, node.address)
        if route and route.has_gateway and device.name in on_subnet_of(node.address, host.root):
            message = f"{location}, where {node.name} is behind a gateway, so both hosts would hold an address"
            return Check("VirtualIP-Subnet", "error", message, hint)
    return None


def _interface_of_pool(host: Host, pool: AddressPool) -> str | None:
    """Return the interface that the pool names, or else the first one in whose subnet a range of the pool begins."""
    if pool.interface:
        return pool.interface
    for address_range in pool.addresses:
        if names := on_subnet_of(str(parse_range(address_range).first), host.root):
            return names[0]
    return None


def _is_on_no_link(host: Host, address: str) -> bool:
    """Return whether the host has the address on lo, or as a /32 without an on-link route."""
    try:
        interface_of(address, host.root)
    except Unavailable:
        return pack(address) in assigned()  # otherwise the check Address reports it
    return False


def inside_subnets(host: Host, spec: NodeSpec, vip: VirtualIP) -> list[Check]:
    """Report an address for BGP that the host's neighbours would look for with ARP or NDP, instead of at a router."""
    route = _route_to(host, spec, vip.address)
    devices = on_subnet_of(vip.address, host.root)
    is_behind_gateway = route is not None and route.has_gateway
    if not devices or is_behind_gateway:
        return []
    message = (
        f"virtual IP {vip.address} is in the subnet of {devices[0]}, where no host answers for it with vip.mode bgp"
    )
    return [Check("VirtualIP-Subnet", "error", message, "set vip.address to an address outside the hosts' subnets")]


def outside_subnets(host: Host, vip: VirtualIP) -> list[Check]:
    """Report an address that no neighbour would ask for. With `vip.interface`, the operator may have routed it here."""
    if on_subnet_of(vip.address.partition("/")[0], host.root):
        return []
    message = f"virtual IP {vip.address} is in no subnet of this host, so other machines may not reach it"
    hint = "pass --vip=ADDRESS with an address in a subnet that `ip route` lists, or set vip.interface"
    hint += "; for an address that routers learn, set `vip.mode: bgp`"
    return [Check("VirtualIP-Subnet", "warning" if vip.interface else "error", message, hint)]


async def _listen_for_conflicts(
    spec: NodeSpec, vip: VirtualIP, chosen: VipInterfaces, *, member_may_hold: bool
) -> tuple[Check, ...]:
    """Report foreign routers with the cluster's VRID, and a machine that has the address."""
    config = vip_file(spec, vip, chosen.address, secrets={}, vrrp_interface=chosen.vrrp)
    observed = await asyncio.to_thread(probe, config, LISTEN_S)
    conflicts = foreign_routers(spec, vip, observed)
    if not member_may_hold:
        conflicts += holder(observed)
    return tuple(conflicts)


def foreign_routers(spec: NodeSpec, vip: VirtualIP, observed: VipProbe) -> list[Check]:
    """Report VRRP routers outside the cluster that use the cluster's VRID."""
    members = {peer.address for peer in spec.peers}
    if members:  # the cluster is running, so its VRID stays
        hint = "change the VRID of that router (keepalived: virtual_router_id)"
    else:
        taken = {router.vrid for router in observed.speakers}
        # The Service addresses need a VRID of their own. Their default stays free, since they can be added later.
        taken.add((spec.cluster.service_load_balancer or ServiceLoadBalancer()).vrid)
        free = [vrid for vrid in range(1, 256) if vrid not in taken]
        higher_free = [vrid for vrid in free if vrid > vip.vrid]
        suggestion = min(higher_free or free, default=1)
        hint = (
            f"set `address: {vip.address}` and `vrid: {suggestion}` under `vip:` in cluster.yaml, "
            "then run `kfctl init` with the same flags and --config=cluster.yaml"
        )
    checks = []
    for router in observed.speakers:
        if router.vrid == vip.vrid and router.address not in members:
            message = (
                f"VRID {vip.vrid} is already in use by VRRP router {router.address} for {', '.join(router.addresses)}"
            )
            checks.append(Check("VirtualIP-VRID", "error", message, hint))
    return checks


def holder(observed: VipProbe) -> list[Check]:
    """Report a host that has the address."""
    if not observed.in_use:
        return []
    hint = "pass --vip=ADDRESS with a free address, or remove this one from that host"
    return [Check("VirtualIP-Address", "error", f"virtual IP {observed.in_use}", hint)]


CHECKS = {"VirtualIP": virtual_ip}
