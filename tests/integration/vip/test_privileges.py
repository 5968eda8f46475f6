"""Test kubefort-vip with the capabilities of its systemd unit, and with fewer."""

import configparser
import subprocess

import pytest

from tests.support.netns.hosts import Lab, wait_for
from tests.support.paths import REPOSITORY

UNIT = REPOSITORY / "packaging/systemd/kubefort-vip.service"


def capabilities() -> set[str]:
    """Return the unit's capability bounding set in the notation of setpriv(1)."""
    unit = configparser.RawConfigParser(strict=False)
    unit.read(UNIT)
    return {word.lower().removeprefix("cap_") for word in unit["Service"]["CapabilityBoundingSet"].split()}


def machine_allows_real_time() -> bool:
    """A CPU cgroup without a real-time budget refuses it even to root."""
    return subprocess.run(["chrt", "--fifo", "1", "true"], capture_output=True, check=False).returncode == 0


@pytest.mark.parametrize(
    ("without", "warnings"),
    [(set(), []), ({"sys_nice", "ipc_lock"}, ["no real-time scheduling", "memory not locked"])],
    ids=["unit-capabilities", "without-real-time"],
)
def test_unit_capabilities_are_sufficient_and_real_time_is_optional(
    lab: Lab, without: set[str], warnings: list[str]
) -> None:
    if not warnings and not machine_allows_real_time():
        warnings = ["no real-time scheduling"]
    kept = ",".join(f"+{name}" for name in sorted(capabilities() - without))
    one, two = lab.host(), lab.host()
    for host in (one, two):
        limits = ("prlimit", "--memlock=65536", "--rtprio=0", "--")
        host.command = (*limits, "setpriv", "--no-new-privs", f"--bounding-set=-all,{kept}", "--", *host.command)
        host.vip()
        lab.wait_holder(1)
    assert [warning.partition(" (")[0] for warning in one.status()["warnings"]] == warnings
    wait_for(lambda: two.status()["received"], "the backup receives an advertisement")
    assert one.ask("move", to=two.address)["ok"]
    lab.wait_holder(2)
    assert (one.status()["draining"], two.status()["draining"]) == ("serving", "forwarding")
