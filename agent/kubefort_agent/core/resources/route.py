"""The routes to the pods of all other hosts."""

from __future__ import annotations

import errno
import ipaddress
import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.errors import InvalidInput, KubefortError
from kubefort.model.network.routes import pack_network, pack_route
from kubefort.model.network.tunnel import DEVICE, TunnelUse

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.route_choice import Reach, pack
from kubefort_agent.core.resources.undo import RemoveRoute, Undo
from kubefort_agent.system import Host
from kubefort_agent.system.network import neighbors, tunnel
from kubefort_agent.system.network.routes import is_within
from kubefort_agent.system.network.tunnel import Tunnel

SHOWN = 10
"""The most routes that a diff lists."""


@dataclass
class _RouteChanges:
    """How the kernel differs from the table.

    Attributes:
        direct, tunneled: Destination → the gateway to set, or in `direct` b"" to remove the route.
        present: The kernel's gateways for those destinations.
        invalid: A message for each route that the host refuses.
        tunnel: None if the host needs none.
        is_complete: Whether the host has the table. Without it, any route and the tunnel may still be needed.
    """

    direct: dict[bytes, bytes]
    invalid: list[str]
    tunneled: dict[bytes, bytes] = field(default_factory=dict)
    present: dict[bytes, bytes] = field(default_factory=dict)
    tunnel: Tunnel | None = None
    is_complete: bool = False


@dataclass(frozen=True)
class PodRoutes(Resource):
    """The routes of the cluster's route table (`Host.route_file`), as one resource however many hosts there are.

    A route to a host that is no neighbor (see route_choice.py) leads through the tunnel, which exists only while
    there is such a route.

    Attributes:
        subnets: The pod subnets. No route outside them is added or removed.
        own: The host's own pod CIDRs, which get no route.
        peers: (CIDR, gateway) for the peers in the spec.
        addresses: The host's advertise address, and that of the other IP family.
        use: Unless it is "send", the pods on other subnets get no route, because the network's routers know them.
        always_tunnel: Whether neighbors are reached through the tunnel too.
    """

    check_interval_s: ClassVar[float] = 45.0  # the kernel reports most changes at once
    subnets: tuple[str, ...]
    own: tuple[str, ...] = ()
    peers: tuple[tuple[str, str], ...] = ()
    addresses: tuple[str, ...] = ()
    use: TunnelUse = "send"
    always_tunnel: bool = False
    key = "pod-routes"

    async def diff(self, host: Host) -> tuple[str, ...]:
        async with host.routes.lock:
            plan = await self._compare(host)
            others = await plan.tunnel.difference() if plan.tunnel else []
            if not plan.tunnel and plan.is_complete and await tunnel.exists():
                others.append(f"{DEVICE}: exists, expected no tunnel")
        changes = plan.direct | plan.tunneled
        lines = [*plan.invalid[:SHOWN], *(_describe(change, plan) for change in list(changes)[:SHOWN])]
        if more := len(plan.invalid) + len(changes) - len(lines):
            lines.append(f"and {more} more routes")
        return (*others, *lines, *(() if host.route_file.is_saved else ("the route table is not saved",)))

    async def apply(self, host: Host) -> None:
        async with host.routes.lock:
            await self._apply(host)

    async def _apply(self, host: Host, *, only_new: bool = False) -> None:
        device = tunnel.index()
        await _change(host, await self._compare(host, only_new=only_new))
        if device and tunnel.index() not in (0, device):  # a new address replaced the device, and its routes are gone
            await _change(host, await self._compare(host))

    async def follow(self, host: Host, changed: Iterable[str]) -> None:
        """Apply the table's routes to the CIDRs `changed`. Raises like `apply`.

        While all hosts of a large cluster are neighbors, this neither reads the kernel's routes nor probes a new host.
        """
        async with host.routes.lock:
            wanted = self._wanted(host)
            if host.routes.are_all_direct and len(wanted) > neighbors.SAMPLE * len(self.subnets):
                plan = _RouteChanges(*self._packed({cidr: wanted.get(cidr, "") for cidr in changed}))
                added = set(filter(None, plan.direct.values()))
                if Reach.find(host.routes, list(map(pack, self.addresses)), added).direct.keys() == added:
                    await _change(host, plan)
                    return
            await self._apply(host, only_new=True)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return tuple(map(RemoveRoute, self.subnets))

    def _wanted(self, host: Host) -> dict[str, str]:
        wanted = host.route_file.routes | dict(self.peers)
        for cidr in self.own:
            wanted.pop(cidr, None)
        return wanted

    def _packed(self, routes: Mapping[str, str]) -> tuple[dict[bytes, bytes], list[str]]:
        """Return the valid routes in the kernel's format, and a message for each of the others."""
        subnets = tuple(map(pack_network, self.subnets))
        packed = {}
        invalid = []
        for cidr, via in routes.items():
            try:
                destination, gateway = pack_route(cidr, via) if via else (pack_network(cidr), b"")
            except InvalidInput as error:
                invalid.append(error.message)
                continue
            if is_within(destination, subnets):
                packed[destination] = gateway
            elif via:
                invalid.append(f"route {cidr} is outside the pod subnets {', '.join(self.subnets)}")
        return packed, invalid

    async def _compare(self, host: Host, *, only_new: bool = False) -> _RouteChanges:
        (wanted, invalid), found = self._packed(self._wanted(host)), host.routes.read()
        own = list(map(pack, self.addresses))
        others = set(wanted.values())
        reach = Reach.find(host.routes, own, others)
        device = tunnel.index()
        plan = _RouteChanges({}, invalid, is_complete=host.route_file.table is not None)
        if plan.is_complete:
            host.neighbors.keep(others)
        reach.remote |= (
            others if self.always_tunnel else await host.neighbors.behind_router(reach.direct, only_new=only_new)
        )
        remote: dict[bytes, bytes] = {}
        if own and (reach.remote or len(reach.direct) < len(others)):
            hosts = self._hosts(wanted, own[0])
            before = {each.destination for each in found if each.is_own and device and each.device == device}
            for destination, address in hosts.items():
                # Unknown is no reason to change a route.
                if reach.is_remote(address, wanted[destination], default=destination in before):
                    remote[destination] = tunnel.next_hop(address, wanted.pop(destination))
            if remote and self.use:
                hops = {hop: hosts[destination] for destination, hop in remote.items()}
                mtu = reach.mtu(hops.values())
                allowed = frozenset(hosts.values())
                plan.tunnel = Tunnel(own[0], allowed, hops, self.own, self.subnets, mtu, reach.is_on_loopback)
        host.routes.are_all_direct = not remote
        limits = (reach.mtu(others), plan.tunnel.mtu if plan.tunnel and self.use == "send" else 0)
        host.routes.mtu_to_hosts = min(filter(None, limits), default=0)
        plan.direct = dict(wanted)
        plan.tunneled = dict(remote) if self.use == "send" else {}
        needed = plan.direct.keys() | plan.tunneled.keys()
        subnets = tuple(map(pack_network, self.subnets))
        for each in found:
            changes = plan.tunneled if device and each.device == device else plan.direct
            if each.gateway and changes.get(each.destination) == each.gateway:
                del changes[each.destination]
            elif each.destination in needed:
                plan.present[each.destination] = each.gateway
            elif each.is_own and plan.is_complete and is_within(each.destination, subnets):
                plan.direct[each.destination] = b""
                plan.present[each.destination] = each.gateway
        if device and not plan.is_complete:  # a tunnel for the spec's few peers would drop all other hosts
            plan.tunnel = None
            plan.tunneled = {}
        return plan

    def _hosts(self, routes: Mapping[bytes, bytes], local: bytes) -> dict[bytes, bytes]:
        """Return destination → the address of its host in the IP family of `local`.

        The table has only each route's own family. But a host's CIDRs have the same position in both pod subnets.
        """
        starts = {len(each): int.from_bytes(each[:-1], "big") for each in map(pack_network, self.subnets)}

        def position(cidr: bytes) -> int:
            return int.from_bytes(cidr[:-1], "big") - starts[len(cidr)] >> 8 * len(cidr[:-1]) - cidr[-1]

        at = {position(cidr): via for cidr, via in routes.items() if len(via) == len(local)}
        found = {cidr: via if len(via) == len(local) else at.get(position(cidr)) for cidr, via in routes.items()}
        return {cidr: address for cidr, address in found.items() if address}


