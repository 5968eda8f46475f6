"""The routes to the pods of all other hosts.

Addresses and destinations of type bytes are in the kernel's format. A destination is an address followed by one
byte with the prefix length.
"""

import errno
import ipaddress
import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple

from kubefort.errors import InvalidInput, KubefortError
from kubefort.model.network.routes import pack_network, pack_route
from kubefort.model.network.tunnel import DEVICE, TunnelUse

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.route_choice import Reach, pack
from kubefort_agent.core.resources.undo import RemoveRoute, Undo
from kubefort_agent.system import Host
from kubefort_agent.system.network import neighbors, tunnel
from kubefort_agent.system.network.routes import KernelRoute, is_within
from kubefort_agent.system.network.tunnel import Tunnel

MAX_SHOWN_ROUTES = 10
"""The most routes that a diff lists."""


_NO_GATEWAY = b""
"""In place of a gateway, this means that the route is to be removed."""


@dataclass
class RouteChanges:
    """The changes that make the kernel's routes match the cluster's route table.

    Attributes:
        direct: Destination → the gateway to set, or _NO_GATEWAY.
        invalid: A message for each route that the host refuses.
        tunneled: Destination → the gateway to set on the tunnel device.
        current_gateways: The gateways that the kernel has now for those destinations.
        tunnel: None if the host needs none.
        has_table: Whether the host has the table. Without it, any route and the tunnel may still be needed.
    """

    direct: dict[bytes, bytes]
    invalid: list[str]
    tunneled: dict[bytes, bytes] = field(default_factory=dict)
    current_gateways: dict[bytes, bytes] = field(default_factory=dict)
    tunnel: Tunnel | None = None
    has_table: bool = False


class _RemoteRoutes(NamedTuple):
    """The routes to hosts that are not neighbors, as destination → next hop, and the tunnel for them, if any."""

    next_hops: dict[bytes, bytes]
    tunnel: Tunnel | None


