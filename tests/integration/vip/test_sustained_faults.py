"""Faults that go on for a while: the times without holder and with two are printed, and bounded by the protocol."""

from __future__ import annotations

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


def test_an_interface_that_is_renamed_and_named_back(lab: Lab) -> None:
    one, _ = lab.pair()
    with measured(lab, "interface renamed (down, lan0, up)"):
        link(one, "eth0", "down")
        link(one, "eth0", "name", "lan0")
        link(one, "lan0", "up")
        lab.wait_holder(2)
        wait_for(lambda: "eth0 does not exist" in one.status()["reason"], "the missing name is said")
        link(one, "lan0", "down")
        link(one, "lan0", "name", "eth0")
        link(one, "eth0", "up")
        wait_for(lambda: one.status()["state"] == "backup", "the first is back as a backup")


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
        heard = two.status()["received"]
        wait_for(lambda: two.status()["received"] > heard + 10, "adverts go on")


def flooded(lab: Lab, kind: str) -> float:
    """Packets a second that two strangers sent together."""
    strangers = [lab.host(), lab.host()]
    running = [
        subprocess.Popen(
            [*MORTAL, "ip", "netns", "exec", host.namespace, sys.executable, flood.__file__, host.address, kind],
            stdout=subprocess.PIPE,
            text=True,
        )
        for host in strangers
    ]
    return sum(float(process.communicate(timeout=60)[0]) for process in running)


def test_a_flood_of_garbage_changes_nothing(lab: Lab) -> None:
    one, two = lab.pair(auth=ENFORCE)
    with measured(lab, "flood of garbage"):
        rate = flooded(lab, "garbage")
        print(f"\n{rate:.0f} packets/s")
        counted = wait_for(lambda: sum(two.status()["rejected"].values()) > rate, "garbage is counted")
    assert counted
    assert one.holds()
    assert two.status()["transitions"] == 1


def test_a_flood_of_forged_adverts_never_makes_two_holders_for_long(lab: Lab) -> None:
    _, two = lab.pair(auth=ENFORCE)
    with measured(lab, "flood of adverts that look right, forged"):
        print(f"\n{flooded(lab, 'forged'):.0f} packets/s")
    assert sum(two.status()["rejected"].values()) > 1000


BUSY = "while True: pass"


def test_eight_busy_loops_leave_one_holder(lab: Lab) -> None:
    one, two = lab.pair(interval_ms=10)
    loops = [subprocess.Popen([*MORTAL, sys.executable, "-c", BUSY]) for _ in range(8)]
    try:
        with measured(lab, "8 busy loops for 10 s, adverts every 10 ms"):
            time.sleep(10)
    finally:
        for process in loops:
            process.kill()
            process.wait()
    print(f"\nchanges of state: {one.status()['transitions']}, {two.status()['transitions']} (2 and 1: none since)")


# Fills its memory group to the limit, again and again, with pages of a file and its own.
HOG = """
import sys
while True:
    with open(sys.argv[1], "r+b") as file:
        while file.read(1 << 20):
            pass
    bytearray(24 << 20)
"""


@contextlib.contextmanager
def memory_group(name: str, limit: int) -> Iterator[Path]:
    """A control group (either version) with so much memory."""
    root = Path("/sys/fs/cgroup")
    first = (root / "memory").is_dir()
    group = (root / "memory" if first else root) / name
    group.mkdir()
    try:
        if not first:
            (root / "cgroup.subtree_control").write_text("+memory")
        (group / ("memory.limit_in_bytes" if first else "memory.max")).write_text(str(limit))
        yield group
    finally:
        wait_for(lambda: not (group / "cgroup.procs").read_text(), "the group is empty")
        group.rmdir()


def test_memory_pressure_changes_nothing(lab: Lab, tmp_path: Path) -> None:
    one, two = lab.pair()
    big = tmp_path / "big"
    with big.open("wb") as file:
        for _ in range(96):
            file.write(os.urandom(1 << 20))
    with memory_group(f"{lab.prefix}mem", 64 << 20) as group:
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


def test_an_ipv6_address_that_a_stranger_has_is_not_claimed_before_it_is_free(lab: Lab) -> None:
    one, stranger = lab.host(), lab.host()
    stranger.inside("ip", "address", "add", f"{VIP6}/128", "dev", "eth0", "nodad")
    mac = json.loads(stranger.inside("ip", "-j", "link", "show", "eth0"))[0]["address"]
    one.vip(addresses=["fe80::5e:1/64", f"{VIP6}/128"], source=one.address6)
    wait_for(lambda: f"{VIP6} is in use by {mac}" in one.status()["reason"], "the stranger is named")
    assert not one.holds(VIP6)
    stranger.inside("ip", "address", "delete", f"{VIP6}/128", "dev", "eth0")
    lab.wait_holder(1, address=VIP6)
