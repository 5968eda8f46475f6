"""The VXLAN device that carries pod traffic to the hosts that no direct route reaches.

    route: pod CIDR → next hop      neighbor: next hop → MAC address      FDB: MAC address → the host's address

A host's MAC address is derived from its address, so nothing is learned or flooded. An `external` device with `encap`
routes would need the same neighbors, because the receiver accepts only its own MAC address, and could not share a port.

There are entries for thousands of hosts, so these do not use pyroute2 (see kubefort_agent.system.network.routes).
"""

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
_NEIGHBOR = struct.Struct("=BxxxiHBB")  # struct ndmsg: family, device index, state, flags and type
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
        lines = []
        if not await tunnel_filter.is_applied(self.local, self.hosts, self.subnets, snat=self.is_on_loopback):
            lines.append("tunnel filter: differs")
        async with _netlink("read") as netlink:
            link = await _get_link(netlink)
            if link is None or not self._has_source(link):
                lines.append(f"{DEVICE}: is missing, expected it at {ipaddress.ip_address(self.local)}")
                return lines
            for name, expected in self._link_settings().items():
                if link.get(name) != expected:
                    lines.append(f"{DEVICE}: {name} is {link.get(name)}, expected {expected}")
            for address in await self._missing_addresses(netlink, link["index"]):
                lines.append(f"{DEVICE}: address {address} is missing")
        differing = self._entries().symmetric_difference(_read_entries(link["index"]))
        if differing:
            lines.append(f"{DEVICE}: {len(differing)} neighbor and FDB entries differ")
        return lines

    async def apply(self) -> int:
        """Create or repair the tunnel, and return the device's index. Raises KubefortError."""
        async with _netlink("set up") as netlink:
            link = await _get_link(netlink)
            # The filter must be in place before the device opens the port.
            await tunnel_filter.apply(self.local, self.hosts, self.subnets, snat=self.is_on_loopback)
            if link is None:
                await self._create_device(netlink)
            elif not self._has_source(link):  # the host's advertise address has changed
                await netlink.link("del", index=link["index"])
                await self._create_device(netlink)
            # `link` is the device as it was before this call. `index()` looks up the current one.
            settings = self._link_settings()
            if link is None or any(link.get(name) != value for name, value in settings.items()):
                await netlink.link("set", index=index(), **settings)
            for address in await self._missing_addresses(netlink, index()):
                options = {"flags": _NO_DAD} if address.version == 6 else {}
                await netlink.addr(
                    "replace", index=index(), address=str(address), prefixlen=address.max_prefixlen, **options
                )
        _sync_entries(index(), self._entries())
        return index()

    async def _create_device(self, netlink: Any) -> None:
        local = ipaddress.ip_address(self.local)
        source_option = "vxlan_local" if local.version == 4 else "vxlan_local6"
        options = {"vxlan_id": VNI, "vxlan_port": PORT, "vxlan_learning": 0, source_option: str(local)}
        await netlink.link("add", ifname=DEVICE, kind="vxlan", address=mac(self.local).hex(":"), **options)

    def _has_source(self, link: Any) -> bool:
        """Return whether the device sends from this host's current advertise address."""
        data = link.get(("linkinfo", "data"))
        return str(ipaddress.ip_address(self.local)) in (data.get("vxlan_local"), data.get("vxlan_local6"))

    @property
    def mtu(self) -> int:
        """The MTU that the device needs, or 0 while that is unknown."""
        if not self.path_mtu:
            return 0
        inner_mtu = self.path_mtu - OVERHEAD[ipaddress.ip_address(self.local).version]
        return min(max(inner_mtu, MIN_MTU), MAX_MTU)

    def _link_settings(self) -> dict[str, object]:
        settings: dict[str, object] = {"state": "up", "address": mac(self.local).hex(":")}
        if self.mtu:
            settings["mtu"] = self.mtu
        return settings

    async def _missing_addresses(
        self, netlink: Any, device: int
    ) -> list[ipaddress.IPv4Address | ipaddress.IPv6Address]:
        """Return the addresses that the device lacks. The host sends from them, so that replies use the tunnel too."""
        present = {message.get("address") async for message in await netlink.addr("dump", index=device)}
        wanted = [ipaddress.ip_network(cidr).network_address + 1 for cidr in self.cidrs]
        return [address for address in wanted if str(address) not in present]

    def _entries(self) -> set[NeighborEntry]:
        forwarding = {NeighborEntry(_BRIDGE, host, mac(host)) for host in self.hops.values()}
        neighbors = {NeighborEntry(family_of(hop), hop, mac(host)) for hop, host in self.hops.items()}
        return forwarding | neighbors


