"""The MTU that pods get from the host's routes (tests/data/hosts/uplink-mtu-1450.txt), with the real kernel."""

import json
import subprocess
import sys
from typing import Any

import pytest

LINKS = """
ip link set lo up
for n in 0 1; do ip link add eth$n mtu 9000 up type veth peer name sw$n; ip link set sw$n up; done
ip address add 192.0.2.1/24 dev eth0; ip address add 198.51.100.1/24 dev eth1
ip address add 2001:db8::1/64 dev eth1 nodad
"""
DEFAULT = "ip route replace default via 198.51.100.254"
IPV4, IPV6, BOTH = ["10.244.0.0/24"], ["fd00::/64"], ["10.244.0.0/24", "fd00::/64"]
NARROW_IPV6 = f"{DEFAULT}; ip -6 route add default via 2001:db8::2 mtu 1400"
HOPS = "ip route add default nexthop via 192.0.2.254 nexthop via 198.51.100.254"

CASES: dict[str, tuple[list[str], list[tuple[str, int]]]] = {
    # name → the pod CIDRs, and steps with the MTU after each. The step "later" lets RAISE_AFTER_S pass.
    "uplink": (IPV4, [(f"{DEFAULT}; ip link set eth1 mtu 1450", 1450)]),
    "jumbo": (IPV4, [(DEFAULT, 1500)]),
    "metric": (IPV4, [(f"{DEFAULT} mtu 1420", 1420)]),
    "multipath": (IPV4, [(f"{HOPS}; ip link set eth1 mtu 1410", 1410)]),
    "rule": (IPV4, [(f"{DEFAULT}; {DEFAULT} table 9 mtu 1380; ip rule add lookup 9", 1380)]),
    "dual-stack": (BOTH, [(NARROW_IPV6, 1400)]),
    "ipv6": (IPV6, [(NARROW_IPV6, 1400)]),
    "other-family": (IPV4, [(NARROW_IPV6, 1500)]),
    "ipv6-minimum": (BOTH, [(f"{DEFAULT} mtu 1200", 1280)]),
    "private-link": (IPV4, [(f"{DEFAULT}; ip link set eth0 mtu 1400", 1400)]),
    "no-default-route": (IPV4, [("ip link set eth0 mtu 1440", 1440)]),
    "no-way-out": (
        BOTH,
        [
            (f"ip route replace {kind} default; ip -6 route replace {kind} default", 1500)
            for kind in ("blackhole", "prohibit", "unreachable")
        ],
    ),
    "vpn": (IPV4, [(f"{DEFAULT}; ip route add 0.0.0.0/1 dev eth0 mtu 1420", 1420)]),
    "late-network": (IPV4, [("ip address flush eth0", 1500), (f"{DEFAULT} mtu 1450", 1450)]),
    "flapping": (
        IPV4,
        [
            *((f"{DEFAULT} mtu 1450", 1450), ("ip route del default", 1450), (f"{DEFAULT} mtu 1450", 1450)),
            *(("later", 1450), (DEFAULT, 1450), ("later", 1500)),
        ],
    ),
}

SCRIPT = """
import asyncio, ctypes, json, pathlib, subprocess, sys
from kubefort_agent.core.resources import pod_mtu
from kubefort_agent.system import Host

async def observe(host, cidrs, steps):
    config, found = pod_mtu.CniConfig(tuple(cidrs), "192.0.2.1"), []
    for step, _ in steps:
        if step == "later":
            host.routes.mtu_needed_at -= pod_mtu.RAISE_AFTER_S
        else:
            subprocess.run(["sh", "-ec", step], check=True)
        if await config.diff(host):
            await config.apply(host)
        assert not await config.diff(host)
        found.append(pod_mtu.configured_mtu(host))
    return found

found = {}
for name, case in json.loads(sys.argv[1]).items():
    assert ctypes.CDLL(None).unshare(0x40000000) == 0
    subprocess.run(["sh", "-ec", sys.argv[2]], check=True)
    found[name] = asyncio.run(observe(Host(pathlib.Path(sys.argv[3], name)), *case))
print(json.dumps(found))
"""


@pytest.fixture(scope="module")
def observed(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """One process enters a new namespace for each case, because its imports take most of the time."""
    command = [sys.executable, "-c", SCRIPT, json.dumps(CASES), LINKS, str(tmp_path_factory.mktemp("hosts"))]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert ran.returncode == 0, ran.stderr
    return json.loads(ran.stdout)


def test_pods_get_an_mtu_that_fits_the_way_out(observed: Any) -> None:
    assert observed == {name: [mtu for _, mtu in steps] for name, (_, steps) in CASES.items()}
