"""Manage the addresses and routes of kubefort-vip, and watch its interfaces, with pyroute2.

A layer 2 address gets a valid lifetime, so the kernel removes it if this process stops renewing it.
"""

import errno
import ipaddress
import os
import socket
import struct
import time
from collections.abc import Callable, Iterable
from typing import Any

import msgspec
from kubefort.errors import Unavailable
from pyroute2 import IPBatch, IPRoute, IPRSocket, NetlinkError
from pyroute2.arp import ARPHRD_ETHER, ARPHRD_LOOPBACK
from pyroute2.netlink import rtnl
from pyroute2.netlink.rtnl.ifaddrmsg import IFA_F_NODAD
from pyroute2.netlink.rtnl.ifinfmsg import IFF_RUNNING, IFF_UP

from kubefort_agent import raw_netlink
from kubefort_agent.vip import bpf_filter
from kubefort_agent.vip.codec import format_address, pack_address

LOOPBACK_INDEX = 1
_IFA_ADDRESS = 1
# struct ifaddrmsg, with only the address family and the interface index.
_ADDRESS_HEADER = struct.Struct("=B3xI")
_FOREVER = 0xFFFFFFFF
_EVENTS_PER_STEP = 4
"""pyroute2 needs 0.2 ms to decode an event, and an advertisement may be due at any time."""


class NetworkLink(msgspec.Struct, frozen=True):
    """A network interface. `up` means administratively up and with carrier. `mac` is empty unless Ethernet."""

    index: int
    name: str
    mac: bytes
    up: bool


class LinkEvent(msgspec.Struct, frozen=True):
    """An interface changed. `link` is None if the interface was deleted."""

    index: int
    link: NetworkLink | None


class AddressRemoved(msgspec.Struct, frozen=True):
    """A packed address was removed from an interface: by this process, by another one, or because it expired."""

    index: int
    address: bytes


class Kernel:
    """An rtnetlink client with one socket for requests and one (`fileno`) for events.

    A request takes 0.5 to 1 ms, and raises Unavailable if the kernel rejects it. Use an instance in one thread only,
    and not in a running asyncio loop: IPRoute runs a loop of its own.
    """

    def __init__(self) -> None:
        self._request_socket = IPRoute()
        self._watched_indexes: dict[str, int] = {}
        self._event_socket = IPRSocket()
        self._event_socket.socket.setblocking(False)  # noqa: FBT003
        self._filter_events()
        self._event_socket.bind(rtnl.RTMGRP_LINK | rtnl.RTMGRP_IPV4_IFADDR | rtnl.RTMGRP_IPV6_IFADDR)

    def fileno(self) -> int:
        return int(self._event_socket.fileno())

    def close(self) -> None:
        self._request_socket.close()
        self._event_socket.close()

    def link(self, name: str) -> NetworkLink | None:
        """Return the interface with this name, or None if it does not exist. Report its events from now on."""
        reply = _request(lambda: _get("link", ifname=name), absent_errnos=(errno.ENODEV,))
        if reply is None:
            return None
        if self._watched_indexes.get(name) != reply["index"]:
            self._watched_indexes[name] = reply["index"]
            self._filter_events()
            # Ask again, because the interface may have changed before the filter was in place.
            return self.link(name)
        return _parse_link(reply)

    def replace_address(self, index: int, cidr: str, lifetime_s: int) -> None:
        """Add or renew an address for `lifetime_s` seconds."""
        _request(lambda: _replace_address(self._request_socket, index, cidr, lifetime_s))

    def delete_address(self, index: int, cidr: str) -> bool:
        """Remove an address. Return False if it was not on the interface."""
        reply = _request(
            lambda: self._request_socket.addr("del", **_address_fields(index, cidr)),
            absent_errnos=(errno.EADDRNOTAVAIL, errno.ENODEV),
        )
        return reply is not None

    def add_to_loopback(self, address: str) -> None:
        """Add an address without a lifetime to the loopback interface. It is no source for outgoing connections."""
        fields = _address_fields(LOOPBACK_INDEX, address)
        if ":" in address:
            # A preferred lifetime of 0 marks the address as deprecated.
            fields.update(valid_lft=_FOREVER, preferred_lft=0, flags=IFA_F_NODAD)
        else:
            fields.update(valid_lft=_FOREVER, preferred_lft=_FOREVER, scope=rtnl.rt_scope["host"])
        _request(lambda: self._request_socket.addr("replace", **fields))

    def remove_from_loopback(self, address: str) -> None:
        self.delete_address(LOOPBACK_INDEX, address)

    def is_local(self, address: bytes) -> bool:
        """Return whether the kernel delivers packets for this packed address locally."""
        reply = _request(
            lambda: _get("route", dst=format_address(address)), absent_errnos=(errno.ENETUNREACH, errno.EHOSTUNREACH)
        )
        return reply is not None and reply["type"] == rtnl.rt_type["local"]

    def wait_local(self, address: bytes, seconds: float) -> bool:
        """Wait up to `seconds` until `is_local` is true. The kernel adds local IPv6 routes asynchronously."""
        end = time.monotonic() + seconds
        while not self.is_local(address):
            if time.monotonic() > end:
                return False
            time.sleep(0.0005)
        return True

    def replace_route(self, index: int, destination: str, gateway: str) -> None:
        _request(lambda: self._request_socket.route("replace", **_route_fields(index, destination, gateway)))

    def delete_route(self, index: int, destination: str, gateway: str) -> bool:
        """Remove a route. Return False if it did not exist."""
        reply = _request(
            lambda: self._request_socket.route("del", **_route_fields(index, destination, gateway)),
            absent_errnos=(errno.ESRCH, errno.ENODEV),
        )
        return reply is not None

    def events(self) -> list[LinkEvent | AddressRemoved]:
        """Return the next few events, without blocking. `fileno` stays readable if there are more."""
        messages = []
        for _ in range(_EVENTS_PER_STEP):
            try:
                messages += self._event_socket.get()
            except BlockingIOError:
                break
            except OSError as error:
                # ENOBUFS only says that the kernel has dropped events because the buffer was full.
                if error.errno != errno.ENOBUFS:
                    raise
        return [_parse_event(message) for message in messages]

    def _filter_events(self) -> None:
        """Let the kernel drop the events of other interfaces. Every pod that starts or stops causes several."""
        instructions = bpf_filter.interface_events(self._watched_indexes.values())
        bpf_filter.attach(self._event_socket.socket, instructions, discard=False)


