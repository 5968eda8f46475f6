"""The routes to the pods of all other hosts."""

from __future__ import annotations

import errno
import ipaddress
import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import InvalidInput, KubefortError
from kubefort.model.routes import pack_network, pack_route

from kubefort_agent.host import Host
from kubefort_agent.host.routes import is_within
from kubefort_agent.resources.base import Resource
from kubefort_agent.resources.undo import RemoveRoute, Undo

SHOWN = 10
"""The most routes that a diff lists."""


@dataclass(frozen=True)
class PodRoutes(Resource):
    """The routes of the cluster's route table (`Host.route_file`), as one resource however many hosts there are.

    Attributes:
        subnets: The pod subnets. No route outside them is added or removed.
        own: The host's own pod CIDRs, which get no route.
        peers: (CIDR, gateway) for the peers in the spec.
    """

    check_interval_s: ClassVar[float] = 45.0  # the kernel reports most changes at once
    subnets: tuple[str, ...]
    own: tuple[str, ...] = ()
    peers: tuple[tuple[str, str], ...] = ()

    @property
    def key(self) -> str:
        return "pod-routes"

    async def diff(self, host: Host) -> tuple[str, ...]:
        changes, present, invalid = self._compare(host)
        lines = [*invalid[:SHOWN], *(_describe(each, changes[each], present) for each in list(changes)[:SHOWN])]
        if more := len(invalid) + len(changes) - len(lines):
            lines.append(f"and {more} more routes")
        return (*lines, *(() if host.route_file.is_saved else ("the route table is not saved",)))

    async def apply(self, host: Host) -> None:
        changes, _, invalid = self._compare(host)
        _change(host, changes, invalid)

    def follow(self, host: Host, changed: Iterable[str]) -> None:
        """Apply the table's routes to the CIDRs `changed`, without reading the kernel's. Raises like `apply`."""
        wanted = self._wanted(host)
        _change(host, *self._packed({cidr: wanted.get(cidr, "") for cidr in changed}))

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return tuple(map(RemoveRoute, self.subnets))

    def _wanted(self, host: Host) -> dict[str, str]:
        wanted = host.route_file.routes | dict(self.peers)
        for cidr in self.own:
            wanted.pop(cidr, None)
        return wanted

    def _packed(self, routes: Mapping[str, str]) -> tuple[dict[bytes, bytes], list[str]]:
        """Return the valid routes in the kernel's format, and a message for each of the others."""
        subnets, packed, invalid = tuple(map(pack_network, self.subnets)), {}, []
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

    def _compare(self, host: Host) -> tuple[dict[bytes, bytes], dict[bytes, bytes], list[str]]:
        """Return the changes to make, the kernel's gateways by destination, and the invalid routes."""
        (wanted, invalid), found = self._packed(self._wanted(host)), host.routes.read()
        correct = {each.destination for each in found if wanted.get(each.destination) == each.gateway}
        changes = {destination: via for destination, via in wanted.items() if destination not in correct}
        if host.route_file.table is not None:  # without the table, any route may still be needed
            subnets = tuple(map(pack_network, self.subnets))
            unwanted = (each.destination for each in found if each.is_own and each.destination not in wanted)
            changes |= {each: b"" for each in unwanted if is_within(each, subnets)}
        return changes, {each.destination: each.gateway for each in found if each.destination in changes}, invalid


def _change(host: Host, changes: dict[bytes, bytes], invalid: list[str]) -> None:
    failed = host.routes.change(changes)
    host.route_file.save()
    if failed or invalid:
        first = next((_failure(each, changes[each], code) for each, code in failed.items()), None) or invalid[0]
        more = len(failed) + len(invalid) - 1
        raise KubefortError(first + (f" (and {more} more routes)" if more else ""))


def _subnet(destination: bytes) -> str:
    return f"{ipaddress.ip_address(destination[:-1])}/{destination[-1]}"


def _describe(destination: bytes, gateway: bytes, present: Mapping[bytes, bytes]) -> str:
    found = f"goes via {ipaddress.ip_address(present[destination])}" if destination in present else "is missing"
    expected = f"via {ipaddress.ip_address(gateway)}" if gateway else "no route"
    return f"route {_subnet(destination)}: {found}, expected {expected}"


def _failure(destination: bytes, gateway: bytes, code: int) -> str:
    if not gateway:
        return f"cannot remove the route to {_subnet(destination)}: {os.strerror(code)}"
    is_remote = code in (errno.ENETUNREACH, errno.EHOSTUNREACH)
    why = "pod network `routed` requires all hosts on the same subnet" if is_remote else os.strerror(code)
    return f"cannot add route to {_subnet(destination)} via {ipaddress.ip_address(gateway)}: {why}"
