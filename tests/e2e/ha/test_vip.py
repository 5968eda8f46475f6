"""Inject a series of random faults into control-plane hosts, and watch who holds the virtual IP.

The next fault comes as soon as two API servers answer again, so the cluster sometimes loses its quorum.

Environment:
    KUBEFORT_KILLS: Number of faults (default 50).
    KUBEFORT_SEED: Seed for the random choices (default: today's date).
"""

import os
import random
import statistics
import time
from collections.abc import Callable

import pytest

from tests.lab import Host, Lab
from tests.lab.artifacts import CURRENT
from tests.lab.shell import say, until
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator
from tests.support.cluster.probe import Probe
from tests.support.cluster.vip_monitor import HolderMonitor
from tests.support.netns.address_monitor import MAX_DUAL_HOLDER_S

pytestmark = pytest.mark.timeout(3600)
KILLS = int(os.environ.get("KUBEFORT_KILLS", "50"))
SEED = os.environ.get("KUBEFORT_SEED") or time.strftime("%Y-%m-%d")
MAX_UNHEALTHY_HOLDER_S = 10.0
"""A hung API server loses the address after 3 s (failover.moveAfterSeconds). The rest is for a busy machine."""

Action = Callable[[Host], object]


def signal(name: str, process: str) -> Action:
    """Return an action that signals a process. It does nothing if the process is not running."""
    return lambda host: host.run("pkill", f"-{name}", "-x", process, check=False)


def kill_unit(unit: str) -> Action:
    return lambda host: host.run("systemctl", "kill", "--signal=KILL", unit, check=False)


def nothing(_: Host) -> None:
    """Do nothing: the host recovers from this fault by itself."""


# Name → the action that injects the fault, and the action that undoes it a few seconds later.
FAULTS: dict[str, tuple[Action, Action]] = {
    "power cut": (Host.cut_power, Host.start),
    "crash": (Host.crash, Host.start),
    "cable pulled": (Host.pull_cable, Host.plug_cable),
    "kubefort-vip killed": (kill_unit("kubefort-vip"), nothing),
    "kubelet killed": (kill_unit("kubelet"), nothing),
    "API server killed": (signal("KILL", "kube-apiserver"), nothing),
    "API server hung": (signal("STOP", "kube-apiserver"), signal("CONT", "kube-apiserver")),
}


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 1)
    operator.build()
    checks.deploy_echo(operator)
    checks.nodes_ready(operator)
    checks.api_servers_ready(operator)
    return operator


def test_at_most_one_holder_and_healthy_hosts_are_preferred(operator: Operator) -> None:
    say(f"KUBEFORT_KILLS={KILLS} KUBEFORT_SEED={SEED}")
    rng, outages = random.Random(SEED), dict[str, list[float]]()
    with HolderMonitor(operator) as monitor, Probe(operator.vip) as client:

        def settle(after: str) -> None:
            settled = lambda: len(monitor.healthy()) >= 2 and len(monitor.holders()) == 1  # noqa: E731
            until(f"two healthy API servers and one holder after {after}", settled, 300)
            client.wait_answer(time.monotonic(), 60)

        settle("the bootstrap")
        for number in range(1, KILLS + 1):
            (what, (inject, undo)), host = rng.choice([*FAULTS.items()]), rng.choice(operator.control_planes)
            case = f"{what}, {'the holder' if host.name in monitor.holders() else 'a backup'}"
            monitor.longest.clear()
            begin = time.monotonic()
            inject(host)
            time.sleep(rng.uniform(1, 4))
            undo(host)
            if undo is Host.start:
                monitor.follow(host)
            settle(f"{what} of {host.name}")
            outage = client.longest_gap(since=begin - 1)
            outages.setdefault(case, []).append(outage)
            wrong = ", ".join(f"{name} {seconds:.2f} s" for name, seconds in monitor.longest.items())
            summary = f"{number}: {case} ({host.name}): no answer for {outage:.2f} s; {wrong or 'one healthy holder'}"
            say(summary)
            assert monitor.longest.get("two holders", 0.0) <= MAX_DUAL_HOLDER_S, summary
            assert monitor.longest.get("unhealthy holder", 0.0) <= MAX_UNHEALTHY_HOLDER_S, summary
    for case, found in sorted(outages.items()):
        print(
            f"{case:<32} {len(found):>3} times; no answer: {statistics.median(found):.2f} s, {max(found):.2f} at most"
        )
    checks.nodes_ready(operator, 400)
    checks.etcd_healthy(operator, 400)
    checks.api_servers_ready(operator, 400)
