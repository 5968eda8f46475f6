"""Check that the virtual IP and its VRID are unused on this network before the host can claim them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import msgspec
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.network.service_addresses import ServiceLoadBalancer, parse_range
from kubefort.model.network.vip import VipProbe
from kubefort.model.settings.cluster import ACROSS_SUBNETS_HINT, CONTROL_PLANE, VirtualIP

from kubefort_agent.core.resources.route_choice import pack
from kubefort_agent.features.service_addresses.resources import ADVERTISEMENT_HINT
from kubefort_agent.features.virtual_ip.resources import interfaces, vip_file
from kubefort_agent.system import Host, facts
from kubefort_agent.system.network import neighbors
from kubefort_agent.system.network.interfaces import assigned, interface_of, on_subnet_of
from kubefort_agent.system.network.routes import Match

LISTEN_S = 1.3
"""How long to listen. Most VRRP routers advertise once a second, and kubefort-vip ten times a second."""

_WITHOUT_LAYER_2 = "set `vip.mode: bgp` and `bgp`, or use `loadBalancer: local` without `vip`"


async def virtual_ip(host: Host, spec: NodeSpec) -> list[Check]:
    """Listen for VRRP advertisements and probe the address (VirtualIP). The probe is not repeated once it passes."""
    vip = spec.cluster.vip
    pools = list(unusable_pools(host, spec, spec.cluster.service_load_balancer))
    if vip is None:
        return pools
    if not spec.is_control_plane:
        return pools + (inside_subnets(host, spec, vip) if vip.mode == "bgp" else [])
    # The members of a running cluster hold the address, and monitor it.
    return pools + await _check(host, spec, vip, held=len(spec.control_planes()) > 1, own=False)


async def next_virtual_ip(host: Host, spec: NodeSpec, vip: VirtualIP) -> list[Check]:
    """Check on a member of a running cluster that it can serve `vip`, together with the address that it serves now."""
    held = any(each.address == vip.address for each in spec.vips)
    found = await _check(host, msgspec.structs.replace(spec, other_vips=()), vip, held=held, own=held)
    if held or not spec.runs_vrrp or any(each.severity == "error" for each in found):
        return found
    old, new = (interfaces(spec, each, host.root)[0] for each in (spec.vips[0], vip))
    message = (
        f"virtual IP {vip.address} would be on {new}, but {spec.vips[0].address} is on {old}; "
        "to change both the address and the interface, apply `vip: null` first"
    )
    return [Check("VirtualIP-Interface", "error", message)] if old != new else found


async def _check(host: Host, spec: NodeSpec, vip: VirtualIP, *, held: bool, own: bool) -> list[Check]:
    """Check `vip`, whose address another member may have (`held`), or this host (`own`)."""
    address = vip.address.partition("/")[0]
    if not own and address in facts.addresses():
        message = f"virtual IP {address} is already assigned to this host"
        return [Check("VirtualIP-Address", "error", message, f"ip address del {address} dev DEVICE")]
    if (":" in address) != (":" in spec.node.address):
        message = f"virtual IP {address} and host address {spec.node.address} are in different IP families"
        hint = "pass --vip=ADDRESS with an address in the hosts' subnet"
        return [Check("VirtualIP-Address", "error", message, hint)]
    if vip.mode == "bgp":
        return inside_subnets(host, spec, vip)
    if found := await across_subnets(host, spec, vip):
        return found
    try:
        interface, vrrp = interfaces(spec, vip, host.root)
        found = unusable_link(host, spec, vip, interface)
        if any(each.severity == "error" for each in found):
            return found
        heard = await host.cached_check(address, (vip, interface), lambda: _listen(spec, vip, interface, vrrp, held))
        return [*found, *outside_subnets(host, vip), *heard]
    except KubefortError as error:
        return [Check("VirtualIP-Interface", "error", error.message, error.hint)]


def _route(host: Host, spec: NodeSpec, address: str) -> Match | None:
    own = pack(spec.node.address)
    other = pack(address.partition("/")[0])
    return host.routes.lookup(own, (other,)).get(other) if len(own) == len(other) else None


def _other_control_planes(spec: NodeSpec) -> dict[str, str]:
    return {node.address: node.name for node in (*spec.peers, *spec.candidates) if node.role == CONTROL_PLANE}


async def across_subnets(host: Host, spec: NodeSpec, vip: VirtualIP) -> list[Check]:
    """Report control-plane hosts that VRRP does not reach, so that two hosts would hold the address."""
    own = pack(spec.node.address)
    names = _other_control_planes(spec)
    if not (home := assigned().get(own)):
        return []
    if not on_subnet_of(spec.node.address, host.root):  # VRRP then runs on `vip.interface`
        if home == "lo" and not vip.interface:
            message = f"a layer 2 virtual IP needs a shared subnet, but the address {spec.node.address} is on lo"
            return [Check("VirtualIP-Subnet", "error", message, _WITHOUT_LAYER_2)]
        if vip.interface and vip.transport == "multicast":  # which needs no route
            return []
    if not names:
        return []
    routes = {address: _route(host, spec, address) for address in names}
    probed = [pack(address) for address, route in routes.items() if route]
    is_on_link = all(route and not route.has_gateway for route in routes.values())
    routed = await asyncio.to_thread(
        neighbors.probe, own, probed, neighbors.FIRST_WAIT_S if is_on_link else neighbors.WAIT_S
    )
    for address, route in routes.items():
        start = f"a layer 2 virtual IP cannot move to {names[address]} ({address})"
        # The gateway of some clouds does not lower the TTL, and then unicast advertisements pass it.
        if route is None or routed.get(pack(address), route.has_gateway):
            message = f"{start}, which this host reaches only through a router"
            return [Check("VirtualIP-Subnet", "error", message, ACROSS_SUBNETS_HINT)]
        if vip.transport == "multicast" and not route.is_on_link:
            message = f"{start}, to which {route.devices[0].name} delivers no multicast"
            return [Check("VirtualIP-Subnet", "error", message, "set `vip.transport: unicast` in cluster.yaml")]
    return []


def unusable_link(host: Host, spec: NodeSpec, vip: VirtualIP, interface: str) -> list[Check]:
    """Report an interface on which the address cannot be announced or moved. One host alone needs neither."""
    device = host.routes.device(interface)
    is_alone = not _other_control_planes(spec)
    if device and not device.has_neighbors:
        message = f"virtual IP {vip.address} would be on {interface}, which has no ARP to tell others who holds it"
        is_meant = is_alone and vip.interface  # the operator may have routed it here
        return [Check("VirtualIP-Interface", "warning" if is_meant else "error", message, _WITHOUT_LAYER_2)]
    route = _route(host, spec, vip.address)
    if is_alone and route and route.has_gateway and interface in on_subnet_of(vip.address.partition("/")[0], host.root):
        message = f"the subnet of virtual IP {vip.address} is routed through a gateway, so it may never leave this host"
        return [Check("VirtualIP-Subnet", "warning", message, f"for more control-plane hosts, {_WITHOUT_LAYER_2}")]
    return []


def unusable_pools(host: Host, spec: NodeSpec, settings: ServiceLoadBalancer | None) -> Iterator[Check]:
    """Report layer 2 pools of Service addresses in a subnet of this host in which it cannot share them."""
    if settings is None:
        return
    hint = "use a pool with `mode: bgp`, or one on another network"
    for pool in (each for each in settings.all_pools if each.mode == "layer2"):
        found = (
            name for address in pool.addresses for name in on_subnet_of(str(parse_range(address).first), host.root)
        )
        if not (device := host.routes.device(pool.interface or next(found, ""))):
            continue
        start = f"the layer 2 pool {pool.name} is on {device.name}"
        if not device.has_neighbors:
            yield Check("VirtualIP-Interface", "error", f"{start}, which has no ARP to announce its addresses", hint)
            continue
        if not settings.named_interface and _is_on_no_link(host, spec.node.address):
            message = f"{start}, but {spec.node.address}, from which VRRP is sent, is in the subnet of no interface"
            yield Check("VirtualIP-Interface", "error", message, ADVERTISEMENT_HINT)
            continue
        for node in (*spec.peers, *spec.candidates):
            route = _route(host, spec, node.address)
            if route and route.has_gateway and device.name in on_subnet_of(node.address, host.root):
                message = f"{start}, where {node.name} is behind a gateway, so both hosts would hold an address"
                yield Check("VirtualIP-Subnet", "error", message, hint)
                break


def _is_on_no_link(host: Host, address: str) -> bool:
    """Return whether the host has the address on lo, or as a /32 without an on-link route."""
    try:
        interface_of(address, host.root)
    except Unavailable:
        return pack(address) in assigned()  # otherwise the check Address reports it
    return False


def inside_subnets(host: Host, spec: NodeSpec, vip: VirtualIP) -> list[Check]:
    """Report an address for BGP that the host's neighbours would look for with ARP or NDP, instead of at a router."""
    route = _route(host, spec, vip.address)
    if not (found := on_subnet_of(vip.address, host.root)) or (route and route.has_gateway):
        return []
    message = f"virtual IP {vip.address} is in the subnet of {found[0]}, where no host answers for it with vip.mode bgp"
    return [Check("VirtualIP-Subnet", "error", message, "set vip.address to an address outside the hosts' subnets")]


