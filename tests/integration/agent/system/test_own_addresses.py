"""The address that kfctl chooses and what preflight says about it, with the real kernel in a network namespace."""

import json
import subprocess
import sys
from typing import Any

import pytest

from tests.support.paths import REPOSITORY

DATA = REPOSITORY / "tests/data/hosts"
LINK = "ip link add eth0 type veth peer name sw0; ip link set eth0 up; ip link set sw0 up"
IPV4 = f"{LINK}; ip addr add 192.0.2.57/24 dev eth0; ip route add default via 192.0.2.1"
IPV6 = f"{LINK}; ip addr add 2001:db8:1::11/64 dev eth0 nodad; ip route add default via 2001:db8:1::1"
ON_LOOPBACK = "ip addr add 198.51.100.7/32 dev lo"
SLOW = "sysctl net.ipv6.conf.default.dad_transmits=1000"

CASES = {
    # name → the set-up, the coordinator's address, the address to choose, and the severities of LastingAddress
    "temporary": (f". {DATA}/ipv6-temporary-address.sh", "2001:db8:1::12", "2001:db8:1::11", ["warning"]),
    "lease": (f". {DATA}/dhcp-lease.sh", "192.0.2.12", "192.0.2.57", ["warning"]),
    "static": (IPV4, "192.0.2.12", "192.0.2.57", []),
    "virtual": (f"{IPV4}; ip addr add 192.0.2.100/32 dev eth0", "192.0.2.100", "192.0.2.57", []),
    "secondary": (f"{IPV4}; ip addr add 192.0.2.100/24 dev eth0", "192.0.2.100", "192.0.2.57", []),
    "virtual-ipv6": (
        f"{IPV6}; ip addr add 2001:db8:1::100/128 dev eth0 nodad",
        "2001:db8:1::101",
        "2001:db8:1::11",
        [],
    ),
    "deprecated": (
        f"{IPV4}; ip addr add 192.0.2.58/24 dev eth0; ip addr change 192.0.2.57/24 dev eth0 preferred_lft 0",
        *("192.0.2.12", "192.0.2.58", []),
    ),
    "tentative": (f"{SLOW}; {IPV6}; ip addr add 2001:db8:1::5/64 dev eth0", "2001:db8:1::4", "2001:db8:1::11", []),
    "only-tentative": (f"{SLOW}; {IPV6.replace(' nodad', '')}", "2001:db8:1::12", "2001:db8:1::11", ["warning"]),
    "on-loopback": (
        f"{LINK}; ip addr add 10.0.0.2/31 dev eth0; {ON_LOOPBACK}; ip route add default via 10.0.0.3 src 198.51.100.7",
        *("203.0.113.1", "198.51.100.7", []),
    ),
}

SCRIPT = """
import asyncio, ctypes, json, pathlib, subprocess, sys
from kfctl.local import this_host
from kubefort.model.settings.cluster import Cluster
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort_agent.system import Host, facts
from kubefort_agent.features.preflight.in_force import lasting_address

async def observe(towards):
    address = await this_host.advertise_address()
    spec = NodeSpec(1, Cluster("v1.36.2"), Node("n1", address, "control-plane"), "enrolled")
    return {
        "chosen": [address, await this_host.advertise_address(towards), (await this_host.addresses())[0]],
        "checks": [each.severity for each in await lasting_address(Host(), spec)],
        "reported": facts.report(pathlib.Path("/"), address).addresses,
    }

found = {}
for name, (setup, towards, *_) in json.loads(sys.argv[1]).items():
    assert ctypes.CDLL(None).unshare(0x40000000) == 0
    subprocess.run(["sh", "-ec", f"ip link set lo up; {setup}"], check=True, stdout=subprocess.DEVNULL)
    found[name] = asyncio.run(observe(towards))
print(json.dumps(found))
"""


@pytest.fixture(scope="module")
def observed() -> Any:
    """One process enters a new namespace for each case, because its imports take most of the time."""
    ran = subprocess.run([sys.executable, "-c", SCRIPT, json.dumps(CASES)], capture_output=True, text=True, timeout=100)
    assert ran.returncode == 0, ran.stderr
    return json.loads(ran.stdout)


def test_init_and_join_choose_an_address_that_lasts(observed: Any) -> None:
    assert {name: each["chosen"] for name, each in observed.items()} == {name: [c[2]] * 3 for name, c in CASES.items()}


def test_preflight_warns_of_an_address_that_may_not_last(observed: Any) -> None:
    assert {name: each["checks"] for name, each in observed.items()} == {name: c[3] for name, c in CASES.items()}


def test_agent_does_not_offer_a_temporary_address(observed: Any) -> None:
    assert observed["temporary"]["reported"] == ["2001:db8:1::11"]


NAT_AND_PRIVATE = """
ip link set lo up
for n in 0 1; do ip link add eth$n up type veth peer name sw$n; ip link set sw$n up; done
ip addr add 10.0.2.15/24 dev eth0 valid_lft 900 preferred_lft 900; ip route add default via 10.0.2.2
ip addr add 192.168.56.11/24 dev eth1
"""
"""The host of tests/data/hosts/nat-and-private-nic.txt."""
INIT = """
import asyncio, pathlib, types
from kfctl.actions.setup import init
from kubefort.config.loader import ClusterFile
from kubefort.model.settings.cluster import HostEntry, VirtualIP

for vip, settings in (
    ("192.168.56.100", {}),
    ("", {"vip": VirtualIP("192.168.56.100/24")}),
    ("", {"endpoint": "192.168.56.5:6443"}),
    ("", {"hosts": (HostEntry("w1", "worker", "172.16.0.1"), HostEntry("w2", "worker", "192.168.56.12"))}),
    ("junk", {"endpoint": "api.example.org:6443"}),
):
    options = types.SimpleNamespace(address="", vip=vip, operator_config=pathlib.Path("/missing"))
    file = ClusterFile(api_version="kubefort.dev/v1", kind="Cluster", **settings)
    print(asyncio.run(init.own_address(options, file, "cp1")))
"""


def test_init_advertises_the_address_in_the_network_of_the_cluster() -> None:
    command = ["unshare", "--net", "sh", "-ec", f'{NAT_AND_PRIVATE}"$0" -c "$1"', sys.executable, INIT]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert ran.stdout.split() == [*["192.168.56.11"] * 4, "10.0.2.15"], ran.stderr
