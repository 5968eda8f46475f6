"""Make a daemon on a lab host crash at each of its steps, and list the steps that it took."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.lab import Host
from tests.support.cluster import crash_wrapper
from tests.support.cluster.operator import PYTHON, Operator

WRAPPER = "/root/crash_wrapper.py"


@contextmanager
def crashing(host: Host, daemon: str) -> Iterator[None]:
    """Make a daemon crash before and after each of its steps while the context is active."""
    directory = f"/run/systemd/system/{daemon}.service.d"
    start = f"ExecStart=\nExecStart={PYTHON} -IB {WRAPPER} {daemon} run"
    host.put(Path(crash_wrapper.__file__), WRAPPER)
    host.run("rm", "-f", crashes_file(daemon))
    host.write(f"{directory}/crash-wrapper.conf", f"[Service]\n{start}\nRestartSec=100ms\n")
    host.run("systemctl", "daemon-reload")
    host.run("systemctl", "try-restart", daemon)
    try:
        yield
    finally:
        host.run("rm", "-r", directory)
        host.run("systemctl", "daemon-reload")
        host.run("systemctl", "try-restart", daemon)


def crashes_file(daemon: str) -> str:
    return f"/run/kubefort/crashes-{daemon}"


def crashes(host: Host, daemon: str) -> set[str]:
    return set(host.read(crashes_file(daemon)).splitlines())


def around(steps: set[str]) -> set[str]:
    return {f"{when} {step}" for when in ("before", "after") for step in steps}


def journal_entries(operator: Operator, kind: str, since: float = 0.0) -> set[str]:
    """Return the expected journal entries of all operations of a kind.

    An operation writes an entry when it starts, when each phase starts and ends, and when it ends.

    Args:
        since: Ignore operations created before this time, in seconds since the epoch.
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
    assert entries, f"no {kind} operation ran"
    return entries


def applied(host: Host, since: str) -> set[str]:
    """Return the resources that the agent logged as applied."""
    output = host.run("journalctl", "--unit=kubefort-agent", f"--since=@{since}", "--output=cat")
    return set(re.findall(r"^applying .*resource='(.*)'$", output, re.MULTILINE))


@contextmanager
def crashing_around_every_resource(host: Host, minimum: int = 20) -> Iterator[None]:
    """Crash the agent before and after every resource, and assert that it applied at least `minimum` resources."""
    since = host.run("date", "+%s").strip()
    with crashing(host, "kubefort-agent"):
        yield
        resources = applied(host, since)
        assert len(resources) >= minimum, resources
        missed = around(resources) ^ crashes(host, "kubefort-agent")
        assert not missed, missed
