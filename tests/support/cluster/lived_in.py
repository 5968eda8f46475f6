"""Take the stack through an upgrade, a rolling reboot or a loss of hosts, and measure what its customers see."""

import contextlib
import ipaddress
import math
import os
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from tests.lab import Host, LabError, bundle, each, say, until
from tests.support.cluster import checks, customers, other_team, rolling_reboot, services, stack
from tests.support.cluster.customers import Commit, Customers
from tests.support.cluster.load import Load
from tests.support.cluster.operator import Operator

OFF_S = 60
"""How long a dead host stays off: beyond Patroni's ttl of 30 s, and the 50 s after which its node is not Ready."""


@dataclass
class Outcome:
    """What happened in one event.

    Attributes:
        failed_requests: Of `requests`, which need no database.
        longest_gap_s: The longest time without an acknowledged row; `longest_page_gap_s` is that without a page.
        needless_failovers: The `failovers` of a primary whose host was neither drained nor off.
        needed_a_person: 1 if a command failed or the stack did not recover. `problem` says why.
        other_changes: What another team created, scaled, broke or deleted during a rollout. See other_team.
    """

    event: str
    seconds: int = 0
    acknowledged_rows: int = 0
    lost_rows: int | None = None
    failed_writes: int = 0
    longest_gap_s: float = 0.0
    requests: int = 0
    failed_requests: int = 0
    longest_page_gap_s: float = 0.0
    api_requests: int = 0
    failed_api_requests: int = 0
    failovers: int = 0
    needless_failovers: int = 0
    needed_a_person: int = 0
    problem: str = ""
    other_changes: int = 0


@dataclass
class Cordons:
    """When each node was cordoned: node name → [from, until] in seconds since the epoch."""

    periods: dict[str, list[list[float]]] = field(default_factory=dict)

    def note(self, node: str, at: float, *, cordoned: bool) -> None:
        periods = self.periods.setdefault(node, [])
        is_open = bool(periods) and periods[-1][1] == math.inf
        if cordoned and not is_open:
            periods.append([at, math.inf])
        elif is_open and not cordoned:
            periods[-1][1] = at

    def explain(self, node: str, last: Commit) -> bool:
        """Return whether the node was cordoned at its primary's last commit, or during the request after that."""
        periods = self.periods.get(node, ())
        return any(begin <= last.at + customers.TIMEOUT_S and last.at <= end for begin, end in periods)


def upgrade(operator: Operator, version: str) -> Outcome:
    def action() -> None:
        operator.add_bundle(bundle.ensure(version))
        operator.kfctl("upgrade", "apply", version, "--yes", timeout=1200)
        operator.version = version
        assert checks.kubelets(operator) == {version}

    bundle.ensure(version)
    return _measure(operator, "upgrade", action, is_rollout=True)


def reboot(operator: Operator) -> Outcome:
    def action() -> None:
        before = each(rolling_reboot.boot_id, operator.hosts)
        rolling_reboot.reboot_all(operator, 1200)
        assert not {*before} & {*each(rolling_reboot.boot_id, operator.hosts)}

    return _measure(operator, "rolling reboot", action, is_rollout=True)


def death(operator: Operator, host: Host) -> Outcome:
    def action() -> None:
        host.cut_power()
        time.sleep(OFF_S)
        operator.lab.restore_power(host, wait=True)

    return _measure(operator, f"death of {host.name}", action, off=[host])


def power_loss(operator: Operator) -> Outcome:
    def action() -> None:
        operator.lab.cut_power()
        powered_on = time.time()
        operator.lab.restore_power(wait=True)
        stack.wait_until_healthy(operator, powered_on=powered_on)

    return _measure(operator, "power loss", action, off=operator.hosts)


def _measure(
    operator: Operator, event: str, action: Callable[[], None], off: Sequence[Host] = (), *, is_rollout: bool = False
) -> Outcome:
    outcome, cordons, made = Outcome(event), Cordons(), list[other_team.Change]()
    subnets = {each["metadata"]["name"]: each["spec"]["podCIDR"] for each in operator.get("nodes")["items"]}
    os.sync()  # all hosts share the machine's disk, which may still be writing what an earlier step has copied
    with _customers(operator) as visitors, _api_load(operator, cordons) as api, operator.steps.step(event):
        begin = time.time()
        try:
            with other_team.at_work(api.request, made) if is_rollout else contextlib.nullcontext():
                action()
            _wait_for_recovery(operator, visitors)
            outcome.lost_rows = len(visitors.lost())
        except (LabError, AssertionError) as error:
            outcome.needed_a_person, outcome.problem = 1, str(error)
        end = time.time()

    def node(commit: Commit) -> str:
        address = ipaddress.ip_address(commit.server)
        return next(str(name) for name, subnet in subnets.items() if address in ipaddress.ip_network(subnet))

    replaced = customers.failovers(visitors.commits)
    outcome.seconds, outcome.other_changes = round(end - begin), len(made)
    outcome.acknowledged_rows, outcome.failed_writes = len(visitors.commits), len(visitors.failed_writes)
    outcome.longest_gap_s = customers.longest_gap([*(each.at for each in visitors.commits), end])
    outcome.failed_requests = len(visitors.failed_pages)
    outcome.requests = len(visitors.pages) + outcome.failed_requests
    outcome.longest_page_gap_s = customers.longest_gap([*visitors.pages, end])
    outcome.api_requests, outcome.failed_api_requests = api.done + len(api.failed), len(api.failed)
    outcome.failovers = len(replaced)
    on = {host.name for host in operator.hosts if host not in off}
    outcome.needless_failovers = sum(node(last) in on and not cordons.explain(node(last), last) for last in replaced)
    for last in replaced:
        say(f"the primary on {node(last)} ended after {time.strftime('%H:%M:%S', time.localtime(last.at))}")
    for kind, lines in (("page", visitors.failed_pages), ("write", visitors.failed_writes)):
        for line in lines if len(lines) <= 40 else (*lines[:30], *lines[-10:]):
            say(f"failed {kind}: {line}")
    say(f"{outcome}\n{api.reasons()}")
    return outcome


@contextlib.contextmanager
def _customers(operator: Operator) -> Iterator[Customers]:
    """Start once the site answers, and yield after the first commit, which names the primary."""
    visitors = Customers(services.address_of(operator, "traefik"), stack.certificates(operator))
    operator.retry("the site reads from the database", lambda: not visitors.lost(), 60)
    with visitors:
        until("a row is acknowledged", lambda: visitors.commits, 30)
        yield visitors


@contextlib.contextmanager
def _api_load(operator: Operator, cordons: Cordons) -> Iterator[Load]:
    """Use the API lightly, and note when the workers are cordoned."""

    def note(name: str, node: Any) -> None:
        cordons.note(name, time.time(), cordoned=bool(node["spec"].get("unschedulable")))

    with Load(operator, writes=2, reads=2, watches=0, name=f"load-{time.time():.0f}") as load:
        for host in operator.workers:
            load.follow("/api/v1/nodes", host.name, partial(note, host.name))
        yield load


def _wait_for_recovery(operator: Operator, visitors: Customers) -> None:
    checks.etcd_healthy(operator, 400)
    checks.api_servers_ready(operator, 400)
    checks.nodes_ready(operator, 400)
    stack.wait_until_healthy(operator)
    operator.retry("kfctl status is healthy", lambda: operator.first.run("kfctl", "status"), 300, interval=3)
    now = time.time()
    until("a row is acknowledged again", lambda: visitors.commits[-1].at > now, 60)