def mac(host: bytes) -> bytes:
    """Return the MAC address of a host's device. Hosts of different versions must agree on it."""
    if family_of(host) == socket.AF_INET:
        return b"\x02\x4b" + host
    return b"\x06" + hashlib.sha256(host).digest()[:5]


def next_hop(host: bytes, gateway: bytes) -> bytes:
    """Return the gateway that a pod route to `host` gets in the tunnel, in place of its usual `gateway`."""
    if family_of(gateway) == socket.AF_INET:
        return gateway
    # Older kernels refuse `onlink` for a routed IPv6 gateway, so use a link-local address.
    return b"\xfe\x80" + bytes(8) + mac(host)


def index() -> int:
    """Return the index of the device with the tunnel's name, or 0 if there is none."""
    try:
        return socket.if_nametoindex(DEVICE)
    except OSError:
        return 0


async def mtu() -> int:
    """Return the device's MTU, or 0 if there is no device. Raises KubefortError."""
    async with _netlink("read") as netlink:
        link = await _get_link(netlink)
    return int(link.get("mtu")) if link is not None else 0


async def exists() -> bool:
    """Return whether the host has Kubefort's device. Another device with the same name does not count."""
    if not index():
        return False
    async with _netlink("read") as netlink:
        return _is_kubefort_device((await netlink.link("get", ifname=DEVICE))[0])


async def remove() -> None:
    """Remove the device with its routes, and then the filter. Raises KubefortError."""
    if await exists():
        async with _netlink("remove") as netlink:
            await netlink.link("del", ifname=DEVICE)
    await tunnel_filter.remove()


@contextlib.asynccontextmanager
async def _netlink(verb: str) -> AsyncIterator[Any]:
    """Yield a netlink client. Its errors become a KubefortError that starts with "cannot VERB the device"."""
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


def _is_kubefort_device(link: Any) -> bool:
    if link.get(("linkinfo", "kind")) != "vxlan":
        return False
    data = link.get(("linkinfo", "data"))
    return data is not None and data.get("vxlan_id") == VNI and data.get("vxlan_port") == PORT


async def _get_link(netlink: Any) -> Any:
    """Return the tunnel's device, or None if there is none. Raises KubefortError if another device has its name."""
    if not index():
        return None
    link = (await netlink.link("get", ifname=DEVICE))[0]
    if not _is_kubefort_device(link):
        raise KubefortError(
            f"cannot create the device {DEVICE}: a device that Kubefort did not create has this name",
            f"rename it with `ip link set {DEVICE} name NAME`; the agent retries automatically",
        )
    return link


def _read_entries(device: int) -> Iterator[NeighborEntry]:
    """Yield the permanent neighbors and FDB entries of the device with this index."""
    for family in (socket.AF_UNSPEC, _BRIDGE):
        request = raw_netlink.message(rtnl.RTM_GETNEIGH, raw_netlink.DUMP, _NEIGHBOR.pack(family, 0, 0, 0, 0))
        for body in raw_netlink.query(raw_netlink.ROUTE, request):
            entry_family, entry_device, state, _, _ = _NEIGHBOR.unpack_from(body)
            if entry_device == device and state & _PERMANENT:
                attributes = raw_netlink.attributes(body[_NEIGHBOR.size :])
                yield NeighborEntry(entry_family, attributes.get(_ADDRESS, b""), attributes.get(_MAC, b""))


def _sync_entries(device: int, wanted: set[NeighborEntry]) -> None:
    """Remove and add entries, so that the device has exactly the wanted ones. Raises KubefortError."""
    present = set(_read_entries(device))
    with raw_netlink.connect(raw_netlink.ROUTE) as netlink:

        def send(entry: NeighborEntry, message_type: int, flags: int) -> None:
            entry_flags = _SELF if entry.family == _BRIDGE else 0
            body = _NEIGHBOR.pack(entry.family, device, _PERMANENT, entry_flags, 0)
            body += raw_netlink.attribute(_ADDRESS, entry.address) + raw_netlink.attribute(_MAC, entry.mac)
            if code := raw_netlink.change(netlink, raw_netlink.message(message_type, flags, body)):
                address = ipaddress.ip_address(entry.address)
                raise KubefortError(f"cannot change the entry for {address} on {DEVICE}: {os.strerror(code)}")

        for entry in present - wanted:
            send(entry, rtnl.RTM_DELNEIGH, raw_netlink.ACK)
        for entry in wanted - present:
            send(entry, rtnl.RTM_NEWNEIGH, raw_netlink.ACK | raw_netlink.CREATE_OR_REPLACE)
