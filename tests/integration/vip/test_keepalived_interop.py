"""Test kubefort-vip in one group with Debian's keepalived, and against auth_hmac packets captured from 2.4.3."""

import ipaddress
import json
import signal
import sys
from typing import Any

import pytest

from tests.support.netns.hosts import VIP, VIP6, Host, Lab, wait_for
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.e2e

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
    [
        (3, 4, "multicast"),
        (3, 4, "unicast"),
        pytest.param(2, 4, "multicast", marks=pytest.mark.slow),
        (3, 6, "multicast"),
        (3, 6, "unicast"),
    ],
    ids=["v3", "v3-unicast", "v2", "v3-ipv6", "v3-ipv6-unicast"],
)
def test_failover_and_preemption_work_in_both_directions_with_keepalived(
    lab: Lab, keepalived: str, version: int, family: int, cast: str
) -> None:
    kubefort, remote = lab.host(), lab.host()
    source, peer = (kubefort.address, remote.address) if family == 4 else (kubefort.address6, remote.address6)
    settings: dict[str, Any] = {"source": source, "version": version, "preempt": True}
    settings |= {"interval_ms": 1000 if version == 2 else 100, "peers": [peer] if cast == "unicast" else []}
    if family == 6:
        settings["addresses"] = ["fe80::5e:1/64", f"{VIP6}/128"]
    extra = unicast(peer, source) if cast == "unicast" else ""
    vip = VIP if family == 4 else VIP6
    remote.keepalived(
        keepalived, version, extra + ("IPV6" if family == 6 else ""), advert_int=1 if version == 2 else 0.1
    )
    lab.wait_holder(2, address=vip)
    kubefort.vip(priority=100, **settings)
    remote.kill(signal.SIGTERM)  # keepalived sends priority 0.
    lab.wait_holder(1, address=vip)
    remote.keepalived(
        keepalived, version, extra + ("IPV6" if family == 6 else ""), advert_int=1 if version == 2 else 0.1
    )
    lab.wait_holder(2, address=vip)  # keepalived preempts kubefort-vip.
    kubefort.write(priority=254, **settings)
    lab.wait_holder(1, address=vip)  # kubefort-vip preempts keepalived.
    kubefort.kill(signal.SIGTERM)  # kubefort-vip sends priority 0.
    lab.wait_holder(2, address=vip)


def test_equal_priorities_and_different_intervals(lab: Lab, keepalived: str) -> None:
    kubefort, remote = lab.host(), lab.host()
    kubefort.vip(priority=200)
    lab.wait_holder(1)
    remote.keepalived(keepalived, advert_int=0.3)
    third = lab.host().vip(priority=1)
    assert third.status()["state"] in ("initialize", "backup")
    lab.wait_holder(1)
    kubefort.kill(signal.SIGKILL)
    lab.wait_holder(2)


def replay(sender: Host, packet: str) -> None:
    data = bytes.fromhex(packet)
    destination = ipaddress.ip_address(data[16:20] if data[0] >> 4 == 4 else data[24:40])
    sender.inside(sys.executable, "-I", "-S", "-c", SEND, str(destination), packet)


def start_receiver(lab: Lab, capture: dict[str, Any], key: str) -> tuple[Host, Host]:
    """Return a host with the captured sender's address, and a host on which kubefort-vip is the group's master."""
    remote, kubefort = lab.host(), lab.host()
    source, peer = (
        (kubefort.address, remote.address) if capture["family"] == "ipv4" else (kubefort.address6, remote.address6)
    )
    kubefort.vip(
        priority=100,
        source=source,
        peers=[peer] if capture["mode"] == "unicast" else [],
        version=capture["vrrp_version"],
        interval_ms=1000 if capture["vrrp_version"] == 2 else 100,
        addresses=[str(ipaddress.ip_interface(address)) for address in capture["virtual_addresses"]],
        auth={"mode": "enforce", "keys": [{"id": 7, "secret": key}], "send_key_id": 7},
    )
    lab.wait_holder(2, address=capture["virtual_addresses"][-1])
    return remote, kubefort


@pytest.mark.parametrize(
    "capture",
    [capture for capture in CAPTURES if capture["auth"] == "hmac"],
    ids=lambda capture: f"v{capture['vrrp_version']}-{capture['family']}-{capture['mode']}",
)
def test_captured_auth_hmac_advertisements_are_accepted_once(lab: Lab, capture: dict[str, Any]) -> None:
    remote, kubefort = start_receiver(lab, capture, capture["hmac_key_hex"])
    transitions = kubefort.status()["transitions"]
    for packet in capture["packets"]:
        replay(remote, packet)
    wait_for(lambda: kubefort.status()["received"] == len(capture["packets"]), "the advertisements are accepted")
    assert kubefort.status()["transitions"] > transitions  # It yielded to the higher priority.
    assert kubefort.status()["rejected"] == {}
    replay(remote, capture["packets"][-1])
    assert wait_for(lambda: kubefort.status()["rejected"], "the replay is rejected") == {"auth-replayed": 1}


def test_captured_advertisement_signed_with_another_key_is_rejected(lab: Lab) -> None:
    capture = next(capture for capture in CAPTURES if capture["auth"] == "hmac")
    remote, kubefort = start_receiver(lab, capture, "ff" * 32)
    replay(remote, capture["packets"][0])
    assert wait_for(lambda: kubefort.status()["rejected"], "the advertisement is rejected") == {"auth-forged": 1}
    assert kubefort.holds()
