"""Resuming operations that failed, were aborted, or were interrupted by a crash."""

import dataclasses

import msgspec
import pytest
from kubefort.errors import KubefortError, Refused
from kubefort.model.hosts.status import Facts
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.cluster import Cluster
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Wait
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord
from kubefort_coordinator.registry import with_features

from tests.support.coordinator.runner import Arguments, Bench
from tests.support.kfctl.fixes import findings


async def test_aborted_operation_stops_and_can_be_resumed(bench: Bench) -> None:
    bench.steps["a"] = lambda: Wait("the moon", 3600)
    id = bench.runner.begin("join", Arguments()).id
    await bench.until(lambda: bench.log == ["a"])
    assert bench.runner.abort(id).status == "aborted"
    assert (await bench.end(bench.runner.begin("reset", Arguments(("b",))).id)).status == "succeeded"
    bench.steps.clear()
    other = bench.runner.begin("join", Arguments(("c",))).id
    assert (await bench.end(other)).status == "succeeded"
    bench.runner.resume(id)
    assert (await bench.end(id)).status == "succeeded"


async def test_operation_continues_from_the_journal_after_a_crash(bench: Bench) -> None:
    bench.steps["b"] = lambda: Wait("the moon", 3600)
    id = bench.runner.begin("join", Arguments(("a", "b", "c"))).id
    await bench.until(lambda: bench.log == ["a", "b"])
    await bench.close()
    bench.steps.clear()
    bench.open()
    state = await bench.end(id)
    assert state.status == "succeeded"
    assert bench.log == ["a", "b", "b", "c"]


async def test_reset_is_refused_during_bootstrap(bench: Bench) -> None:
    bench.steps["a"] = lambda: Wait("the moon", 3600)
    id = bench.runner.begin("bootstrap", Arguments()).id
    with pytest.raises(Refused, match="is running") as caught:
        bench.runner.begin("reset", Arguments())
    assert f"kfctl operation abort {id}" in caught.value.hint


async def test_resumed_operation_queues_behind_running_ones(bench: Bench) -> None:
    def fail() -> Outcome:
        raise KubefortError("no")

    bench.steps |= {"a": fail, "b": lambda: Wait("the moon", 3600)}
    failed = bench.runner.begin("reset", Arguments(("a",))).id
    await bench.end(failed)
    running = bench.runner.begin("reset", Arguments(("b",))).id
    await bench.until(lambda: bench.log == ["a", "b"])
    assert bench.runner.begin("reset", Arguments(("a",))).id == failed
    assert running in bench.runner.state(failed).phases[0].waiting_for
    await bench.close()
    bench.open()
    await bench.until(lambda: bench.log == ["a", "b", "b"])
    assert running in bench.runner.state(failed).phases[0].waiting_for
    bench.steps.clear()
    bench.coordinator.changed.notify()
    assert (await bench.end(failed)).status == "succeeded"
    assert bench.log[-2:] == ["b", "a"]


async def test_resumed_operation_interrupts_like_a_new_one(bench: Bench) -> None:
    def fail() -> Outcome:
        raise KubefortError("no")

    bench.steps["a"] = fail
    reset = bench.runner.begin("reset", Arguments()).id
    await bench.end(reset)
    bench.steps["a"] = lambda: Wait("the moon", 3600)
    join = bench.runner.begin("join", Arguments()).id
    await bench.until(lambda: bench.log == ["a", "a"])
    before = bench.runner.state(join)
    assert bench.runner.resume(join) == before
    bench.steps.clear()
    bench.runner.resume(reset)
    assert bench.runner.state(join).status == "aborted"
    assert (await bench.end(reset)).status == "succeeded"


async def test_resume_can_ignore_checks_and_makes_agents_check_again(bench: Bench) -> None:
    def fail() -> Outcome:
        raise KubefortError("no")

    coordinator, facts = bench.coordinator, Facts("a", "machine", "192.0.2.1")
    coordinator.records.put_cluster(ClusterRecord(Cluster("v1.36.2"), "a"))
    coordinator.records.put_host(HostRecord("a", "worker", "192.0.2.1", facts, 0))
    bench.steps["a"] = fail
    id = bench.runner.begin("join", Arguments(("a", "not-yet-enrolled"))).id
    generations = []
    for ignored in (("NumCPU",), ()):
        await bench.end(id)
        generations.append(coordinator.publisher.spec("a").generation)
        bench.runner.resume(id, ignored)
        assert coordinator.records.require_host("a").ignored_checks == ("NumCPU",)
    assert coordinator.publisher.spec("a").generation > generations[1] > generations[0]


async def test_resume_is_refused_if_a_running_operation_conflicts(bench: Bench) -> None:
    def fail() -> Outcome:
        raise KubefortError("no")

    bench.steps |= {"a": fail, "b": lambda: Wait("the moon", 3600)}
    failed = bench.runner.begin("reset", Arguments(("a",))).id
    await bench.end(failed)
    bench.runner.begin("bootstrap", Arguments(("b",)))
    with pytest.raises(Refused, match="is running"):
        bench.runner.resume(failed)
    assert bench.runner.state(failed).status == "failed"


async def test_superseded_operation_cannot_be_resumed_even_if_the_clock_was_set_back(bench: Bench) -> None:
    def fail() -> Outcome:
        raise KubefortError("no")

    bench.steps["a"] = fail
    bench.coordinator.clock = lambda: 2000.0
    failed = bench.runner.begin("join", Arguments()).id
    await bench.end(failed)
    bench.steps.clear()
    bench.coordinator.clock = lambda: 1000.0
    assert (await bench.end(bench.runner.begin("reset", Arguments()).id)).status == "succeeded"
    with pytest.raises(Refused, match="superseded by reset-2"):
        bench.runner.resume(failed)


