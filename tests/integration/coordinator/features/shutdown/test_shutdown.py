"""`kfctl shutdown` with simulated hosts: the order, what cannot hold it up, and what happens after power-on."""

import asyncio
import json
import textwrap
from functools import partial

import pytest
from kfctl.actions.hosts import shutdown as action
from kubefort.errors import InvalidInput, Refused, Unavailable
from kubefort.model.hosts.cluster_shutdown import STEPS, TIERS
from kubefort.model.hosts.status import ShutdownStatus
from kubefort.model.operations.etcd_operation import SnapshotArguments
from kubefort.model.operations.operation import RestartArguments
from kubefort_coordinator.features.shutdown import sequence as shutdown
from kubefort_coordinator.lifecycle.backups import retention, snapshots
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_TABLE
from msgspec.structs import replace

from tests.support.paths import REPOSITORY


class Progress:
    """A host's part in a shutdown. It reports each ordered step as done, up to the one that it `finishes`."""

    def __init__(self, host):
        self.finishes, self.empty_tiers = "power-off", ()
        self._host, self._by_boot = host, {}
        host.answers["shutdown"] = self._take_step
        host.edit_status = lambda spec, status: replace(status, shutdown=self._by_boot.get(host.boot_id))

    async def _take_step(self, agent, stub, order):
        done = min(order.step, self.finishes, key=STEPS.index)
        self._by_boot[self._host.boot_id] = ShutdownStatus(done, empty_tiers=self.empty_tiers)
        agent.report()


def obeying(cluster):
    return {host.name: Progress(host) for host in cluster.hosts}


def orders(host):
    return [order for kind, order in host.orders if kind == "shutdown"]


def steps(cluster):
    return {host.name: list(dict.fromkeys(order.step for order in orders(host))) for host in cluster.hosts}


def on_all(cluster, taken):
    return {host.name: list(taken) for host in cluster.hosts}


def shut_down(cluster, deadline="1h"):
    result = cluster.kfctl(f"shutdown --yes --deadline={deadline}")
    assert result.exit_code == 0, result.output
    return cluster.coordinator.shutdown.state


def test_a_snapshot_comes_first_and_no_host_is_ahead_of_the_slowest(cluster):
    coordinator, slow, meanwhile = cluster.coordinator, obeying(cluster)["w2"], {}
    slow.finishes = "prepare"
    coordinator.publisher.update_host("w1", paused_until=cluster.now + 3600)

    def restart_the_slow_agent():
        meanwhile["waiting_for"] = coordinator.shutdown.state.phases[2].waiting_for
        meanwhile["snapshots"] = [retention.series_of(saved.name) for saved in SNAPSHOT_TABLE.all(coordinator.records)]
        meanwhile["steps"] = steps(cluster)
        slow.finishes = "power-off"
        cluster.start_agent("w2")  # it is told again

    cluster.later(20, restart_the_slow_agent)
    output = cluster.kfctl("shutdown --yes --deadline=1h --output=json").stdout
    assert meanwhile == {
        "waiting_for": "w2",
        "snapshots": [retention.BEFORE_SHUTDOWN],
        "steps": on_all(cluster, ["prepare", "applications"]),
    }
    assert (steps(cluster), cluster.writes) == (on_all(cluster, STEPS), [])
    assert json.loads(output.splitlines()[-1]) == {"type": "result", "status": "succeeded", "warnings": []}
    assert "ShutDownCluster" in [entry["action"] for entry in json.loads(cluster.call("ReadAudit").entries)]


def test_only_a_tier_that_is_empty_on_every_host_is_skipped(cluster):
    hosts = obeying(cluster)
    hosts["cp1"].empty_tiers = tuple(TIERS)
    hosts["w1"].empty_tiers = ("high-priority", "highest-priority", "cluster-critical")
    hosts["w2"].empty_tiers = ("applications", "high-priority", "cluster-critical")
    state = shut_down(cluster)
    taken = ["prepare", "applications", "highest-priority", "node-critical", "control-plane", "power-off"]
    assert steps(cluster) == on_all(cluster, taken)
    assert all(orders(host)[-1].empty_tiers == ["high-priority", "cluster-critical"] for host in cluster.hosts)
    assert [bool(phase.started) for phase in state.phases[2:7]] == [True, False, True, False, True]
    assert state.phases[2].title.endswith("(by 2144 s)")  # 60 s, and 6 in 10 parts of the time until 3532.5 s


def test_no_tier_is_skipped_if_a_host_has_not_told_its_pods_in_time(cluster):
    for progress in obeying(cluster).values():
        progress.empty_tiers = tuple(TIERS)
    cluster.stop_agent("w1")
    cluster.later(4, lambda: cluster.start_agent("w1"))
    state = shut_down(cluster, "30s")  # the announcement ends long before a missing host counts as dead
    assert "w1" in state.phases[0].warnings
    assert steps(cluster)["w1"] == list(STEPS[1:])


