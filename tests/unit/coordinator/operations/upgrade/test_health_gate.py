"""The gate between two hosts' turns: what keeps it shut, for how long, and what happens then."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from kubefort.errors import Unavailable
from kubefort.model.operation import GateSettings
from kubefort_coordinator.clients.kubernetes.metrics import Requests
from kubefort_coordinator.cluster import health_gates
from kubefort_coordinator.engine.phase import DONE, Outcome, Pause, Wait
from kubefort_coordinator.operations.upgrade.health_gate import HealthGate
from kubefort_coordinator.state.records import HealthBaseline

from tests.support.coordinator.simulated_hosts import Etcd, Fleet


class Api:
    """What a gate asks for; `answered` and `failed` requests since its beginning."""

    def __init__(self) -> None:
        self.away, self.answered, self.failed, self.listed = False, 1000, 0, 0
        self.unready = ""

    async def ready(self) -> tuple[bool, str]:
        return not self.unready, self.unready

    async def list(self, kind: str, **_: str) -> list[dict[str, Any]]:
        if self.away:
            raise Unavailable("nobody answers")
        self.listed += kind == "Node"
        return []

    async def metrics(self) -> str:
        line = 'apiserver_request_total{{code="{}",resource="pods"}} {}'
        return "\n".join([line.format(200, self.answered), line.format(500, self.failed)])


@pytest.fixture
async def fleet(tmp_path: Path) -> AsyncIterator[Fleet]:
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


async def test_it_opens_when_all_was_well_for_a_while(fleet: Fleet, api: Api) -> None:
    gate = HealthGate("w1", ("w1",), "v9", GateSettings(settle_s=5.0))
    assert waits(await gate.run(fleet.coordinator)) == "the cluster to stay well"
    fleet.passed += 3
    api.away = True
    assert waits(await gate.run(fleet.coordinator)) == "nobody answers"
    fleet.passed += 3
    api.away, api.unready = False, "etcd failed"
    assert waits(await gate.run(fleet.coordinator)) == "all API servers to be ready (etcd failed)"
    fleet.passed += 3
    api.unready = ""
    assert waits(await gate.run(fleet.coordinator)) == "the cluster to stay well", "the time begins anew"
    fleet.passed += 5
    assert await gate.run(fleet.coordinator) is DONE


async def test_changes_that_come_in_quick_succession_cost_no_lists(fleet: Fleet, api: Api) -> None:
    gate = HealthGate("w1", ("w1",), "v9", GateSettings(settle_s=5.0))
    for _ in range(5):
        await gate.run(fleet.coordinator)
    assert api.listed == 1


async def test_it_pauses_with_the_reason_when_its_time_is_over(fleet: Fleet, api: Api) -> None:
    gate = HealthGate("w1", ("w1",), "v9", GateSettings(timeout_s=60.0))
    api.away = True
    await gate.run(fleet.coordinator)
    fleet.passed += 62
    outcome = await gate.run(fleet.coordinator)
    assert isinstance(outcome, Pause)
    assert outcome.why == "the cluster is not well: after 60 s still waiting for nobody answers"


async def test_an_api_that_fails_keeps_it_shut(fleet: Fleet, api: Api) -> None:
    gate = HealthGate("w1", ("w1",), "v9", GateSettings(settle_s=2.0))
    await gate.run(fleet.coordinator)
    fleet.passed += 2
    api.answered, api.failed = 1090, 10
    assert "30 of 300 requests" in waits(await gate.run(fleet.coordinator))
    fleet.passed += 2
    assert waits(await gate.run(fleet.coordinator)) == "the cluster to stay well"
    fleet.passed += 2
    assert await gate.run(fleet.coordinator) is DONE


async def test_what_is_ignored_is_not_asked_for(fleet: Fleet, api: Api) -> None:
    api.away = True
    assert (
        await HealthGate(settings=GateSettings(0.0, ignored=("nodes", "pods", "errors"))).run(fleet.coordinator) is DONE
    )


@pytest.mark.parametrize(
    ("failed", "failing", "fine"),
    [(3, 0.0, True), (10, 0.0, True), (11, 0.0, False), (50, 0.05, True), (70, 0.05, False)],
)
def test_so_many_requests_may_fail(failed: int, failing: float, fine: bool) -> None:
    now, then = {"cp1": Requests(1500, failed)}, {"cp1": Requests(500, 0)}
    assert (health_gates.errors(now, then, HealthBaseline(error_ratio=failing)) == "") is fine


def test_every_condition_can_be_ignored_by_name() -> None:
    from typing import get_args

    from kubefort.model.operation import GateName

    assert {*get_args(GateName)} == {*health_gates.CONDITIONS, "errors"}


async def test_an_operator_s_command_keeps_it_shut_until_it_succeeds(fleet: Fleet, api: Api, tmp_path: Path) -> None:
    script = 'test -e "$0.good" || { echo "not before $KUBEFORT_HOSTS"; exit 7; }'
    (tmp_path / "check").write_text(script)
    gate = HealthGate("w1", ("w1",), "v9", GateSettings(settle_s=0.0, command=("sh", str(tmp_path / "check"))))
    assert "exit code 7: not before w1" in waits(await gate.run(fleet.coordinator))
    (tmp_path / "check.good").touch()
    fleet.passed += 3
    assert await gate.run(fleet.coordinator) is DONE