async def test_minor_operation_does_not_supersede_an_earlier_one(bench: Bench) -> None:
    bench.steps["a"] = lambda: Wait("the moon", 3600)
    upgrade = bench.runner.begin("upgrade", Arguments()).id
    await bench.until(lambda: bench.log == ["a"])
    bench.runner.abort(upgrade)
    bench.steps.clear()
    assert (await bench.end(bench.runner.begin("cordon", Arguments()).id)).status == "succeeded"
    assert bench.runner.begin("upgrade", Arguments()).id == upgrade
    assert (await bench.end(upgrade)).status == "succeeded"


async def test_resume_repeats_all_phases_of_the_host_where_it_stopped(bench: Bench) -> None:
    answers: list[Outcome] = [DONE, DONE, Wait("the moon", 3600), DONE]
    bench.steps["b"] = lambda: answers.pop()
    id = bench.runner.begin("join", Arguments(("a", "b", "b"))).id
    await bench.until(lambda: bench.log == ["a", "b", "b"])
    bench.runner.abort(id)
    bench.runner.resume(id)
    assert (await bench.end(id)).status == "succeeded"
    assert bench.log == ["a", "b", "b", "b", "b"]


async def test_operation_starts_over_if_its_phases_have_changed(bench: Bench) -> None:
    bench.steps["b"] = lambda: Wait("the moon", 3600)
    id = bench.runner.begin("join", Arguments(("a", "b"))).id
    await bench.until(lambda: bench.log == ["a", "b"])
    bench.runner.abort(id)
    bench.steps.clear()
    kind, more = (
        bench.runner._kinds["join"],
        bench.runner._kinds["reset"].phases(Arguments(("new",)), bench.coordinator),
    )
    phases = lambda arguments, coordinator: (*more, *kind.phases(arguments, coordinator))  # noqa: E731
    bench.runner._kinds["join"] = dataclasses.replace(kind, phases=phases)  # type: ignore[index]
    assert bench.runner.begin("join", Arguments(("a", "b"))).id == id
    state = await bench.end(id)
    assert (state.status, [phase.host for phase in state.phases]) == ("succeeded", ["new", "a", "b"])
    assert bench.log == ["a", "b", "new", "a", "b"]


async def test_operation_of_an_unknown_kind_fails_without_blocking_others(bench: Bench) -> None:
    bench.steps["a"] = lambda: Wait("the moon", 3600)
    id = bench.runner.begin("join", Arguments()).id
    await bench.close()
    record = with_features(Coordinator(bench.directory)).records
    operation = record.require_operation(id)
    record.put_operation(msgspec.structs.replace(operation, state=msgspec.structs.replace(operation.state, kind="new")))
    record.store.close()
    bench.open()
    state = await bench.end(id)
    assert (state.status, "'new'" in state.error) == ("failed", True)
    assert (await bench.end(bench.runner.begin("join", Arguments(("b",))).id)).status == "succeeded"


async def test_bootstrap_can_be_resumed_while_joins_wait_for_it(bench: Bench) -> None:
    def fail() -> Outcome:
        raise KubefortError("no")

    bench.steps |= {"a": fail, "b": lambda: Wait("the API", 3600)}
    failed = bench.runner.begin("bootstrap", Arguments(("a",))).id
    join = bench.runner.begin("join", Arguments(("b",))).id
    await bench.until(lambda: bench.log == ["a", "b"])
    bench.steps.pop("a")
    bench.runner.resume(failed)
    assert (await bench.end(failed)).status == "succeeded"
    assert bench.runner.state(join).status == "running"


@pytest.mark.parametrize(
    ("kind", "hosts", "then", "suggested"),
    [
        ("drain", "a", [], {"resume", "abort"}),
        ("drain", "a", [("abort", "")], set()),
        ("drain", "a", [("uncordon", "a")], set()),
        ("drain", "a", [("reset", "a")], set()),
        ("drain", "a", [("uncordon", "b"), ("reset", "b"), ("cordon", "a"), ("label", "a")], {"resume", "abort"}),
        ("cordon", "a", [("drain", "a")], set()),
        ("uncordon", "a", [("cordon", "a")], set()),
        ("join", "a", [("reset", "a")], set()),
        ("reset", "a", [("reset", "a")], set()),
        ("rebuild-etcd", "a", [("etcd-restore", "ab")], set()),
        ("upgrade", "ab", [("reset", "a")], {"abort"}),
        ("upgrade", "ab", [("reset", "a"), ("reset", "b")], set()),
    ],
)
async def test_doctor_reports_a_failure_only_while_it_matters_and_suggests_only_what_works(
    bench: Bench, kind: str, hosts: str, then: list[tuple[str, str]], suggested: set[str]
) -> None:
    def fail() -> Outcome:
        raise KubefortError("no")

    bench.steps["a"] = fail
    id = bench.runner.begin(kind, Arguments((*hosts,))).id
    await bench.end(id)
    bench.steps.clear()
    for later, names in then:
        state = bench.runner.abort(id) if later == "abort" else bench.runner.begin(later, Arguments((*names,)))
        await bench.end(state.id)
    found = findings(Overview("1", 0.0, Cluster("v1.36.2"), operations=(*bench.runner.states(),)))
    commands = "\n".join(str(fix) for each in found for fix in each.fixes)
    assert len(found) == bool(suggested)
    assert {verb for verb in ("resume", "abort") if f"kfctl operation {verb} {id}" in commands} == suggested
    if "resume" in suggested:
        assert (await bench.end(bench.runner.resume(id).id)).status == "succeeded"
