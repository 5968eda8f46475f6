"""Reboot every host with `kfctl node reboot --all`, under load on the API and on a Service address."""

import json
import time
from typing import Any

from tests.lab import Host, LabError, each, say, until
from tests.support.cluster import checks, services
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.load import Available, Load
from tests.support.cluster.operator import Operator

REPLICAS, MIN_AVAILABLE = 3, 2
KIND = "reboot"


def _is_emulated(operator: Operator) -> bool:
    return any(host.time_factor > 1 for host in operator.hosts)


def deploy(operator: Operator, *, tolerant: bool = True) -> str:
    """Deploy a workload that tolerates rolling restarts, and return the address of its Service.

    An evicted pod serves on until every kube-proxy has stopped sending it connections.
    """
    pods = services.deployment(replicas=REPLICAS, pre_stop_s=15 if _is_emulated(operator) else 5, tolerant=tolerant)
    checks.system_pods_ready(operator, 900)
    services.apply(operator, pods, services.budget(MIN_AVAILABLE), services.service())
    operator.kubectl("rollout", "status", f"deployment/{services.NAME}", "--timeout=600s", timeout=620)
    address = services.address_of(operator)
    pages = lambda: all(services.fetch(address, timeout=10) == services.PAGE for _ in range(20))  # noqa: E731
    operator.retry(f"{address} serves the page 20 times in a row", pages, 300)
    return address


def boot_id(host: Host) -> str:
    return host.read("/proc/sys/kernel/random/boot_id").strip()


def reboot_all(operator: Operator, timeout: float, *flags: str, interval: float = 5) -> None:
    """Start the operation and follow it. kfctl ends with its host, so ask the coordinator, whenever that is up."""
    states: list[Any] = []
    begin = time.time()
    shown: set[tuple[str, str]] = set()

    def ended() -> bool:
        if not states and not command.running:
            raise LabError(f"kfctl node reboot started no operation:\n{command.output}")
        try:
            listed = json.loads(operator.first.run("kfctl", "operation", "list", "--output=json", timeout=20))
        except LabError:
            return False
        states[:] = [state for state in listed if state["kind"] == KIND and state["created"] >= begin]
        for phase in (phase for state in states for phase in state["phases"]):
            if (now := (phase["title"], phase.get("status", "pending"))) not in shown and now[1] != "pending":
                shown.add(now)
                say(": ".join(now))
        return bool(states) and all(state["status"] not in ("queued", "running") for state in states)

    with BackgroundCommand(operator.first, "kfctl", "node", "reboot", "--all", "--yes", *flags) as command:
        until("the rolling reboot ends", ended, timeout, interval=interval)
    if {state["status"] for state in states} != {"succeeded"}:
        raise LabError(f"the rolling reboot did not succeed: {[state.get('error') for state in states]}")


def without_downtime(operator: Operator, address: str) -> None:
    """Assert that every host reboots and returns to service, no request fails, and the PodDisruptionBudget holds."""
    emulated = _is_emulated(operator)
    rate = 4.0 if emulated else 10.0  # all hosts and their clients share this machine's CPUs
    timeout, interval = (3600, 30) if emulated else (900, 5)  # so does each kfctl that asks for the progress
    before = each(boot_id, operator.hosts)
    load = Load(operator, writes=rate, reads=rate / 2, watches=3, name="rolling-reboot")
    visitors = services.Visitors(address, rate, timeout=15 if emulated else 5)
    with load:
        try:
            with visitors, Available(load, services.NAME) as available, operator.steps.step("reboot all hosts"):
                reboot_all(operator, timeout, interval=interval)
                time.sleep(5)  # addresses may return to the last host
            load.settle()
        finally:
            print(f"API: {load.summary()}\n{load.reasons()}\nService: {visitors.summary()}")
    assert (load.failed, load.missed(), visitors.failed) == ([], 0, [])
    assert min(load.done, len(visitors.durations)) > 100
    assert load.lost() == []
    assert available.fewest == MIN_AVAILABLE
    operator.retry("every host accepts commands", lambda: each(boot_id, operator.hosts), 120)
    after = each(boot_id, operator.hosts)
    assert [host.name for host, old, new in zip(operator.hosts, before, after, strict=True) if old == new] == []
    assert checks.kubelets(operator) == {operator.version}  # also asserts that no node is cordoned
    assert services.assigned(operator) == {services.NAME: address}
    checks.healthy(operator)
