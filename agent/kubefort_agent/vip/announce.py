"""Write the routes in ANNOUNCE_TABLE, which BIRD announces to the host's BGP peers.

The routes have no lifetime: they outlast this process. This uses raw netlink, because pyroute2 needs 0.5 ms for each
route, and there may be thousands of Service addresses.
"""

from __future__ import annotations

import errno
import math
import socket
import struct
from collections.abc import Iterator, Mapping
from enum import IntEnum

from kubefort.model.network.bgp import ANNOUNCE_TABLE, YIELDING, Preference

from kubefort_agent import raw_netlink
from kubefort_agent.raw_netlink import attribute
from kubefort_agent.vip.codec import pack, text
from kubefort_agent.vip.netlink import rejected

_YIELDING_S = 0.5
"""Ten times what FRR needs to pass an update on."""
_PREFERENCES = {**{each.value: each for each in Preference}, YIELDING: Preference.NORMAL}
_NEW_ROUTE = 24
_DELETE_ROUTE = 25
_GET_ROUTE = 26
_DESTINATION = 1
_METRIC = 6
_TABLE = 15
_BLACKHOLE = 6
_ROUTE = struct.Struct("=8BI")
_NUMBER = struct.Struct("=I")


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
        return {address: _PREFERENCES[metric] for address, metric in sorted(self._routes(), reverse=True)}

    def write(self, wanted: Mapping[str, Preference], now: float = 0.0) -> None:
        """Announce exactly these addresses. Add before deleting, so that a new preference leaves no gap."""
        until = self._yielding_until
        self._yielding_until = {}
        present = set(self._routes())
        metrics = {text(pack(each)): int(how) for each, how in wanted.items()}
        for address in {address for address, metric in present if metric <= YIELDING < metrics.get(address, 0)}:
            if now < (end := until.get(address, now + _YIELDING_S)):
                metrics[address] = YIELDING
                self._yielding_until[address] = end
        routes = set(metrics.items())
        with raw_netlink.connect(raw_netlink.ROUTE) as netlink:
            for kind, flags, changed in (
                (_NEW_ROUTE, raw_netlink.CREATE_OR_REPLACE, routes - present),
                (_DELETE_ROUTE, 0, present - routes),
            ):
                for address, metric in changed:
                    packed = pack(address)
                    body = self._header(socket.AF_INET6 if ":" in address else socket.AF_INET, 8 * len(packed))
                    body += attribute(_DESTINATION, packed) + attribute(_METRIC, _NUMBER.pack(metric))
                    code = raw_netlink.change(netlink, raw_netlink.message(kind, raw_netlink.ACK | flags, body))
                    if code not in (0, errno.ESRCH):
                        raise rejected(code)

    def _routes(self) -> Iterator[tuple[str, int]]:
        for family in (socket.AF_INET, socket.AF_INET6):
            request = raw_netlink.message(_GET_ROUTE, raw_netlink.DUMP, self._header(family, 0))
            try:
                for body in raw_netlink.query(raw_netlink.ROUTE, request, filtered=True):
                    found = raw_netlink.attributes(body[_ROUTE.size :])
                    (metric,) = _NUMBER.unpack(found.get(_METRIC, bytes(4)))
                    # Without IPv6, the kernel answers with the routes of all families.
                    if body[0] == family and _DESTINATION in found and metric in _PREFERENCES:
                        yield text(found[_DESTINATION]), metric
            except OSError as error:
                if error.errno != errno.ENOENT:  # The table exists only after its first route.
                    raise rejected(error.errno or errno.EIO) from error

    def _header(self, family: int, length: int) -> bytes:
        route = _ROUTE.pack(family, length, 0, 0, 0, self._owner, 0, _BLACKHOLE, 0)
        return route + attribute(_TABLE, _NUMBER.pack(ANNOUNCE_TABLE))
