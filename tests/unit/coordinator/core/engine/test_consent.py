"""A repeated request finds its operation whatever either consents to, and a resumed one gets the newer consent."""

import msgspec
import pytest
from kubefort.errors import InvalidInput, Refused
from kubefort.model import document
from kubefort.model.operations.operation import (
    ApplyArguments,
    DrainSettings,
    GateSettings,
    UpgradePlanArguments,
    without_confirmation,
)
from kubefort.model.operations.reboot import drain_settings, gate_settings
from kubefort.model.settings.cluster import RebootSchedule
from kubefort_coordinator.core.engine import planner
from kubefort_coordinator.core.engine.phase import Outcome, Wait
from kubefort_coordinator.core.engine.planner import Planner, Steps
from kubefort_coordinator.lifecycle.apply import planner as apply
from kubefort_coordinator.lifecycle.component_upgrade import multi_minor

from tests.support.coordinator.runner import Arguments, Bench

UNASKED = DrainSettings()
YES = DrainSettings(confirmed=True, downtime=("Deployment shop/web",))
TYPED = DrainSettings(confirmed=True, downtime=("StatefulSet shop/db",), answered=True)

DRAIN_EACH = Planner(
    "drain-each",
    Arguments,
    lambda request, _: Steps(tuple(("drain", Arguments((host,), request.drain)) for host in request.hosts)),
    identity=lambda request: document.encode(without_confirmation(request)),
)


def fail() -> Outcome:
    raise Refused("broken")


async def failed(bench: Bench, drain: DrainSettings | None) -> str:
    """Return the ID of an operation with these settings that has failed."""
    bench.steps["a"] = fail
    state = await bench.end(bench.runner.begin("drain", Arguments(drain=drain)).id)
    assert state.status == "failed"
    return state.id


def journalled(bench: Bench, id: str) -> DrainSettings | None:
    return msgspec.convert(bench.coordinator.records.require_operation(id).arguments, Arguments).drain


@pytest.mark.parametrize(("old", "new"), [(UNASKED, TYPED), (YES, TYPED), (TYPED, YES), (TYPED, UNASKED)])
async def test_a_resumed_operation_has_the_new_consent(bench: Bench, old: DrainSettings, new: DrainSettings) -> None:
    id = await failed(bench, old)
    assert bench.runner.begin("drain", Arguments(drain=new)).id == id
    assert journalled(bench, id) == new


async def test_a_dry_run_changes_no_consent(bench: Bench) -> None:
    id = await failed(bench, YES)
    bench.runner.begin("drain", Arguments(drain=TYPED), dry_run=True)
    assert journalled(bench, id) == YES


async def test_a_followed_operation_keeps_its_consent(bench: Bench) -> None:
    bench.steps["a"] = lambda: Wait("the test", 3600)
    id = bench.runner.begin("drain", Arguments(drain=TYPED)).id
    assert bench.runner.begin("drain", Arguments(drain=UNASKED)).id == id
    assert journalled(bench, id) == TYPED


async def test_queued_operations_get_the_new_consent(bench: Bench) -> None:
    bench.steps["a"] = fail
    first = planner.start(DRAIN_EACH, Arguments(("a", "b"), YES), bench.runner, bench.coordinator).operations[0]
    await bench.end(first.id)
    again = planner.start(DRAIN_EACH, Arguments(("a", "b"), TYPED), bench.runner, bench.coordinator).operations
    assert again[0].id == first.id
    assert [journalled(bench, state.id) for state in again] == [TYPED, TYPED]
    assert "OperationDequeued" not in [event.reason for _, event in bench.coordinator.records.events()]


def test_consent_does_not_make_a_plan_another_request() -> None:
    consents = (DrainSettings(), YES, TYPED)
    assert len({apply.PLANNER.identity(ApplyArguments("", b"", drain=drain)) for drain in consents}) == 1
    assert len({multi_minor.PLANNER.identity(UpgradePlanArguments("v1.36.2", drain)) for drain in consents}) == 1


async def test_a_resumed_drain_ignores_more_workloads(bench: Bench) -> None:
    id = await failed(bench, DrainSettings(ignored_workloads=("ci",)))
    with pytest.raises(InvalidInput):
        bench.runner.resume(id, workloads=("not/a/pattern",))
    bench.runner.resume(id, workloads=("shop/db",))
    assert journalled(bench, id) == DrainSettings(ignored_workloads=("ci", "shop/db"))


async def test_an_operation_without_a_drain_ignores_no_workloads(bench: Bench) -> None:
    id = await failed(bench, None)
    with pytest.raises(InvalidInput):
        bench.runner.resume(id, workloads=("shop/db",))


def test_a_schedule_never_consents() -> None:
    drain = drain_settings(RebootSchedule(delete_emptydir_data=True))
    assert drain == without_confirmation(Arguments(drain=drain)).drain


def test_a_schedule_sets_the_uptime_of_moved_pods() -> None:
    assert gate_settings(RebootSchedule(min_pod_uptime_seconds=7)).min_pod_uptime_s == 7.0


@pytest.mark.parametrize("value", ["-1", "NaN", "null"])
@pytest.mark.parametrize("field", ["minPodUptimeS", "settleS", "soakS", "timeoutS"])
def test_a_duration_is_a_number_that_is_not_negative(field: str, value: str) -> None:
    with pytest.raises(InvalidInput):
        document.decode(f'{{"{field}": {value}}}', GateSettings, "the gate")
