"""A planned move of the virtual IP, then random kills of random control-plane hosts in a row. In order.

The next kill comes as soon as two API servers answer again, so that the cluster loses its majority now and then.
KUBEFORT_KILLS (50): how many. KUBEFORT_SEED: of the choices (the day).
"""

from __future__ import annotations

import json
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
from tests.support.cluster.background_command import Typed
from tests.support.cluster.load import Load
from tests.support.cluster.operator import ADMIN, Operator
from tests.support.cluster.probe import Probe
from tests.support.cluster.vip_monitor import Claims
from tests.support.netns.address_monitor import MAX_DUAL_HOLDER_S

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]
KILLS = int(os.environ.get("KUBEFORT_KILLS", "50"))
SEED = os.environ.get("KUBEFORT_SEED") or time.strftime("%Y-%m-%d")
UNFIT_AT_MOST = 10.0
"""Seconds: a hung API server is found out after two checks of a second each; the rest is for a busy machine."""

Act = Callable[[Host], object]


def signal(name: str, program: str) -> Act:
    """Does nothing on a host that does not run it at the moment."""
    return lambda host: host.run("pkill", f"-{name}", "-x", program, check=False)


def kill_unit(unit: str) -> Act:
    return lambda host: host.run("systemctl", "kill", "--signal=KILL", unit, check=False)


def nothing(_: Host) -> None:
    """It heals by itself."""


# What is done, and undone some seconds later.
FAULTS: dict[str, tuple[Act, Act]] = {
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


def holder(operator: Operator) -> str:
    return str(json.loads(operator.first.run("kfctl", "vip", "status", "--output=json"))["holder"])


def test_a_planned_move_breaks_no_request_no_watch_and_no_exec_session(operator: Operator) -> None:
    worker, former = operator.workers[0], holder(operator)
    worker.write("/root/admin.conf", operator.first.read(ADMIN), 0o600)
    client = ("kubectl", "--kubeconfig=/root/admin.conf", f"--server=https://{operator.vip}:6443")
    pod = checks.echo_pods(operator)[worker.name][0]
    talk = ("exec", pod, "--", "/bin/sh", "-c", "while :; do echo tick; sleep 1; done")
    with Typed(worker, *client, *talk) as session, Load(operator, watches=20) as load:
        session.wait_for("tick")
        time.sleep(2)
        operator.first.run("kfctl", "vip", "move", timeout=180)
        assert holder(operator) != former
        ticks = session.output.count("tick")
        until("the exec session goes on", lambda: session.output.count("tick") > ticks + 3, 15)
        load.settle()
        print(load.summary(), load.reasons(), sep="\n")
        assert (load.failed, load.missed(), load.reconnects) == ([], 0, 0)


def test_never_two_holders_and_never_an_unfit_one_beside_a_fit_one(operator: Operator) -> None:
    say(f"KUBEFORT_KILLS={KILLS} KUBEFORT_SEED={SEED}")
    dice, outages = random.Random(SEED), dict[str, list[float]]()
    with Claims(operator) as claims, Probe(operator.vip) as client:

        def settle(after: str) -> None:
            settled = lambda: len(claims.fit()) >= 2 and len(claims.holders()) == 1  # noqa: E731
            until(f"two fit API servers and one holder after {after}", settled, 300)
            client.wait_answer(time.monotonic(), 60)

        settle("the bootstrap")
        for number in range(1, KILLS + 1):
            (what, (strike, mend)), host = dice.choice([*FAULTS.items()]), dice.choice(operator.control_planes)
            struck = f"{what}, {'the holder' if host.name in claims.holders() else 'a backup'}"
            claims.longest.clear()
            begin = time.monotonic()
            strike(host)
            time.sleep(dice.uniform(1, 4))
            mend(host)
            if mend is Host.start:
                claims.follow(host)
            settle(f"{what} of {host.name}")
            outage = client.longest_gap(since=begin - 1)
            outages.setdefault(struck, []).append(outage)
            wrong = ", ".join(f"{name} {seconds:.2f} s" for name, seconds in claims.longest.items())
            told = f"{number}: {struck} ({host.name}): no answer for {outage:.2f} s; {wrong or 'one fit holder'}"
            say(told)
            assert claims.longest.get("two holders", 0.0) <= MAX_DUAL_HOLDER_S, told
            assert claims.longest.get("unfit holder", 0.0) <= UNFIT_AT_MOST, told
    for struck, found in sorted(outages.items()):
        print(
            f"{struck:<32} {len(found):>3} times; no answer: {statistics.median(found):.2f} s, {max(found):.2f} at most"
        )
    checks.nodes_ready(operator, 400)
    checks.etcd_whole(operator, 400)
    checks.api_servers_ready(operator, 400)
