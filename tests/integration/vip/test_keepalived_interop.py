"""kubefort-vip and keepalived in one group: Debian's package, and captured auth_hmac adverts of 2.4.3."""

from __future__ import annotations

import ipaddress
import json
import signal
import sys
from typing import Any

import pytest

from tests.support.netns.hosts import VIP, VIP6, Host, Lab, wait_for
from tests.support.paths import REPOSITORY

CAPTURES = json.loads((REPOSITORY / "tests/unit/vip/vectors.json").read_text())
# Sends one packet, IP header included, from eth0. Arguments: the destination, and the packet in hexadecimal.
SEND = """
import socket, sys
raw = socket.socket(socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)
raw.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"eth0")
raw.sendto(bytes.fromhex(sys.argv[2]), (sys.argv[1], 0))
"""


def unicast(source: str, peer: str) -> str:
    return f"  unicast_src_ip {source}\n  unicast_peer {{\n    {peer}\n  }}\n"


@pytest.mark.parametrize(
    ("version", "family", "cast"),
    [(3, 4, "multicast"), (3, 4, "unicast"), (2, 4, "multicast"), (3, 6, "multicast"), (3, 6, "unicast")],
    ids=["v3", "v3-unicast", "v2", "v3-ipv6", "v3-ipv6-unicast"],
)
def test_both_ways_with_debians_keepalived(lab: Lab, keepalived: str, version: int, family: int, cast: str) -> None:
    ours, theirs = lab.host(), lab.host()
    source, peer = (ours.address, theirs.address) if family == 4 else (ours.address6, theirs.address6)
    settings: dict[str, Any] = {"source": source, "version": version, "preempt": True}
    settings |= {"interval_ms": 1000 if version == 2 else 100, "peers": [peer] if cast == "unicast" else []}
    if family == 6:
        settings["addresses"] = ["fe80::5e:1/64", f"{VIP6}/128"]
    extra = unicast(peer, source) if cast == "unicast" else ""
    vip = VIP if family == 4 else VIP6
    theirs.keepalived(
        keepalived, version, extra + ("IPV6" if family == 6 else ""), advert_int=1 if version == 2 else 0.1
    )
    lab.wait_holder(2, address=vip)
    ours.vip(priority=100, **settings)
    theirs.kill(signal.SIGTERM)  # priority 0 from them
    lab.wait_holder(1, address=vip)
    theirs.keepalived(
        keepalived, version, extra + ("IPV6" if family == 6 else ""), advert_int=1 if version == 2 else 0.1
    )
    lab.wait_holder(2, address=vip)  # they preempt us
    ours.write(priority=254, **settings)
    lab.wait_holder(1, address=vip)  # we preempt them
    ours.kill(signal.SIGTERM)  # priority 0 from us
    lab.wait_holder(2, address=vip)


def test_equal_priorities_and_different_intervals(lab: Lab, keepalived: str) -> None:
    ours, theirs = lab.host(), lab.host()
    ours.vip(priority=200)
    lab.wait_holder(1)
    theirs.keepalived(keepalived, advert_int=0.3)
    theirs_is_up = lab.host().vip(priority=1)
    assert theirs_is_up.status()["state"] in ("initialize", "backup")
    lab.wait_holder(1)
    ours.kill(signal.SIGKILL)
    lab.wait_holder(2)


def replay(sender: Host, packet: str) -> None:
    data = bytes.fromhex(packet)
    destination = ipaddress.ip_address(data[16:20] if data[0] >> 4 == 4 else data[24:40])
    sender.inside(sys.executable, "-I", "-S", "-c", SEND, str(destination), packet)


def start_receiver(lab: Lab, capture: dict[str, Any], key: str) -> tuple[Host, Host]:
    """Return a host with the captured sender's address, and one where kubefort-vip holds the address of its group."""
    theirs, ours = lab.host(), lab.host()
    source, peer = (ours.address, theirs.address) if capture["family"] == "ipv4" else (ours.address6, theirs.address6)
    ours.vip(
        priority=100,
        source=source,
        peers=[peer] if capture["mode"] == "unicast" else [],
        version=capture["vrrp_version"],
        interval_ms=1000 if capture["vrrp_version"] == 2 else 100,
        addresses=[str(ipaddress.ip_interface(address)) for address in capture["virtual_addresses"]],
        auth={"mode": "enforce", "keys": [{"id": 7, "secret": key}], "send_key_id": 7},
    )
    lab.wait_holder(2, address=capture["virtual_addresses"][-1])
    return theirs, ours


@pytest.mark.parametrize(
    "capture",
    [capture for capture in CAPTURES if capture["auth"] == "hmac"],
    ids=lambda capture: f"v{capture['vrrp_version']}-{capture['family']}-{capture['mode']}",
)
def test_captured_auth_hmac_adverts_are_accepted_once(lab: Lab, capture: dict[str, Any]) -> None:
    theirs, ours = start_receiver(lab, capture, capture["hmac_key_hex"])
    transitions = ours.status()["transitions"]
    for packet in capture["packets"]:
        replay(theirs, packet)
    wait_for(lambda: ours.status()["received"] == len(capture["packets"]), "the adverts are accepted")
    assert ours.status()["transitions"] > transitions  # It yielded to the higher priority.
    assert ours.status()["rejected"] == {}
    replay(theirs, capture["packets"][-1])
    assert wait_for(lambda: ours.status()["rejected"], "the repeated advert is rejected") == {"auth-replayed": 1}


def test_a_captured_advert_signed_with_another_key_is_rejected(lab: Lab) -> None:
    capture = next(capture for capture in CAPTURES if capture["auth"] == "hmac")
    theirs, ours = start_receiver(lab, capture, "ff" * 32)
    replay(theirs, capture["packets"][0])
    assert wait_for(lambda: ours.status()["rejected"], "the advert is rejected") == {"auth-forged": 1}
    assert ours.holds()