@dataclass(frozen=True)
class PodRoutes(Resource):
    """The routes of the cluster's route table (`Host.route_file`), as one resource however many hosts there are.

    A route to a host that is no neighbor (see route_choice.py) leads through the tunnel, which exists only while
    there is such a route.

    Attributes:
        subnets: The pod subnets. No route outside them is added or removed.
        own_cidrs: The host's own pod CIDRs, which get no route.
        peers: (CIDR, gateway) for the peers in the spec.
        addresses: The host's advertise address, and that of the other IP family.
        use: How the tunnel is used. With "send", routes lead through it. Otherwise the pods on other subnets get no
            route, because the network's routers know them. If it is empty, the host has no tunnel at all.
        always_tunnel: Whether neighbors are reached through the tunnel too.
    """

    check_interval_s: ClassVar[float] = 45.0  # the kernel reports most changes at once
    subnets: tuple[str, ...]
    own_cidrs: tuple[str, ...] = ()
    peers: tuple[tuple[str, str], ...] = ()
    addresses: tuple[str, ...] = ()
    use: TunnelUse = "send"
    always_tunnel: bool = False
    key = "pod-routes"

    async def diff(self, host: Host) -> tuple[str, ...]:
        async with host.routes.lock:
            changes = await self._compare(host)
            lines = await _describe_tunnel_changes(changes)
        lines += _describe_route_changes(changes)
        if not host.route_file.is_saved:
            lines.append("the route table is not saved")
        return tuple(lines)

    async def apply(self, host: Host) -> None:
        async with host.routes.lock:
            await self._apply(host)

    async def _apply(self, host: Host, *, probe_only_new: bool = False) -> None:
        old_tunnel_index = tunnel.index()
        await _apply_changes(host, await self._compare(host, probe_only_new=probe_only_new))
        if not old_tunnel_index:
            return
        # If the host's address has changed, the tunnel device was just replaced, and its routes are gone.
        new_tunnel_index = tunnel.index()
        if new_tunnel_index and new_tunnel_index != old_tunnel_index:
            await _apply_changes(host, await self._compare(host))

    async def follow(self, host: Host, changed: Iterable[str]) -> None:
        """Apply the table's routes to the CIDRs `changed`. Raises like `apply`.

        While all hosts of a large cluster are neighbors, this neither reads the kernel's routes nor probes a new host.
        """
        async with host.routes.lock:
            wanted = self._wanted_routes(host)
            is_large_cluster = len(wanted) > neighbors.SAMPLE * len(self.subnets)
            if host.routes.are_all_direct and is_large_cluster:
                routes, invalid = self._pack_routes({cidr: wanted.get(cidr) for cidr in changed})
                new_gateways = set(routes.values()) - {_NO_GATEWAY}
                reach = Reach.find(host.routes, self._packed_addresses, new_gateways)
                new_hosts_are_neighbors = reach.direct.keys() == new_gateways
                if new_hosts_are_neighbors:
                    await _apply_changes(host, RouteChanges(direct=routes, invalid=invalid))
                    return
            await self._apply(host, probe_only_new=True)

    async def all_routes(self, host: Host) -> RouteChanges:
        """Return every route that the host needs, and its tunnel, whether or not the kernel has them."""
        async with host.routes.lock:
            return await self._plan(host, host.routes.read(), tunnel.index(), probe_only_new=False)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return tuple(RemoveRoute(subnet) for subnet in self.subnets)

    @property
    def _packed_addresses(self) -> list[bytes]:
        return [pack(address) for address in self.addresses]

    @property
    def _packed_subnets(self) -> list[bytes]:
        return [pack_network(subnet) for subnet in self.subnets]

    def _wanted_routes(self, host: Host) -> dict[str, str]:
        """Return CIDR → gateway for all other hosts. The peers in the spec take precedence over the table."""
        wanted = host.route_file.routes | dict(self.peers)
        for cidr in self.own_cidrs:
            wanted.pop(cidr, None)
        return wanted

    def _pack_routes(self, routes: Mapping[str, str | None]) -> tuple[dict[bytes, bytes], list[str]]:
        """Return the valid routes in the kernel's format, and a message for each of the others.

        `routes` maps each CIDR to its gateway, or to None if the route is to be removed.
        """
        subnets = self._packed_subnets
        packed = {}
        invalid = []
        for cidr, via in routes.items():
            try:
                if via:
                    destination, gateway = pack_route(cidr, via)
                else:
                    destination = pack_network(cidr)
                    gateway = _NO_GATEWAY
            except InvalidInput as error:
                invalid.append(error.message)
                continue
            if is_within(destination, subnets):
                packed[destination] = gateway
            elif via:  # the removal of such a route is ignored
                invalid.append(f"route {cidr} is outside the pod subnets {', '.join(self.subnets)}")
        return packed, invalid

    async def _compare(self, host: Host, *, probe_only_new: bool = False) -> RouteChanges:
        """Return the changes that the kernel needs. For `probe_only_new`, see `_plan`."""
        kernel_routes = host.routes.read()
        tunnel_index = tunnel.index()
        changes = await self._plan(host, kernel_routes, tunnel_index, probe_only_new=probe_only_new)
        self._subtract_kernel_routes(changes, kernel_routes, tunnel_index)
        if tunnel_index and not changes.has_table:
            # Leave the existing tunnel alone: one that is set up for the spec's few peers would drop all other hosts.
            changes.tunnel = None
            changes.tunneled = {}
        return changes

    async def _plan(
        self, host: Host, kernel_routes: Iterable[KernelRoute], tunnel_index: int, *, probe_only_new: bool
    ) -> RouteChanges:
        """Return all wanted routes, and update `are_all_direct` and `mtu_to_hosts` in `host.routes`.

        With `probe_only_new`, the neighbors that have been probed before are not probed again.
        """
        wanted, invalid = self._pack_routes(self._wanted_routes(host))
        gateways = set(wanted.values())
        reach = Reach.find(host.routes, self._packed_addresses, gateways)
        # Until the coordinator has sent its route table, only the few peers in the spec are known.
        has_table = host.route_file.table is not None
        if has_table:
            host.neighbors.keep(gateways)  # forget the hosts that have left
        if self.always_tunnel:
            reach.remote |= gateways
        else:
            # A probe finds the hosts that are behind a router although the kernel's route to them looks direct.
            reach.remote |= await host.neighbors.behind_router(reach.direct, only_new=probe_only_new)

        tunneled_now = {
            route.destination for route in kernel_routes if route.is_own and _is_on_tunnel(route, tunnel_index)
        }
        remote = self._plan_remote_routes(wanted, reach, tunneled_now)
        host.routes.are_all_direct = not remote.next_hops
        host.routes.mtu_to_hosts = self._smallest_mtu(reach.mtu(gateways), remote.tunnel)

        direct = {destination: via for destination, via in wanted.items() if destination not in remote.next_hops}
        changes = RouteChanges(direct=direct, invalid=invalid, tunnel=remote.tunnel, has_table=has_table)
        if self.use == "send":  # otherwise the remote pods get no route, because the network's routers know them
            changes.tunneled = remote.next_hops
        return changes

    def _plan_remote_routes(
        self, wanted: Mapping[bytes, bytes], reach: Reach, tunneled_now: set[bytes]
    ) -> _RemoteRoutes:
        """Pick the wanted routes whose hosts are not neighbors. `tunneled_now` has the destinations on the tunnel."""
        all_are_neighbors = not reach.remote and len(reach.direct) >= len(set(wanted.values()))
        if not self.addresses or all_are_neighbors:
            return _RemoteRoutes(next_hops={}, tunnel=None)
        advertise_address = self._packed_addresses[0]
        host_addresses = self._host_addresses(wanted, advertise_address)
        next_hops = {}
        for destination, host_address in host_addresses.items():
            gateway = wanted[destination]
            # If it is unknown whether the host is a neighbor, its route stays as it is.
            if reach.is_remote(host_address, gateway, default=destination in tunneled_now):
                next_hops[destination] = tunnel.next_hop(host_address, gateway)
        if not next_hops or not self.use:  # an empty `use` means that this host has no tunnel
            return _RemoteRoutes(next_hops, tunnel=None)
        host_by_next_hop = {next_hop: host_addresses[destination] for destination, next_hop in next_hops.items()}
        wanted_tunnel = Tunnel(
            local=advertise_address,
            hosts=frozenset(host_addresses.values()),
            hops=host_by_next_hop,
            cidrs=self.own_cidrs,
            subnets=self.subnets,
            path_mtu=reach.mtu(host_by_next_hop.values()),
            is_on_loopback=reach.is_on_loopback,
        )
        return _RemoteRoutes(next_hops, wanted_tunnel)

    def _smallest_mtu(self, route_mtu: int, wanted_tunnel: Tunnel | None) -> int:
        """Return the smaller of `route_mtu` and the MTU of a tunnel that pods send through. 0 means unknown."""
        mtus = [route_mtu]
        if wanted_tunnel and self.use == "send":
            mtus.append(wanted_tunnel.mtu)
        return min((mtu for mtu in mtus if mtu), default=0)

    def _subtract_kernel_routes(
        self, changes: RouteChanges, kernel_routes: Iterable[KernelRoute], tunnel_index: int | None
    ) -> None:
        """Drop the routes that the kernel already has from `changes`, and add the removal of obsolete routes."""
        wanted_destinations = changes.direct.keys() | changes.tunneled.keys()
        subnets = self._packed_subnets
        for route in kernel_routes:
            pending = changes.tunneled if _is_on_tunnel(route, tunnel_index) else changes.direct
            if route.gateway and pending.get(route.destination) == route.gateway:
                # The route is already right.
                del pending[route.destination]
            elif route.destination in wanted_destinations:
                # The destination is wanted, but through another gateway or device.
                changes.current_gateways[route.destination] = route.gateway
            elif route.is_own and changes.has_table and is_within(route.destination, subnets):
                # Kubefort has added the route, and the table no longer has it: remove it.
                changes.direct[route.destination] = _NO_GATEWAY
                changes.current_gateways[route.destination] = route.gateway

    def _host_addresses(self, routes: Mapping[bytes, bytes], advertise_address: bytes) -> dict[bytes, bytes]:
        """Return destination → the address of its host, in the IP family of this host's advertise address.

        A route's gateway is in the family of its destination. For a route of the other family, the host is found by
        position: the IPv4 and the IPv6 CIDR of a host are at the same position in their pod subnets.
        """
        # The length of a packed value tells its IP family.
        subnet_by_length = {len(subnet): subnet for subnet in self._packed_subnets}
        positions = {cidr: _position_in_subnet(cidr, subnet_by_length[len(cidr)]) for cidr in routes}
        address_by_position = {
            positions[cidr]: gateway for cidr, gateway in routes.items() if len(gateway) == len(advertise_address)
        }
        addresses = {}
        for cidr, gateway in routes.items():
            if len(gateway) == len(advertise_address):
                addresses[cidr] = gateway
            elif positions[cidr] in address_by_position:
                addresses[cidr] = address_by_position[positions[cidr]]
        return addresses


