"""Daemons of a host that die at each of their steps, and the steps that there were."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.lab import Host
from tests.support.cluster import crash_wrapper
from tests.support.cluster.operator import Operator

DYING = "/root/crash_wrapper.py"


@contextmanager
def mortal(host: Host, program: str) -> Iterator[None]:
    """Let a daemon die at each of its steps, from its next start on; at the end it lives as ever."""
    directory = f"/run/systemd/system/{program}.service.d"
    start = f"ExecStart=\nExecStart=/usr/bin/python3 -IBS {DYING} {program} run"
    host.put(Path(crash_wrapper.__file__), DYING)
    host.run("rm", "-f", deaths_file(program))
    host.write(f"{directory}/crash-wrapper.conf", f"[Service]\n{start}\nRestartSec=100ms\n")
    host.run("systemctl", "daemon-reload")
    host.run("systemctl", "try-restart", program)
    try:
        yield
    finally:
        host.run("rm", "-r", directory)
        host.run("systemctl", "daemon-reload")
        host.run("systemctl", "try-restart", program)


def deaths_file(program: str) -> str:
    return f"/run/kubefort/deaths-{program}"


def deaths(host: Host, program: str) -> set[str]:
    return set(host.read(deaths_file(program)).splitlines())


def around(steps: set[str]) -> set[str]:
    return {f"{when} {step}" for when in ("before", "after") for step in steps}


def journal_entries(operator: Operator, kind: str, since: float = 0.0) -> set[str]:
    """What operations of a kind wrote down: their beginning, each phase's beginning and end, their own end.

    since   seconds since 1970; older ones do not count
    """
    entries = set()
    for state in json.loads(operator.first.run("kfctl", "operation", "list", "-o", "json")):
        if state["kind"] == kind and state["created"] >= since:
            assert state["status"] == "succeeded", state
            number = len(state["phases"])
            ends = {("running", *["done"] * number), ("succeeded", *["done"] * number)}
            steps = {
                ("running", *["done"] * done, now, *["pending"] * (number - done - 1))
                for done in range(number)
                for now in ("pending", "running")
            }
            entries |= {" ".join((state["id"], *entry)) for entry in ends | steps}
    return entries


def applied(host: Host, since: str) -> set[str]:
    """The resources that the agent says it applied."""
    said = host.run("journalctl", "--unit=kubefort-agent", f"--since=@{since}", "--output=cat")
    return set(re.findall(r"^applying .*resource='(.*)'$", said, re.MULTILINE))


@contextmanager
def dying_around_every_resource(host: Host, fewest: int = 20) -> Iterator[None]:
    """The agent does, and had at least that many to apply."""
    since = host.run("date", "+%s").strip()
    with mortal(host, "kubefort-agent"):
        yield
        resources = applied(host, since)
        assert len(resources) >= fewest, resources
        missed = around(resources) ^ deaths(host, "kubefort-agent")
        assert not missed, missed
