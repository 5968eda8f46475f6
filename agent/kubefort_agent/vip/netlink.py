"""Manage the addresses and routes of kubefort-vip, and watch its interfaces, with pyroute2.

A layer 2 address gets a valid lifetime, so the kernel removes it if this process stops renewing it.
"""

from __future__ import annotations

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
from kubefort_agent.vip.codec import pack, text

_LOOPBACK = 1
_IFA_ADDRESS = 1
_FOREVER = 0xFFFFFFFF
_EVENTS_PER_STEP = 4
"""pyroute2 needs 0.2 ms to decode an event, and an advertisement may be due at any time."""


class NetworkLink(msgspec.Struct, frozen=True):
    """A network interface. `up` means administratively up and with carrier. Only Ethernet has a `mac`."""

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
        self._requests = IPRoute()
        self._watched: dict[str, int] = {}
        self._events = IPRSocket()
        self._events.socket.setblocking(False)
        self._filter_events()
        self._events.bind(rtnl.RTMGRP_LINK | rtnl.RTMGRP_IPV4_IFADDR | rtnl.RTMGRP_IPV6_IFADDR)

    def fileno(self) -> int:
        return int(self._events.fileno())

    def close(self) -> None:
        self._requests.close()
        self._events.close()

    def link(self, name: str) -> NetworkLink | None:
        """Return the interface with this name, or None if it does not exist. Report its events from now on."""
        reply = _request(lambda: _get("link", ifname=name), (errno.ENODEV,))
        if reply is not None and self._watched.get(name) != reply["index"]:
            self._watched[name] = reply["index"]
            self._filter_events()
            return self.link(name)  # The interface may have changed before the filter was in place.
        return None if reply is None else _link(reply)

    def replace_address(self, index: int, cidr: str, lifetime_s: int) -> None:
        """Add or renew an address for `lifetime_s` seconds."""
        _request(lambda: _replace_address(self._requests, index, cidr, lifetime_s))

    def delete_address(self, index: int, cidr: str) -> bool:
        """Remove an address. Return False if it was not on the interface."""
        absent = (errno.EADDRNOTAVAIL, errno.ENODEV)
        return _request(lambda: self._requests.addr("del", **_address(index, cidr)), absent) is not None

    def add_to_loopback(self, address: str) -> None:
        """Add an address without a lifetime to the loopback interface. It is no source for outgoing connections."""
        unused = {"preferred_lft": 0, "flags": IFA_F_NODAD} if ":" in address else {"scope": rtnl.rt_scope["host"]}
        options = {**_address(_LOOPBACK, address), "valid_lft": _FOREVER, "preferred_lft": _FOREVER, **unused}
        _request(lambda: self._requests.addr("replace", **options))

    def remove_from_loopback(self, address: str) -> None:
        self.delete_address(_LOOPBACK, address)

    def is_local(self, address: bytes) -> bool:
        """Return whether the kernel delivers packets for this packed address locally."""
        reply = _request(lambda: _get("route", dst=text(address)), (errno.ENETUNREACH, errno.EHOSTUNREACH))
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
        _request(lambda: self._requests.route("replace", **_route(index, destination, gateway)))

    def delete_route(self, index: int, destination: str, gateway: str) -> bool:
        """Remove a route. Return False if it did not exist."""
        absent = (errno.ESRCH, errno.ENODEV)
        return _request(lambda: self._requests.route("del", **_route(index, destination, gateway)), absent) is not None

    def events(self) -> list[LinkEvent | AddressRemoved]:
        """Return the next few events, without blocking. `fileno` stays readable if there are more."""
        messages = []
        for _ in range(_EVENTS_PER_STEP):
            try:
                messages += self._events.get()
            except BlockingIOError:
                break
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
        return list(map(_event, messages))

    def _filter_events(self) -> None:
        """Let the kernel drop the events of other interfaces. Every pod that starts or stops causes several."""
        bpf_filter.attach(self._events.socket, bpf_filter.interface_events(self._watched.values()), discard=False)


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
    query = struct.pack("=B3xI", socket.AF_INET6 if ":" in address else socket.AF_INET, _LOOPBACK)
    request = raw_netlink.message(rtnl.RTM_GETADDR, raw_netlink.DUMP, query)
    try:
        found = [
            raw_netlink.attributes(each[8:]) for each in raw_netlink.query(raw_netlink.ROUTE, request, filtered=True)
        ]
    except OSError as error:
        raise rejected(error.errno or errno.EIO) from error
    return any(each.get(_IFA_ADDRESS) == pack(address) for each in found)


def rejected(code: int) -> Unavailable:
    """Return the error for a request that the kernel answered with this errno."""
    return Unavailable(f"netlink request failed: {os.strerror(code)}")


def _request(send: Callable[[], Any], absent: tuple[int, ...] = ()) -> Any:
    """Return the kernel's reply, or None if its errno is one of `absent`."""
    try:
        return send()
    except NetlinkError as error:
        if error.code in absent:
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
    netlink.addr("replace", **_address(index, cidr), valid_lft=lifetime_s, **options)


def _address(index: int, cidr: str) -> dict[str, Any]:
    interface = ipaddress.ip_interface(cidr)
    return {"index": index, "address": str(interface.ip), "prefixlen": interface.network.prefixlen}


def _route(index: int, destination: str, gateway: str) -> dict[str, Any]:
    network = ipaddress.ip_network(destination, strict=False)
    return {
        "family": socket.AF_INET if network.version == 4 else socket.AF_INET6,
        "dst": str(network),
        "oif": index,
        "proto": rtnl.rt_proto["static"],
        "scope": rtnl.rt_scope["universe" if gateway or network.version == 6 else "link"],
        **({"gateway": gateway} if gateway else {}),
    }


def _event(message: Any) -> LinkEvent | AddressRemoved:
    kind = message["header"]["type"]
    if kind == rtnl.RTM_DELADDR:
        return AddressRemoved(message["index"], pack(message.get_attr("IFA_LOCAL") or message.get_attr("IFA_ADDRESS")))
    return LinkEvent(message["index"], _link(message) if kind == rtnl.RTM_NEWLINK else None)


def _link(message: Any) -> NetworkLink:
    # pyroute2 decodes every hardware address as six bytes, even that of a tunnel or of InfiniBand.
    is_ethernet = message["ifi_type"] in (ARPHRD_ETHER, ARPHRD_LOOPBACK)
    address = message.get_attr("IFLA_ADDRESS", "") if is_ethernet else ""  # The events of Wi-Fi drivers have none.
    mac = bytes.fromhex(address.replace(":", ""))
    up = bool(message["flags"] & IFF_UP and message["flags"] & IFF_RUNNING)
    return NetworkLink(message["index"], message.get_attr("IFLA_IFNAME"), mac, up)
