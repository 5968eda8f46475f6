"""The VXLAN device that carries pod traffic to the hosts that no direct route reaches.

    route: pod CIDR → next hop      neighbor: next hop → MAC address      FDB: MAC address → the host's address

A host's MAC address is derived from its address, so nothing is learned or flooded. An `external` device with `encap`
routes would need the same neighbors, because the receiver accepts only its own MAC address, and could not share a port.

There are entries for thousands of hosts, so these do not use pyroute2 (see kubefort_agent.system.network.routes).
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import ipaddress
import os
import socket
import struct
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from kubefort.errors import KubefortError
from kubefort.model.network.tunnel import DEVICE, MAX_MTU, MIN_MTU, OVERHEAD, PORT, VNI
from pyroute2 import AsyncIPRoute, NetlinkError
from pyroute2.netlink import rtnl

from kubefort_agent import raw_netlink
from kubefort_agent.system.network import tunnel_filter
from kubefort_agent.system.network.routes import family_of

# linux/neighbour.h, linux/if_addr.h and linux/if.h
_NEIGHBOR = struct.Struct("=BxxxiHBB")
_ADDRESS = 1
_MAC = 2
_PERMANENT = 0x80
_SELF = 0x2
_NO_DAD = 0x2
_UP = 0x1
_BRIDGE = 7  # AF_BRIDGE


class NeighborEntry(NamedTuple):
    """A neighbor, or with the family AF_BRIDGE an entry of the forwarding database (FDB)."""

    family: int
    address: bytes
    mac: bytes


@dataclass(frozen=True)
class Tunnel:
    """The device, its entries and its filter. The addresses of hosts are packed.

    Attributes:
        local: This host's advertise address.
        hosts: The advertise addresses of all other hosts. Only these may send tunnel packets.
        hops: The `next_hop` of each route through the tunnel → the advertise address of its host.
        cidrs, subnets: This host's pod CIDRs, and the cluster's pod subnets.
        path_mtu: The smallest MTU of the routes to those hosts, or 0 while that is unknown.
        is_on_loopback: Whether `local` is on `lo`.
    """

    local: bytes
    hosts: frozenset[bytes]
    hops: Mapping[bytes, bytes]
    cidrs: tuple[str, ...]
    subnets: tuple[str, ...]
    path_mtu: int
    is_on_loopback: bool

    async def difference(self) -> list[str]:
        """Return lines that describe how the host differs. Raises KubefortError if the name is another device's."""
        is_filtered = await tunnel_filter.is_applied(self.local, self.hosts, self.subnets, snat=self.is_on_loopback)
        lines = [] if is_filtered else ["tunnel filter: differs"]
        async with _netlink("read") as netlink:
            link = await _link(netlink)
            if link is None or not self._has_source(link):
                return [*lines, f"{DEVICE}: is missing, expected it at {ipaddress.ip_address(self.local)}"]
            wrong = [name for name, value in self._settings().items() if link.get(name) != value]
            lines += [f"{DEVICE}: {name} is {link.get(name)}, expected {self._settings()[name]}" for name in wrong]
            lines += [f"{DEVICE}: address {each} is missing" for each in await self._missing(netlink, link["index"])]
        if differing := len(self._entries() ^ set(_dump(link["index"]))):
            lines.append(f"{DEVICE}: {differing} neighbor and FDB entries differ")
        return lines

    async def apply(self) -> int:
        """Create or repair the tunnel, and return the device's index. Raises KubefortError."""
        async with _netlink("set up") as netlink:
            link = await _link(netlink)
            local = ipaddress.ip_address(self.local)
            # Before the port is open.
            await tunnel_filter.apply(self.local, self.hosts, self.subnets, snat=self.is_on_loopback)
            if link is not None and not self._has_source(link):
                await netlink.link("del", index=link["index"])
            if link is None or not self._has_source(link):
                source = {"vxlan_local" if local.version == 4 else "vxlan_local6": str(local)}
                vxlan = {"vxlan_id": VNI, "vxlan_port": PORT, "vxlan_learning": 0, **source}
                await netlink.link("add", ifname=DEVICE, kind="vxlan", address=mac(self.local).hex(":"), **vxlan)
            if link is None or any(link.get(name) != value for name, value in self._settings().items()):
                await netlink.link("set", index=index(), **self._settings())
            for each in await self._missing(netlink, index()):
                flags = {"flags": _NO_DAD} if each.version == 6 else {}
                await netlink.addr("replace", index=index(), address=str(each), prefixlen=each.max_prefixlen, **flags)
        _change(index(), self._entries())
        return index()

    def _has_source(self, link: Any) -> bool:
        data = link.get(("linkinfo", "data"))
        return str(ipaddress.ip_address(self.local)) in (data.get("vxlan_local"), data.get("vxlan_local6"))

    @property
    def mtu(self) -> int:
        """The MTU that the device needs, or 0 while that is unknown."""
        inner = self.path_mtu - OVERHEAD[ipaddress.ip_address(self.local).version]
        return min(max(inner, MIN_MTU), MAX_MTU) if self.path_mtu else 0

    def _settings(self) -> dict[str, object]:
        return {"state": "up", "address": mac(self.local).hex(":")} | ({"mtu": self.mtu} if self.mtu else {})

    async def _missing(self, netlink: Any, device: int) -> list[ipaddress.IPv4Address | ipaddress.IPv6Address]:
        """Return the addresses that the device lacks. The host sends from them, so that replies use the tunnel too."""
        found = {each.get("address") async for each in await netlink.addr("dump", index=device)}
        wanted = (ipaddress.ip_network(cidr).network_address + 1 for cidr in self.cidrs)
        return [each for each in wanted if str(each) not in found]

    def _entries(self) -> set[NeighborEntry]:
        entries = {NeighborEntry(_BRIDGE, host, mac(host)) for host in self.hops.values()}
        return entries | {NeighborEntry(family_of(hop), hop, mac(host)) for hop, host in self.hops.items()}