def renewal_requests(index: int, cidrs: Iterable[str], lifetime_s: int) -> list[bytes]:
    """Encode `Kernel.replace_address` for each address, for `raw_netlink.change`.

    The holder renews three times a second. Encoding a request each time would take 0.4 ms, ten times as long as the
    kernel needs, while holding the GIL that the advertisements need.
    """
    requests = []
    with IPBatch() as batch:
        for cidr in cidrs:
            _replace_address(batch, index, cidr, lifetime_s)
            requests.append(bytes(batch.batch))
            batch.reset()
    return requests


def on_loopback(address: str) -> bool:
    """Return whether the loopback interface has the address. This runs often, and pyroute2 would need 3 ms."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    request = raw_netlink.message(rtnl.RTM_GETADDR, raw_netlink.DUMP, _ADDRESS_HEADER.pack(family, LOOPBACK_INDEX))
    try:
        replies = list(raw_netlink.query(raw_netlink.ROUTE, request, filtered=True))
    except OSError as error:
        raise rejected(error.errno or errno.EIO) from error
    for reply in replies:
        attributes = raw_netlink.attributes(reply[_ADDRESS_HEADER.size :])
        if attributes.get(_IFA_ADDRESS) == pack_address(address):
            return True
    return False


def rejected(code: int) -> Unavailable:
    """Return the error for a request that the kernel answered with this errno."""
    return Unavailable(f"netlink request failed: {os.strerror(code)}")


def _request(send: Callable[[], Any], absent_errnos: tuple[int, ...] = ()) -> Any:
    """Return the kernel's reply, or None if its errno is one of `absent_errnos`."""
    try:
        return send()
    except NetlinkError as error:
        if error.code in absent_errnos:
            return None
        raise rejected(error.code) from error


def _get(kind: str, **query: str) -> Any:
    # Use a new socket each time. IPRoute never reads the acknowledgement of a "get", and would queue them forever.
    with IPRoute() as netlink:
        return getattr(netlink, kind)("get", **query)[0]


def _replace_address(netlink: IPRoute, index: int, cidr: str, lifetime_s: int) -> None:
    # IPv6: skip DAD, because VRRP has elected the owner. Mark the address as deprecated, so that outgoing connections
    # do not choose it as their source.
    options = {"preferred_lft": 0, "flags": IFA_F_NODAD} if ":" in cidr else {"preferred_lft": lifetime_s}
    netlink.addr("replace", **_address_fields(index, cidr), valid_lft=lifetime_s, **options)


def _address_fields(index: int, cidr: str) -> dict[str, Any]:
    interface = ipaddress.ip_interface(cidr)
    return {"index": index, "address": str(interface.ip), "prefixlen": interface.network.prefixlen}


def _route_fields(index: int, destination: str, gateway: str) -> dict[str, Any]:
    """Return pyroute2's arguments for a route. As in VipRoute, an empty `gateway` means directly on the interface."""
    network = ipaddress.ip_network(destination, strict=False)
    scope = "link" if network.version == 4 and not gateway else "universe"
    fields = {
        "family": socket.AF_INET if network.version == 4 else socket.AF_INET6,
        "dst": str(network),
        "oif": index,
        "proto": rtnl.rt_proto["static"],
        "scope": rtnl.rt_scope[scope],
    }
    if gateway:
        fields["gateway"] = gateway
    return fields


def _parse_event(message: Any) -> LinkEvent | AddressRemoved:
    message_type = message["header"]["type"]
    if message_type == rtnl.RTM_DELADDR:
        address = message.get_attr("IFA_LOCAL") or message.get_attr("IFA_ADDRESS")
        return AddressRemoved(message["index"], pack_address(address))
    if message_type == rtnl.RTM_NEWLINK:
        return LinkEvent(message["index"], _parse_link(message))
    return LinkEvent(message["index"], link=None)


def _parse_link(message: Any) -> NetworkLink:
    mac = b""
    # pyroute2 decodes every hardware address as six bytes, even that of a tunnel or of InfiniBand.
    if message["ifi_type"] in (ARPHRD_ETHER, ARPHRD_LOOPBACK):
        # The events of Wi-Fi drivers have no address.
        mac_text = message.get_attr("IFLA_ADDRESS", "")
        mac = bytes.fromhex(mac_text.replace(":", ""))
    up = bool(message["flags"] & IFF_UP and message["flags"] & IFF_RUNNING)
    return NetworkLink(message["index"], message.get_attr("IFLA_IFNAME"), mac, up)
