"""The rtnetlink client of kubefort-vip, in a network namespace with the real kernel."""

import contextlib
import ctypes
import gc
import json
import os
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
from kubefort.errors import Unavailable
from kubefort_agent import raw_netlink
from kubefort_agent.vip.codec import pack_address
from kubefort_agent.vip.netlink import AddressRemoved, Kernel, LinkEvent, NetworkLink, renewal_requests

INDEX = 10


def ip(*commands: str) -> Any:
    ran = subprocess.run(["ip", "-j", "-batch", "-"], input="\n".join(commands), capture_output=True, text=True)
    assert ran.returncode == 0, ran.stderr
    return json.loads(ran.stdout or "null")


@pytest.fixture
def kernel() -> Iterator[Kernel]:
    """Move this thread to a new namespace with device e0 at 192.0.2.1/24 and 2001:db8::1/64."""
    libc, new_network = ctypes.CDLL(None), 0x40000000
    with open("/proc/thread-self/ns/net") as original:
        assert libc.unshare(new_network) == 0, "network namespaces need root"
        try:
            ip(
                f"link add e0 index {INDEX} address 02:00:00:00:00:01 type veth peer name e1",
                "address add 192.0.2.1/24 dev e0",
                "address add 2001:db8::1/64 dev e0 nodad",
                *(f"link set {name} up" for name in ("lo", "e0", "e1")),
            )
            with contextlib.closing(Kernel()) as opened:
                yield opened
        finally:
            assert libc.setns(original.fileno(), new_network) == 0


def all_events(kernel: Kernel) -> list[LinkEvent | AddressRemoved]:
    return [event for batch in iter(kernel.events, []) for event in batch]


@pytest.mark.parametrize("cidr", ["192.0.2.100/32", "192.0.2.100/24", "2001:db8::100/64"])
def test_address_is_added_with_a_lifetime_renewed_and_removed(kernel: Kernel, cidr: str) -> None:
    def shown() -> Any:
        (found,) = (each for each in ip("address show e0")[0]["addr_info"] if each["local"] == cidr.split("/")[0])
        return found

    kernel.link("e0")
    assert not kernel.is_local(pack_address(cidr))
    kernel.replace_address(INDEX, cidr, 100)
    assert kernel.wait_local(pack_address(cidr), 30)
    assert 0 < shown()["valid_life_time"] <= 100
    with raw_netlink.connect(raw_netlink.ROUTE) as netlink:
        assert [raw_netlink.change(netlink, each) for each in renewal_requests(INDEX, [cidr] * 2, 1000)] == [0, 0]
    assert 100 < shown()["valid_life_time"] <= 1000
    assert shown().get("nodad", False) == shown().get("deprecated", False) == (":" in cidr)
    assert [kernel.delete_address(INDEX, cidr) for _ in range(2)] == [True, False]
    assert AddressRemoved(INDEX, pack_address(cidr)) in all_events(kernel)
    with pytest.raises(Unavailable):
        kernel.replace_address(INDEX + 50, cidr, 100)


@pytest.mark.parametrize(
    ("destination", "gateway"),
    [
        ("198.51.100.0/24", ""),
        ("198.51.100.7", "192.0.2.9"),
        ("0.0.0.0/0", "192.0.2.9"),
        ("0.0.0.0/0", ""),
        ("fd00::/64", ""),
        ("::/0", "2001:db8::9"),
    ],
)
def test_route_is_added_and_removed(kernel: Kernel, destination: str, gateway: str) -> None:
    for _ in range(2):
        kernel.replace_route(INDEX, destination, gateway)
    (route,) = ip("route show table all proto static")
    assert route["dst"] == ("default" if destination.endswith("/0") else destination)
    assert (route.get("gateway", ""), route["dev"], route.get("table", "main")) == (gateway, "e0", "main")
    assert [kernel.delete_route(INDEX, destination, gateway) for _ in range(2)] == [True, False]


def test_links_are_found_and_their_changes_reported(kernel: Kernel) -> None:
    assert kernel.link("missing") is None
    ip("tuntap add t0 mode tun")
    assert kernel.link("t0") == NetworkLink(socket.if_nametoindex("t0"), "t0", b"", up=False)
    kernel.link("e0")
    ip("link set e0 down", "link del e0")
    found = all_events(kernel)
    assert LinkEvent(INDEX, NetworkLink(INDEX, "e0", bytes.fromhex("020000000001"), up=False)) in found
    assert found[-1] == LinkEvent(INDEX, None)


def test_link_event_without_a_hardware_address_is_read(kernel: Kernel) -> None:
    """Send what net/wireless/wext-core.c sends after each scan: an Ethernet link that is up, with only its name."""
    kernel.link("e0")
    all_events(kernel)
    body = struct.pack("=BxHiII", 0, 1, INDEX, 0x41, 0) + raw_netlink.attribute(3, b"e0\0")
    with raw_netlink.connect(raw_netlink.ROUTE) as netlink, socket.socket(fileno=os.dup(kernel.fileno())) as events:
        netlink.sendto(raw_netlink.message(16, 0, body), (events.getsockname()[0], 0))
    assert LinkEvent(INDEX, NetworkLink(INDEX, "e0", b"", up=True)) in all_events(kernel)


def test_a_storm_of_events_is_dropped_or_read_in_small_steps(kernel: Kernel) -> None:
    kernel.link("e0")
    ip(*(f"link set e1 mtu {1300 + number}" for number in range(100)))
    assert {event.index for event in all_events(kernel)} <= {INDEX}
    ip(*(f"link set e0 mtu {1300 + number % 2}" for number in range(2000)))  # more than the socket's buffer holds
    assert 0 < len(kernel.events()) < 10
    all_events(kernel)
    ip("link del e0")
    assert LinkEvent(INDEX, None) in all_events(kernel)


def test_requests_do_not_accumulate_memory(kernel: Kernel) -> None:
    def blocks_after_requests() -> int:
        for _ in range(300):
            kernel.link("e0")
            kernel.is_local(pack_address("192.0.2.1"))
            kernel.replace_address(INDEX, "192.0.2.100/32", 100)
            kernel.delete_address(INDEX, "192.0.2.101/32")
        gc.collect()
        return sys.getallocatedblocks()

    before = blocks_after_requests()
    assert blocks_after_requests() - before < 200