def mac(host: bytes) -> bytes:
    """Return the MAC address of a host's device. Hosts of different versions must agree on it."""
    return b"\x02\x4b" + host if len(host) == 4 else b"\x06" + hashlib.sha256(host).digest()[:5]


def next_hop(host: bytes, gateway: bytes) -> bytes:
    """Return what replaces a pod route's gateway in the tunnel. Older kernels refuse `onlink` for a routed IPv6 one."""
    return gateway if len(gateway) == 4 else b"\xfe\x80" + bytes(8) + mac(host)


def index() -> int:
    """Return the index of the device with the tunnel's name, or 0 if there is none."""
    try:
        return socket.if_nametoindex(DEVICE)
    except OSError:
        return 0


async def mtu() -> int:
    """Return the device's MTU, or 0 if there is no device. Raises KubefortError."""
    async with _netlink("read") as netlink:
        link = await _link(netlink)
    return int(link.get("mtu")) if link is not None else 0


async def exists() -> bool:
    """Return whether the host has Kubefort's device. Another device with the same name does not count."""
    if not index():
        return False
    async with _netlink("read") as netlink:
        return _is_own((await netlink.link("get", ifname=DEVICE))[0])


async def remove() -> None:
    """Remove the device with its routes, and then the filter. Raises KubefortError."""
    if await exists():
        async with _netlink("remove") as netlink:
            await netlink.link("del", ifname=DEVICE)
    await tunnel_filter.remove()


@contextlib.asynccontextmanager
async def _netlink(verb: str) -> AsyncIterator[Any]:
    try:
        async with AsyncIPRoute() as netlink:
            yield netlink
    except NetlinkError as error:
        hint = {
            errno.EOPNOTSUPP: "hosts on several subnets need the kernel module vxlan; run `modprobe vxlan`",
            errno.EADDRINUSE: f"free UDP port {PORT}; `ss -uap` and `ip -d link show type vxlan` show what uses it",
            errno.EEXIST: f"another device has VNI {VNI} on port {PORT}; see `ip -d link show type vxlan`",
        }.get(error.code, "")
        raise KubefortError(f"cannot {verb} the device {DEVICE}: {os.strerror(error.code)}", hint) from error


def _is_own(link: Any) -> bool:
    data = link.get(("linkinfo", "data")) if link.get(("linkinfo", "kind")) == "vxlan" else None
    return data is not None and (data.get("vxlan_id"), data.get("vxlan_port")) == (VNI, PORT)


async def _link(netlink: Any) -> Any:
    link = (await netlink.link("get", ifname=DEVICE))[0] if index() else None
    if link is not None and not _is_own(link):
        raise KubefortError(
            f"cannot create the device {DEVICE}: a device that Kubefort did not create has this name",
            f"rename it with `ip link set {DEVICE} name NAME`; the agent retries automatically",
        )
    return link


def _dump(device: int) -> Iterator[NeighborEntry]:
    for family in (socket.AF_UNSPEC, _BRIDGE):
        request = raw_netlink.message(rtnl.RTM_GETNEIGH, raw_netlink.DUMP, _NEIGHBOR.pack(family, 0, 0, 0, 0))
        for body in raw_netlink.query(raw_netlink.ROUTE, request):
            found, owner, state, _, _ = _NEIGHBOR.unpack_from(body)
            if owner == device and state & _PERMANENT:
                values = raw_netlink.attributes(body[_NEIGHBOR.size :])
                yield NeighborEntry(found, values.get(_ADDRESS, b""), values.get(_MAC, b""))


def _change(device: int, wanted: set[NeighborEntry]) -> None:
    found = set(_dump(device))
    steps = ((rtnl.RTM_DELNEIGH, 0, found - wanted), (rtnl.RTM_NEWNEIGH, raw_netlink.CREATE_OR_REPLACE, wanted - found))
    with raw_netlink.connect(raw_netlink.ROUTE) as netlink:
        for kind, flags, entries in steps:
            for each in entries:
                body = _NEIGHBOR.pack(each.family, device, _PERMANENT, _SELF if each.family == _BRIDGE else 0, 0)
                body += raw_netlink.attribute(_ADDRESS, each.address) + raw_netlink.attribute(_MAC, each.mac)
                if code := raw_netlink.change(netlink, raw_netlink.message(kind, raw_netlink.ACK | flags, body)):
                    address = ipaddress.ip_address(each.address)
                    raise KubefortError(f"cannot change the entry for {address} on {DEVICE}: {os.strerror(code)}")