def _position_in_subnet(cidr: bytes, subnet: bytes) -> int:
    """Return how many CIDRs of this size come before it in the subnet: 3 for 10.244.3.0/24 in 10.244.0.0/16."""
    address = cidr[:-1]
    prefix_length = cidr[-1]
    offset = int.from_bytes(address, "big") - int.from_bytes(subnet[:-1], "big")
    host_bits = 8 * len(address) - prefix_length
    return offset >> host_bits


def _is_on_tunnel(route: KernelRoute, tunnel_index: int | None) -> bool:
    return bool(tunnel_index) and route.device == tunnel_index


async def _apply_changes(host: Host, changes: RouteChanges) -> None:
    """Change the routes and the tunnel. Raises KubefortError afterwards if any route has failed or is invalid."""
    # The direct routes come first, so that a tunnel that cannot be set up does not block them.
    errno_by_destination = host.routes.change(changes.direct)
    try:
        if changes.tunnel:
            tunnel_index = await changes.tunnel.apply()
            errno_by_destination |= host.routes.change(changes.tunneled, tunnel_index)
        elif changes.has_table and await tunnel.exists():
            await tunnel.remove()
    finally:
        host.route_file.save()
        host.neighbors.save()
    if errno_by_destination or changes.invalid:
        raise KubefortError(_summarize_failures(changes, errno_by_destination))


