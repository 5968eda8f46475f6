"""Test sustained faults. Each test prints the time with no holder and with two, which the protocol bounds."""

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.netns import flood
from tests.support.netns.address_monitor import measured
from tests.support.netns.hosts import VIP6, Host, Lab, wait_for
from tests.support.pdeathsig import MORTAL

pytestmark = pytest.mark.alone
KEY = {"id": 7, "secret": "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f"}
ENFORCE = {"mode": "enforce", "keys": [KEY], "send_key_id": 7}


def link(host: Host, *words: str) -> None:
    host.inside("ip", "link", "set", *words)


def test_router_rejoins_after_its_interface_is_renamed_and_renamed_back(lab: Lab) -> None:
    one, _ = lab.pair()
    with measured(lab, "interface renamed (down, lan0, up)"):
        link(one, "eth0", "down")
        link(one, "eth0", "name", "lan0")
        link(one, "lan0", "up")
        lab.wait_holder(2)
        wait_for(lambda: "eth0 does not exist" in one.status()["reason"], "the missing interface is reported")
        link(one, "lan0", "down")
        link(one, "lan0", "name", "eth0")
        link(one, "eth0", "up")
        wait_for(lambda: one.status()["state"] == "backup", "host 1 rejoins as a backup")


def test_a_link_that_flaps_ends_with_one_holder(lab: Lab) -> None:
    one, _ = lab.pair()
    with measured(lab, "link flapping every 200 ms for 4 s"):
        for plugged in [False, True] * 10:
            one.cable(plugged=plugged)
            time.sleep(0.2)


def test_an_mtu_too_small_for_ipv6_still_leaves_one_holder(lab: Lab) -> None:
    one, two = lab.pair()
    with measured(lab, "MTU 100"):
        for host in (one, two):
            link(host, "eth0", "mtu", "100")
        received = two.status()["received"]
        wait_for(lambda: two.status()["received"] > received + 10, "more advertisements")


def run_flood(lab: Lab, kind: str) -> float:
    """Flood the group from two foreign hosts, and return their combined rate in packets per second."""
    senders = [lab.host(), lab.host()]
    running = [
        subprocess.Popen(
            [*MORTAL, "ip", "netns", "exec", host.namespace, sys.executable, flood.__file__, host.address, kind],
            stdout=subprocess.PIPE,
            text=True,
        )
        for host in senders
    ]
    return sum(float(process.communicate(timeout=60)[0]) for process in running)


@pytest.mark.slow
def test_flood_of_garbage_does_not_move_the_vip(lab: Lab) -> None:
    one, two = lab.pair(auth=ENFORCE)
    with measured(lab, "flood of garbage"):
        rate = run_flood(lab, "garbage")
        print(f"\n{rate:.0f} packets/s")
        counted = wait_for(lambda: sum(two.status()["rejected"].values()) > rate, "garbage is counted")
    assert counted
    assert one.holds()
    assert two.status()["transitions"] == 1


def test_flood_of_forged_advertisements_does_not_cause_a_lasting_split_brain(lab: Lab) -> None:
    _, two = lab.pair(auth=ENFORCE)
    with measured(lab, "flood of well-formed, forged advertisements"):
        print(f"\n{run_flood(lab, 'forged'):.0f} packets/s")
    assert sum(two.status()["rejected"].values()) > 1000


BUSY = "while True: pass"


@pytest.mark.slow
def test_eight_busy_loops_leave_one_holder(lab: Lab) -> None:
    one, two = lab.pair(interval_ms=10)
    loops = [subprocess.Popen([*MORTAL, sys.executable, "-c", BUSY]) for _ in range(8)]
    try:
        with measured(lab, "8 busy loops for 10 s, advertisements every 10 ms"):
            time.sleep(10)
    finally:
        for process in loops:
            process.kill()
            process.wait()
    print(f"\ntransitions: {one.status()['transitions']}, {two.status()['transitions']} (2 and 1 mean no failover)")


# Keeps its cgroup at the memory limit, with both page cache and anonymous memory.
HOG = """
import sys
while True:
    with open(sys.argv[1], "r+b") as file:
        while file.read(1 << 20):
            pass
    bytearray(24 << 20)
"""


@contextlib.contextmanager
def memory_cgroup(name: str, limit: int) -> Iterator[Path]:
    """Create a cgroup (v1 or v2) with a memory limit in bytes."""
    root = Path("/sys/fs/cgroup")
    cgroup_v1 = (root / "memory").is_dir()
    group = (root / "memory" if cgroup_v1 else root) / name
    group.mkdir()
    try:
        if not cgroup_v1:
            (root / "cgroup.subtree_control").write_text("+memory")
        (group / ("memory.limit_in_bytes" if cgroup_v1 else "memory.max")).write_text(str(limit))
        yield group
    finally:
        wait_for(lambda: not (group / "cgroup.procs").read_text(), "the cgroup is empty")
        group.rmdir()


@pytest.mark.slow
def test_memory_pressure_does_not_prevent_failover(lab: Lab, tmp_path: Path) -> None:
    one, two = lab.pair()
    big = tmp_path / "big"
    with big.open("wb") as file:
        for _ in range(96):
            file.write(os.urandom(1 << 20))
    with memory_cgroup(f"{lab.prefix}mem", 64 << 20) as group:
        hog = subprocess.Popen([*MORTAL, sys.executable, "-c", HOG, str(big)])
        try:
            assert one.process is not None
            for pid in (hog.pid, one.process.pid):
                (group / "cgroup.procs").write_text(str(pid))
            with measured(lab, "memory pressure for 5 s"):
                time.sleep(5)
            assert hog.poll() is None
        finally:
            hog.kill()
            hog.wait()
            one.kill()
    lab.wait_holder(2)
    assert two.status()["state"] == "active"


def test_ipv6_vip_is_not_claimed_while_another_host_uses_it(lab: Lab) -> None:
    one, foreign = lab.host(), lab.host()
    foreign.inside("ip", "address", "add", f"{VIP6}/128", "dev", "eth0", "nodad")
    mac = json.loads(foreign.inside("ip", "-j", "link", "show", "eth0"))[0]["address"]
    one.vip(addresses=["fe80::5e:1/64", f"{VIP6}/128"], source=one.address6)
    wait_for(lambda: f"{VIP6} is in use by {mac}" in one.status()["reason"], "the conflict is reported")
    assert not one.holds(VIP6)
    foreign.inside("ip", "address", "delete", f"{VIP6}/128", "dev", "eth0")
    lab.wait_holder(1, address=VIP6)
