"""The health gate: what blocks it, for how long, and what happens on timeout."""

import asyncio
import re

import pytest
from kubefort.errors import Unavailable
from kubefort.model.operations.operation import GateSettings, OperationState, PhaseState, RolloutOptions
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.engine.executor import Executor
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Pause, Wait
from kubefort_coordinator.core.state.records.documents import HealthBaseline, OperationRecord
from kubefort_coordinator.lifecycle import rollout
from kubefort_coordinator.lifecycle.rollout import health_gates
from kubefort_coordinator.lifecycle.rollout.api_metrics import Requests
from kubefort_coordinator.lifecycle.rollout.gate import HealthGate, NextBatch, RecordProblems
from kubefort_coordinator.lifecycle.rollout.node_sample import NodeSample
from kubefort_coordinator.lifecycle.rollout.restart import Restart

from tests.explore.api_outages import refuse_connections


def waits(outcome: Outcome) -> str:
    assert isinstance(outcome, Wait)
    return outcome.what


NOT_READY = {"status": {"conditions": [{"type": "Ready", "status": "False"}]}}


class Api:
    """An interceptor. `answered` and `failed` are in each server's metrics, and `listed` counts the lists of nodes."""

    def __init__(self):
        self.unreachable, self.unready = False, ""
        self.answered, self.failed, self.listed = 1000, 0, 0

    def __call__(self, request):
        target = request.target
        if target.path == "/metrics":
            line = 'apiserver_request_total{{code="{}",resource="pods"}} {}'
            return 200, f"{line.format(200, self.answered)}\n{line.format(500, self.failed)}".encode()
        if self.unready and target.path.startswith("/readyz"):
            return 500, f"[-]{self.unready} failed: reason withheld".encode()
        if self.unreachable and target.resource:
            raise Unavailable("connection refused")
        self.listed += (target.resource, target.name) == ("nodes", "")
        return None


@pytest.fixture
def cluster(simulate, monkeypatch):
    cluster = simulate(3, 1)
    monkeypatch.setattr(Executor, "execute", lambda *_: asyncio.Event().wait())  # the tests run the phases themselves
    return cluster


@pytest.fixture
def api(cluster):
    cluster.intercept(api := Api())
    return api


def run(cluster, phase, after_s=0.0):
    cluster.wait(after_s)
    return cluster.do(phase.run(cluster.coordinator))


def nodes_blocker(cluster):
    return cluster.do(health_gates.nodes_blocker(cluster.coordinator, HealthBaseline()))


def test_gate_passes_after_the_minimum_healthy_time(cluster, api):
    gate = HealthGate("w1", ("w1",), GateSettings(settle_s=5.0))
    assert "stay healthy" in waits(run(cluster, gate))
    api.unreachable = True
    assert "connection refused" in waits(run(cluster, gate, after_s=3))
    api.unreachable, api.unready = False, "etcd"
    assert re.fullmatch(r"all API servers to be ready \(.*etcd.*\)", waits(run(cluster, gate, after_s=3)))
    api.unready = ""
    assert "stay healthy" in waits(run(cluster, gate, after_s=3)), "the timer restarts"
    assert run(cluster, gate, after_s=5) is DONE


def test_gate_does_not_list_objects_on_every_run(cluster, api):
    gate = HealthGate("w1", ("w1",), GateSettings(settle_s=5.0))
    run(cluster, gate)
    listed = api.listed
    for _ in range(4):
        run(cluster, gate)
    assert api.listed == listed > 0


def test_gate_pauses_with_the_reason_on_timeout(cluster, api):
    gate = HealthGate("w1", ("w1",), GateSettings(timeout_s=60.0))
    api.unreachable = True
    run(cluster, gate)
    outcome = run(cluster, gate, after_s=62)
    assert isinstance(outcome, Pause)
    assert all(fact in outcome.why for fact in ("60 s", "connection refused"))


def test_api_errors_block_the_gate(cluster, api):
    gate = HealthGate("w1", ("w1",), GateSettings(settle_s=2.0))
    run(cluster, gate)
    api.answered, api.failed = 1090, 10
    assert "30 of 300 requests" in waits(run(cluster, gate, after_s=2))
    assert "stay healthy" in waits(run(cluster, gate, after_s=2))
    assert run(cluster, gate, after_s=2) is DONE


def test_ignored_checks_are_skipped(cluster, api):
    api.unreachable = True
    assert run(cluster, HealthGate(settings=GateSettings(0.0, ignored=("nodes", "pods", "errors")))) is DONE