def _summarize_failures(changes: RouteChanges, errno_by_destination: Mapping[bytes, int]) -> str:
    """Describe the first route that has failed or is invalid, and count the others."""
    if errno_by_destination:
        destination, code = next(iter(errno_by_destination.items()))
        gateways = changes.direct | changes.tunneled
        message = _describe_failure(destination, gateways[destination], code)
    else:
        message = changes.invalid[0]
    other_count = len(errno_by_destination) + len(changes.invalid) - 1
    return f"{message} (and {other_count} more routes)" if other_count else message


def format_destination(destination: bytes) -> str:
    return f"{ipaddress.ip_address(destination[:-1])}/{destination[-1]}"


async def _describe_tunnel_changes(changes: RouteChanges) -> list[str]:
    if changes.tunnel:
        return await changes.tunnel.difference()
    if changes.has_table and await tunnel.exists():
        return [f"{DEVICE}: exists, expected no tunnel"]
    return []


def _describe_route_changes(changes: RouteChanges) -> list[str]:
    """Return diff lines for the first invalid and the first differing routes, and one that counts the others."""
    destinations = list(changes.direct | changes.tunneled)
    lines = changes.invalid[:MAX_SHOWN_ROUTES]
    lines += [_describe_change(destination, changes) for destination in destinations[:MAX_SHOWN_ROUTES]]
    omitted_count = len(changes.invalid) + len(destinations) - len(lines)
    if omitted_count:
        lines.append(f"and {omitted_count} more routes")
    return lines


def _describe_change(destination: bytes, changes: RouteChanges) -> str:
    current_gateway = changes.current_gateways.get(destination)
    wanted_gateway = changes.tunneled.get(destination) or changes.direct[destination]
    actual = f"goes via {ipaddress.ip_address(current_gateway)}" if current_gateway else "is missing"
    expected = f"via {ipaddress.ip_address(wanted_gateway)}" if wanted_gateway else "no route"
    if destination in changes.tunneled:
        expected += f" on {DEVICE}"
    return f"route {format_destination(destination)}: {actual}, expected {expected}"


def _describe_failure(destination: bytes, gateway: bytes, code: int) -> str:
    if not gateway:
        return f"cannot remove the route to {format_destination(destination)}: {os.strerror(code)}"
    is_unreachable = code in (errno.ENETUNREACH, errno.EHOSTUNREACH)
    reason = "this host has no route to that address" if is_unreachable else os.strerror(code)
    return f"cannot add route to {format_destination(destination)} via {ipaddress.ip_address(gateway)}: {reason}"