def test_a_hung_snapshot_and_a_host_that_goes_silent_get_only_their_time(cluster, monkeypatch):
    monkeypatch.setattr(snapshots, "create", lambda *_, **__: asyncio.Event().wait())
    obeying(cluster)
    cluster.later(1, lambda: cluster.stop_agent("w1"))
    state = shut_down(cluster, "1m")
    # The applications of w1 may still need the later tiers and the control plane.
    assert [bool(phase.warnings) for phase in state.phases] == [False, *[True] * 7, False]
    assert all(phase.warnings.endswith("w1") for phase in state.phases[2:8])
    countdown = cluster.coordinator.shutdown.countdown
    for planned, phase in zip(shutdown.PHASES[1:8], state.phases[1:8], strict=True):
        assert phase.ended == pytest.approx(planned.limit(countdown), abs=2 * shutdown.POLL_INTERVAL_S, rel=0)
    assert [warning.rpartition(": ")[2] for warning in state.warnings] == ["w1"]
    assert steps(cluster)["cp1"] == list(STEPS)


def test_a_dead_host_and_etcd_without_quorum_are_not_waited_for(simulate):
    cluster = simulate(3, 2)
    obeying(cluster)
    cluster.power_off("cp2", "cp3", cleanly=True)
    cluster.wait(shutdown.ANSWER_S)
    state = shut_down(cluster)
    assert [bool(phase.warnings) for phase in state.phases] == [False, True, *[False] * 7]
    assert state.ended - state.created < shutdown.ANSWER_S
    assert [warning.rpartition(": ")[2] for warning in state.warnings] == ["cp2, cp3"]
    assert steps(cluster) == on_all(cluster, STEPS) | {"cp2": [], "cp3": []}


@pytest.mark.parametrize("coordinator_stays_on", [False, True])
def test_an_operation_is_suspended_and_continues_after_power_on(cluster, coordinator_stays_on):
    names = list(obeying(cluster))
    cluster.host("cp1").is_stuck = True
    cluster.start("restart", RestartArguments("kubelet"))
    cluster.wait_until(lambda: cluster.host("cp1").spec.restarts)
    shut_down(cluster)
    assert all(task.done() for task in cluster.runner._tasks.values())
    with pytest.raises(Refused, match="shutting down"):
        cluster.start("etcd-snapshot", SnapshotArguments())

    cluster.power_off(*names, cleanly=True)
    if not coordinator_stays_on:
        cluster.crash_coordinator()
    for host in cluster.hosts:
        host.orders.clear()
        host.is_stuck, host.is_silent = False, True
    cluster.power_on(*names)
    cluster.wait(5)
    assert cluster.coordinator.shutdown.suspends == coordinator_stays_on, "only a host's report ends a shutdown"
    for host in cluster.hosts:
        host.is_silent = False
    assert cluster.finish("restart").status == "succeeded"
    assert steps(cluster) == on_all(cluster, ())


def test_a_second_request_can_only_bring_the_deadline_forward(cluster):
    async def request(after_s, deadline_s):
        await asyncio.sleep(after_s)
        await action.shut_down(cluster.admin_config, deadline_s, "json")

    obeying(cluster)["w1"].finishes = "prepare"
    began = cluster.now
    cluster.do(lambda: asyncio.gather(request(0, 1800.0), request(2, 3600.0), request(4, 30.0)))
    assert list(dict.fromkeys(order.total_s for order in orders(cluster.host("w1")))) == [1800.0, 30.0]
    assert cluster.now - began < 40


def test_only_an_admin_may_shut_down(cluster):
    for role in ("viewer", "operator"):
        with pytest.raises(Refused):
            cluster.do(action.shut_down(cluster.add_operator(f"some-{role}", role), 3600.0, "json"))
    assert cluster.coordinator.shutdown.countdown is None


def test_no_controller_acts_during_a_shutdown(cluster, monkeypatch):
    acting = set()

    async def act(name):
        acting.add(name)
        try:
            await asyncio.Event().wait()
        finally:
            acting.remove(name)

    obeying(cluster)
    for name, kind in cluster.simulation.server.controllers.items():
        if not kind.essential:
            monkeypatch.setattr(kind, "run", staticmethod(partial(act, name)))
            cluster.start_controller(name)
    assert acting >= {"power", "scheduler"}
    shut_down(cluster)
    assert not acting


def test_a_dry_run_and_an_invalid_deadline_begin_nothing(cluster):
    planned = cluster.kfctl("shutdown --deadline 4m --dry-run").stdout.partition("Dry run.")[2]
    documented = "Dry run" + textwrap.indent("." + planned, "    ").lstrip() + "    ```"
    assert documented in (REPOSITORY / "docs/tasks/shutdown.md").read_text()
    for seconds, left_s in ((0.0, 0.0), (float("nan"), 1.0), (60.0, 61.0), (60.0, -1.0), (1e9, 60.0)):
        with pytest.raises(InvalidInput):
            cluster.call("ShutDownCluster", seconds=seconds, left_s=left_s)
    assert cluster.coordinator.shutdown.countdown is None


def test_kfctl_gives_up_without_a_coordinator(cluster):
    cluster.simulation.kill_coordinator(cluster.simulation.leader)
    began = cluster.now
    with pytest.raises(Unavailable, match="cannot shut the cluster down"):
        cluster.do(action.shut_down(cluster.admin_config, 30.0, "json"))
    assert cluster.now - began < 20, "the caller needs the rest of the time to stop its own host"
