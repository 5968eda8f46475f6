"""The health gate: what blocks it, for how long, and what happens on timeout."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from kubefort.errors import Unavailable
from kubefort.model.operations.operation import GateSettings, OperationState, PhaseState, RolloutOptions
from kubefort_coordinator.core import rollout
from kubefort_coordinator.core.checks import health_gates
from kubefort_coordinator.core.clients.kubernetes.metrics import Requests
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.engine.executor import Executor
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Pause, Wait
from kubefort_coordinator.core.phases.restart import Restart
from kubefort_coordinator.core.rollout.gate import HealthGate, NextBatch, RecordProblems
from kubefort_coordinator.core.state.records.documents import HealthBaseline, OperationRecord

from tests.support.coordinator.simulated_hosts import Etcd, Fleet


class Api:
    """A fake API server. `answered` and `failed` count its requests since it started."""

    def __init__(self) -> None:
        self.unreachable, self.answered, self.failed, self.listed = False, 1000, 0, 0
        self.unready = ""

    async def ready(self) -> tuple[bool, str]:
        return not self.unready, self.unready

    async def list(self, kind: str, **_: str) -> list[dict[str, Any]]:
        if self.unreachable:
            raise Unavailable("connection refused")
        self.listed += kind == "Node"
        return []

    async def pages(self, kind: str, **_: str) -> AsyncIterator[Sequence[dict[str, Any]]]:
        yield await self.list(kind)

    async def metrics(self) -> str:
        line = 'apiserver_request_total{{code="{}",resource="pods"}} {}'
        return "\n".join([line.format(200, self.answered), line.format(500, self.failed)])


@pytest.fixture
async def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Fleet]:
    monkeypatch.setattr(Executor, "execute", lambda *_: asyncio.Event().wait())  # the tests run the phases themselves
    result = Fleet(tmp_path)
    yield result
    await result.close()


@pytest.fixture
def api(fleet: Fleet) -> Api:
    coordinator: Any = fleet.coordinator
    api = Api()
    coordinator.kubernetes, coordinator.etcd = lambda *_: api, lambda *_: Etcd()
    return api


def waits(outcome: Outcome) -> str:
    assert isinstance(outcome, Wait)
    return outcome.what


async def test_gate_passes_after_the_minimum_healthy_time(fleet: Fleet, api: Api) -> None:
    gate = HealthGate("w1", ("w1",), GateSettings(settle_s=5.0))
    assert "stay healthy" in waits(await gate.run(fleet.coordinator))
    fleet.passed += 3
    api.unreachable = True
    assert waits(await gate.run(fleet.coordinator)) == "connection refused"
    fleet.passed += 3
    api.unreachable, api.unready = False, "etcd failed"
    assert waits(await gate.run(fleet.coordinator)) == "all API servers to be ready (etcd failed)"
    fleet.passed += 3
    api.unready = ""
    assert "stay healthy" in waits(await gate.run(fleet.coordinator)), "the timer restarts"
    fleet.passed += 5
    assert await gate.run(fleet.coordinator) is DONE


async def test_gate_does_not_list_objects_on_every_run(fleet: Fleet, api: Api) -> None:
    gate = HealthGate("w1", ("w1",), GateSettings(settle_s=5.0))
    for _ in range(5):
        await gate.run(fleet.coordinator)
    assert api.listed == 1


async def test_gate_pauses_with_the_reason_on_timeout(fleet: Fleet, api: Api) -> None:
    gate = HealthGate("w1", ("w1",), GateSettings(timeout_s=60.0))
    api.unreachable = True
    await gate.run(fleet.coordinator)
    fleet.passed += 62
    outcome = await gate.run(fleet.coordinator)
    assert isinstance(outcome, Pause)
    assert all(fact in outcome.why for fact in ("60 s", "connection refused"))


async def test_api_errors_block_the_gate(fleet: Fleet, api: Api) -> None:
    gate = HealthGate("w1", ("w1",), GateSettings(settle_s=2.0))
    await gate.run(fleet.coordinator)
    fleet.passed += 2
    api.answered, api.failed = 1090, 10
    assert "30 of 300 requests" in waits(await gate.run(fleet.coordinator))
    fleet.passed += 2
    assert "stay healthy" in waits(await gate.run(fleet.coordinator))
    fleet.passed += 2
    assert await gate.run(fleet.coordinator) is DONE


async def test_ignored_checks_are_skipped(fleet: Fleet, api: Api) -> None:
    api.unreachable = True
    assert (
        await HealthGate(settings=GateSettings(0.0, ignored=("nodes", "pods", "errors"))).run(fleet.coordinator) is DONE
    )


@pytest.mark.parametrize(
    ("failed", "failing", "fine"),
    [(3, 0.0, True), (10, 0.0, True), (11, 0.0, False), (50, 0.05, True), (70, 0.05, False)],
)
def test_tolerated_error_ratio(failed: int, failing: float, fine: bool) -> None:
    now, then = {"cp1": Requests(1500, failed)}, {"cp1": Requests(500, 0)}
    assert (health_gates.errors_blocker(now, then, HealthBaseline(error_ratio=failing)) is None) is fine


def test_every_condition_can_be_ignored_by_name() -> None:
    from typing import get_args

    from kubefort.model.settings.rollout_defaults import GateName

    assert {*get_args(GateName)} == {*health_gates.CONDITIONS, "pods", "errors", "connectivity"}


async def test_gate_command_blocks_until_it_succeeds(fleet: Fleet, api: Api, tmp_path: Path) -> None:
    script = 'test -e "$0.good" || { echo "not before $KUBEFORT_HOSTS"; exit 7; }'
    (tmp_path / "check").write_text(script)
    gate = HealthGate(
        "w1",
        ("w1",),
        GateSettings(settle_s=0.0, command=("sh", str(tmp_path / "check"))),
        next_batch=NextBatch(("w1",)),
    )
    assert "exit code 7: not before w1" in waits(await gate.run(fleet.coordinator))
    (tmp_path / "check.good").touch()
    fleet.passed += 3
    assert await gate.run(fleet.coordinator) is DONE


async def test_between_two_lists_the_gate_reads_a_node_whose_agent_has_gone(fleet: Fleet, api: Any) -> None:
    async def get(kind: str, name: str) -> dict[str, Any]:
        return {"metadata": {"name": name}, "status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}

    coordinator, api.get = fleet.coordinator, get
    coordinator.publisher.update_host("w1", joined=True)
    fleet.deaf = {"w1"}
    coordinator.node_sample.listed(5000, 0.0)
    assert await health_gates.nodes_blocker(coordinator, HealthBaseline()) is None
    coordinator.sessions.disconnected("w1")
    assert "w1" in (await health_gates.nodes_blocker(coordinator, HealthBaseline()) or "")
    assert api.listed == 0


async def test_the_gate_after_a_control_plane_host_lists_all_nodes(fleet: Fleet, api: Api) -> None:
    coordinator = fleet.coordinator
    plane = coordinator.hosts.control_planes()[0]
    coordinator.node_sample.listed(5000, 0.0)
    coordinator.node_sample.changing(plane.name)
    await health_gates.nodes_blocker(coordinator, HealthBaseline())
    assert api.listed == 1


async def test_between_two_lists_each_gate_reads_the_batch_before_it(fleet: Fleet, api: Any) -> None:
    async def get(kind: str, name: str) -> dict[str, Any]:
        return {"metadata": {"name": name}, "status": {"conditions": [{"type": "Ready", "status": "False"}]}}

    coordinator, api.get = fleet.coordinator, get
    coordinator.publisher.update_host("w1", joined=True)
    start_repair(fleet)
    coordinator.node_sample.listed(5000, 0.0)
    *_, gate = rollout.phases(RolloutOptions(hosts=("w1",)), coordinator, lambda batch: [Restart(hosts=batch)])
    assert ("node w1 to be Ready" in waits(await gate.run(coordinator)), api.listed) == (True, 0)


def start_repair(fleet: Fleet, id: str = "restart-1") -> None:
    state = OperationState(id, "restart", "Restart", "running", (PhaseState(HealthGate.name, "Check"),))
    fleet.coordinator.records.put_operation(OperationRecord(state, {}))


async def test_a_resumed_rollout_does_not_inherit_what_a_later_repair_tolerated(fleet: Fleet, api: Api) -> None:
    records = fleet.coordinator.records
    start_repair(fleet, "configure-1")
    await RecordProblems().run(fleet.coordinator)
    journal.update(records, records.require_operation("configure-1"), status="paused")
    api.unreachable = True
    start_repair(fleet, "restart-2")
    await RecordProblems().run(fleet.coordinator)
    journal.update(records, records.require_operation("restart-2"), status="succeeded")
    journal.update(records, records.require_operation("configure-1"), status="running")
    gate = HealthGate(settings=GateSettings(0.0), tolerant=True)
    assert waits(await gate.run(fleet.coordinator)) == "connection refused"


async def test_a_repair_passes_its_gates_while_the_api_is_down(fleet: Fleet, api: Api) -> None:
    api.unreachable, api.unready = True, "connection refused"
    start_repair(fleet)
    recorded = await RecordProblems().run(fleet.coordinator)
    assert isinstance(recorded, Done)
    assert recorded.warnings.endswith("nodes, pods")
    assert await HealthGate(settings=GateSettings(0.0), tolerant=True).run(fleet.coordinator) is DONE
    assert waits(await HealthGate(settings=GateSettings(0.0)).run(fleet.coordinator)) == "connection refused"


async def test_a_repair_tolerates_only_what_was_broken_at_its_start(fleet: Fleet, api: Api) -> None:
    coordinator: Any = fleet.coordinator

    async def gate() -> Outcome:
        return await HealthGate(settings=GateSettings(0.0), tolerant=True).run(coordinator)

    coordinator.publisher.update_host("w1", joined=True)  # the API server has no node for it
    coordinator.etcd, api.unready = lambda *_: Etcd(sick=(3,)), "etcd failed"
    start_repair(fleet)
    assert await RecordProblems().run(coordinator) == DONE
    assert await gate() is DONE
    coordinator.etcd = lambda *_: Etcd(sick=(2, 3))
    assert waits(await gate()) == "etcd on cp2 to be healthy"
    coordinator.publisher.update_host("cp1", joined=True)
    assert waits(await gate()) == "node cp1 to register"
