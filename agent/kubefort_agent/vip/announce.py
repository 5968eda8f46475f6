"""Write the routes in ANNOUNCE_TABLE, which BIRD announces to the host's BGP peers.

The routes have no lifetime: they outlast this process. This uses raw netlink, because pyroute2 needs 0.5 ms for each
route, and there may be thousands of Service addresses.
"""

import errno
import math
import socket
import struct
from collections.abc import Iterator, Mapping
from enum import IntEnum
from typing import NamedTuple

from kubefort.model.network.bgp import ANNOUNCE_TABLE, YIELDING, Preference

from kubefort_agent import raw_netlink
from kubefort_agent.raw_netlink import attribute
from kubefort_agent.vip.codec import format_address, pack_address
from kubefort_agent.vip.netlink import rejected

_YIELDING_S = 0.5
"""Ten times what FRR needs to pass an update on."""
_PREFERENCE_BY_METRIC = {preference.value: preference for preference in Preference} | {YIELDING: Preference.NORMAL}

# From rtnetlink(7).
_RTM_NEWROUTE = 24
_RTM_DELROUTE = 25
_RTM_GETROUTE = 26
_RTA_DST = 1
_RTA_PRIORITY = 6
_RTA_TABLE = 15
_RTN_BLACKHOLE = 6
# struct rtmsg, with only the family, the prefix length, the protocol and the type.
_ROUTE_HEADER = struct.Struct("=BBxxxBxB4x")
_NUMBER = struct.Struct("=I")


class _AnnouncedRoute(NamedTuple):
    address: str
    metric: int


class RouteOwner(IntEnum):
    """The `proto` of a route. Each writer sees and changes only its own routes."""

    API = 201
    SERVICES = 202


class Announcements:
    """The addresses that one owner announces. Addresses are in canonical form, without a prefix length.

    The methods raise Unavailable if the kernel rejects a request. They can be repeated. Repeat `write` at `deadline`.
    """

    def __init__(self, owner: RouteOwner) -> None:
        self._owner = owner
        self._yielding_until: dict[str, float] = {}

    @property
    def deadline(self) -> float:
        return min(self._yielding_until.values(), default=math.inf)

    def read(self) -> dict[str, Preference]:
        """Return what the kernel has, which includes what an earlier process announced."""
        # If an address has several routes, the one with the lowest metric comes last, and counts.
        routes = sorted(self._list_routes(), reverse=True)
        return {route.address: _PREFERENCE_BY_METRIC[route.metric] for route in routes}

    def write(self, wanted: Mapping[str, Preference], now: float = 0.0) -> None:
        """Announce exactly these addresses.

        A route that goes from NORMAL to a worse preference first has the metric YIELDING for _YIELDING_S. In that
        time, the routers of other racks stop using it. If this host's own router stopped first, they would send
        its packets back. A lower metric is better: NORMAL < YIELDING < REDUCED < LEAVING.
        """
        previous_yielding_until = self._yielding_until
        self._yielding_until = {}
        current_routes = set(self._list_routes())
        metrics = {format_address(pack_address(address)): int(preference) for address, preference in wanted.items()}

        normal_or_yielding_addresses = {route.address for route in current_routes if route.metric <= YIELDING}
        for address in normal_or_yielding_addresses:
            gets_worse = address in metrics and metrics[address] > YIELDING
            if gets_worse:
                yielding_until = previous_yielding_until.get(address, now + _YIELDING_S)
                if now < yielding_until:
                    metrics[address] = YIELDING
                    self._yielding_until[address] = yielding_until

        wanted_routes = {_AnnouncedRoute(address, metric) for address, metric in metrics.items()}
        with raw_netlink.connect(raw_netlink.ROUTE) as netlink:
            # Add before deleting, so that a new preference leaves no gap.
            for route in wanted_routes - current_routes:
                self._change_route(netlink, route, _RTM_NEWROUTE, flags=raw_netlink.CREATE_OR_REPLACE)
            for route in current_routes - wanted_routes:
                self._change_route(netlink, route, _RTM_DELROUTE)

    def _change_route(self, netlink: socket.socket, route: _AnnouncedRoute, message_type: int, flags: int = 0) -> None:
        """Add or delete one route. It is no error if the route is already gone."""
        family = socket.AF_INET6 if ":" in route.address else socket.AF_INET
        destination = pack_address(route.address)
        body = self._route_header(family, prefix_length=8 * len(destination))
        body += attribute(_RTA_DST, destination) + attribute(_RTA_PRIORITY, _NUMBER.pack(route.metric))
        error_number = raw_netlink.change(netlink, raw_netlink.message(message_type, raw_netlink.ACK | flags, body))
        if error_number not in (0, errno.ESRCH):
            raise rejected(error_number)

    def _list_routes(self) -> Iterator[_AnnouncedRoute]:
        """Yield this owner's routes in ANNOUNCE_TABLE."""
        for family in (socket.AF_INET, socket.AF_INET6):
            request = raw_netlink.message(_RTM_GETROUTE, raw_netlink.DUMP, self._route_header(family, prefix_length=0))
            try:
                for reply in raw_netlink.query(raw_netlink.ROUTE, request, filtered=True):
                    route = _parse_route(reply, family)
                    if route is not None:
                        yield route
            except OSError as error:
                # The table exists only after its first route.
                if error.errno != errno.ENOENT:
                    raise rejected(error.errno or errno.EIO) from error

    def _route_header(self, family: int, prefix_length: int) -> bytes:
        header = _ROUTE_HEADER.pack(family, prefix_length, self._owner, _RTN_BLACKHOLE)
        return header + attribute(_RTA_TABLE, _NUMBER.pack(ANNOUNCE_TABLE))


def _parse_route(reply: bytes, family: int) -> _AnnouncedRoute | None:
    """Return the route in a netlink reply, or None if it is not an announcement in this address family."""
    # Without IPv6, the kernel answers a request for IPv6 with the routes of all families.
    reply_family = reply[0]
    attributes = raw_netlink.attributes(reply[_ROUTE_HEADER.size :])
    if reply_family != family or _RTA_DST not in attributes or _RTA_PRIORITY not in attributes:
        return None
    (metric,) = _NUMBER.unpack(attributes[_RTA_PRIORITY])
    if metric not in _PREFERENCE_BY_METRIC:
        return None
    return _AnnouncedRoute(format_address(attributes[_RTA_DST]), metric)