def outside_subnets(host: Host, vip: VirtualIP) -> list[Check]:
    """Report an address that no neighbour would ask for. With `vip.interface`, the operator may have routed it here."""
    if on_subnet_of(vip.address.partition("/")[0], host.root):
        return []
    message = f"virtual IP {vip.address} is in no subnet of this host, so other machines may not reach it"
    hint = "pass --vip=ADDRESS with an address in a subnet that `ip route` lists, or set vip.interface"
    hint += "; for an address that routers learn, set `vip.mode: bgp`"
    return [Check("VirtualIP-Subnet", "warning" if vip.interface else "error", message, hint)]


async def _listen(spec: NodeSpec, vip: VirtualIP, interface: str, vrrp: str, held: bool) -> tuple[Check, ...]:
    from kubefort_agent.vip.probe import probe  # imported lazily to save memory

    observed = await asyncio.to_thread(probe, vip_file(spec, vip, interface, {}, vrrp), LISTEN_S)
    return (*foreign_routers(spec, vip, observed), *(() if held else holder(observed)))


def foreign_routers(spec: NodeSpec, vip: VirtualIP, observed: VipProbe) -> list[Check]:
    """Report VRRP routers outside the cluster that use the cluster's VRID."""
    members = {peer.address for peer in spec.peers}
    taken = {router.vrid for router in observed.speakers}
    free = next((number for number in range(vip.vrid + 1, 256) if number not in taken), 1)
    hint = (
        "change the VRID of that router (keepalived: virtual_router_id)"
        if members
        else f"set `vrid: {free}` under `vip:` in cluster.yaml, then run `kfctl init --config=cluster.yaml`"
    )
    return [
        Check(
            "VirtualIP-VRID",
            "error",
            f"VRID {vip.vrid} is already in use by VRRP router {router.address} for {', '.join(router.addresses)}",
            hint,
        )
        for router in observed.speakers
        if router.vrid == vip.vrid and router.address not in members
    ]


def holder(observed: VipProbe) -> list[Check]:
    """Report a host that has the address."""
    if not observed.in_use:
        return []
    hint = "pass --vip=ADDRESS with a free address, or remove this one from that host"
    return [Check("VirtualIP-Address", "error", f"virtual IP {observed.in_use}", hint)]


CHECKS = {"VirtualIP": virtual_ip}