async def _change(host: Host, plan: _RouteChanges) -> None:
    failed = host.routes.change(plan.direct)  # first, so that a tunnel that cannot be set up does not block them
    try:
        if plan.tunnel:
            failed |= host.routes.change(plan.tunneled, await plan.tunnel.apply())
        elif plan.is_complete and await tunnel.exists():
            await tunnel.remove()
    finally:
        host.route_file.save()
        host.neighbors.save()
    if failed or plan.invalid:
        changes = plan.direct | plan.tunneled
        first = next((_failure(each, changes[each], code) for each, code in failed.items()), None) or plan.invalid[0]
        more = len(failed) + len(plan.invalid) - 1
        raise KubefortError(first + (f" (and {more} more routes)" if more else ""))


def _subnet(destination: bytes) -> str:
    return f"{ipaddress.ip_address(destination[:-1])}/{destination[-1]}"


def _describe(destination: bytes, plan: _RouteChanges) -> str:
    present = plan.present.get(destination)
    gateway = plan.tunneled.get(destination) or plan.direct[destination]
    found = f"goes via {ipaddress.ip_address(present)}" if present else "is missing"
    expected = f"via {ipaddress.ip_address(gateway)}" if gateway else "no route"
    return f"route {_subnet(destination)}: {found}, expected {expected}" + f" on {DEVICE}" * (
        destination in plan.tunneled
    )


def _failure(destination: bytes, gateway: bytes, code: int) -> str:
    if not gateway:
        return f"cannot remove the route to {_subnet(destination)}: {os.strerror(code)}"
    is_remote = code in (errno.ENETUNREACH, errno.EHOSTUNREACH)
    why = "this host has no route to that address" if is_remote else os.strerror(code)
    return f"cannot add route to {_subnet(destination)} via {ipaddress.ip_address(gateway)}: {why}"