@pytest.mark.parametrize(
    ("failed", "failing", "fine"),
    [(3, 0.0, True), (10, 0.0, True), (11, 0.0, False), (50, 0.05, True), (70, 0.05, False)],
)
def test_tolerated_error_ratio(failed, failing, fine):
    now, then = {"cp1": Requests(1500, failed)}, {"cp1": Requests(500, 0)}
    assert (health_gates.errors_blocker(now, then, HealthBaseline(error_ratio=failing)) is None) is fine


def test_every_condition_can_be_ignored_by_name():
    from typing import get_args

    from kubefort.model.settings.rollout_defaults import GateName

    assert {*get_args(GateName)} == {*health_gates.CONDITIONS, "pods", "errors", "connectivity"}


def test_gate_command_blocks_until_it_succeeds(cluster, tmp_path):
    script = 'test -e "$0.good" || { echo "not before $KUBEFORT_HOSTS"; exit 7; }'
    (tmp_path / "check").write_text(f"#!/bin/sh\n{script}")
    (tmp_path / "check").chmod(0o700)
    settings = GateSettings(settle_s=0.0, command=(str(tmp_path / "check"),))
    gate = HealthGate("w1", ("w1",), settings, next_batch=NextBatch(("w1",)))
    assert "exit code 7: not before w1" in waits(run(cluster, gate))
    (tmp_path / "check.good").touch()
    assert run(cluster, gate, after_s=3) is DONE


def test_between_two_lists_the_gate_reads_a_node_whose_agent_has_gone(cluster, api):
    cluster.api.pin("nodes", cluster.node("w1"), NOT_READY)
    cluster.coordinator.memory(NodeSample).listed(5000, cluster.now)
    assert nodes_blocker(cluster) is None
    cluster.stop_agent("w1")
    assert ("w1" in nodes_blocker(cluster), api.listed) == (True, 0)


def test_the_gate_after_a_control_plane_host_lists_all_nodes(cluster, api):
    cluster.coordinator.memory(NodeSample).listed(5000, cluster.now)
    cluster.coordinator.memory(NodeSample).changing("cp1")
    nodes_blocker(cluster)
    assert api.listed == 1


def test_between_two_lists_each_gate_reads_the_batch_before_it(cluster, api):
    cluster.api.pin("nodes", cluster.node("w1"), NOT_READY)
    start_repair(cluster)
    cluster.coordinator.memory(NodeSample).listed(5000, cluster.now)
    *_, gate = rollout.phases(RolloutOptions(hosts=("w1",)), cluster.coordinator, lambda batch: [Restart(hosts=batch)])
    assert ("node w1 to be Ready" in waits(run(cluster, gate)), api.listed) == (True, 0)


def start_repair(cluster, id="restart-1"):
    state = OperationState(id, "restart", "Restart", "running", (PhaseState(HealthGate.name, "Check"),))
    cluster.coordinator.records.put_operation(OperationRecord(state, {}))


def test_a_resumed_rollout_does_not_inherit_what_a_later_repair_tolerated(cluster, api):
    records = cluster.coordinator.records
    start_repair(cluster, "configure-1")
    run(cluster, RecordProblems())
    journal.update(records, records.require_operation("configure-1"), status="paused")
    api.unreachable = True
    start_repair(cluster, "restart-2")
    run(cluster, RecordProblems())
    journal.update(records, records.require_operation("restart-2"), status="succeeded")
    journal.update(records, records.require_operation("configure-1"), status="running")
    assert "connection refused" in waits(run(cluster, HealthGate(settings=GateSettings(0.0), tolerant=True)))


def test_a_repair_passes_its_gates_while_the_api_is_down(cluster):
    refuse_connections(cluster)
    start_repair(cluster)
    recorded = run(cluster, RecordProblems())
    assert isinstance(recorded, Done)
    assert "nodes, pods" in recorded.warnings
    assert run(cluster, HealthGate(settings=GateSettings(0.0), tolerant=True)) is DONE
    assert "connection refused" in waits(run(cluster, HealthGate(settings=GateSettings(0.0))))


def test_a_repair_tolerates_only_what_was_broken_at_its_start(cluster, api):
    def gate():
        return run(cluster, HealthGate(settings=GateSettings(0.0), tolerant=True))

    cluster.api.remove("nodes", "w1")
    cluster.host("cp3").member.errors, api.unready = ("corrupt",), "etcd"
    start_repair(cluster)
    assert run(cluster, RecordProblems()) == DONE
    assert gate() is DONE
    cluster.host("cp2").member.errors = ("corrupt",)
    assert waits(gate()) == "etcd on cp2 to be healthy"
    cluster.api.remove("nodes", "cp1")
    assert waits(gate()) == "node cp1 to register"
