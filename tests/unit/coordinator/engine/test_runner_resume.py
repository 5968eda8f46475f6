"""Operations that ended before their time are taken up again, where that still makes sense."""

from __future__ import annotations

import dataclasses

import msgspec
import pytest
from kubefort.errors import KubefortError, Refused
from kubefort.model.cluster import Cluster
from kubefort.model.status import Facts
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.phase import DONE, Outcome, Wait
from kubefort_coordinator.state.records import ClusterRecord, HostRecord

from tests.support.coordinator.runner import Arguments, Bench


async def test_an_aborted_operation_ends_and_may_go_on_later(bench: Bench) -> None:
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


async def test_after_a_crash_the_journal_is_enough(bench: Bench) -> None:
    bench.steps["b"] = lambda: Wait("the moon", 3600)
    id = bench.runner.begin("join", Arguments(("a", "b", "c"))).id
    await bench.until(lambda: bench.log == ["a", "b"])
    await bench.close()
    bench.steps.clear()
    bench.open()
    state = await bench.end(id)
    assert state.status == "succeeded"
    assert bench.log == ["a", "b", "b", "c"]


async def test_a_bootstrap_keeps_a_reset_out(bench: Bench) -> None:
    bench.steps["a"] = lambda: Wait("the moon", 3600)
    id = bench.runner.begin("bootstrap", Arguments()).id
    with pytest.raises(Refused, match="is running") as caught:
        bench.runner.begin("reset", Arguments())
    assert f"kfctl operation abort {id}" in caught.value.hint


async def test_what_is_taken_up_again_goes_behind_what_runs_meanwhile(bench: Bench) -> None:
    def fail() -> Outcome:
        raise KubefortError("no")

    bench.steps |= {"a": fail, "b": lambda: Wait("the moon", 3600)}
    failed = bench.runner.begin("reset", Arguments(("a",))).id
    await bench.end(failed)
    running = bench.runner.begin("reset", Arguments(("b",))).id
    await bench.until(lambda: bench.log == ["a", "b"])
    assert bench.runner.begin("reset", Arguments(("a",))).id == failed
    assert bench.runner.state(failed).phases[0].waiting_for == f"Try b ({running}) to end"
    await bench.close()
    bench.open()
    await bench.until(lambda: bench.log == ["a", "b", "b"])
    assert bench.runner.state(failed).phases[0].waiting_for == f"Try b ({running}) to end"
    bench.steps.clear()
    bench.coordinator.changed.notify()
    assert (await bench.end(failed)).status == "succeeded"
    assert bench.log[-2:] == ["b", "a"]


async def test_what_is_taken_up_again_interrupts_what_it_would_have_interrupted(bench: Bench) -> None:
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


async def test_who_takes_it_up_again_may_ignore_checks_and_agents_look_anew(bench: Bench) -> None:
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


async def test_what_may_not_begin_now_is_not_taken_up_either(bench: Bench) -> None:
    def fail() -> Outcome:
        raise KubefortError("no")

    bench.steps |= {"a": fail, "b": lambda: Wait("the moon", 3600)}
    failed = bench.runner.begin("reset", Arguments(("a",))).id
    await bench.end(failed)
    bench.runner.begin("bootstrap", Arguments(("b",)))
    with pytest.raises(Refused, match="is running"):
        bench.runner.resume(failed)
    assert bench.runner.state(failed).status == "failed"


async def test_what_a_later_operation_undid_is_not_taken_up_also_where_the_clock_was_set_back(bench: Bench) -> None:
    def fail() -> Outcome:
        raise KubefortError("no")

    bench.steps["a"] = fail
    bench.coordinator.clock = lambda: 2000.0
    failed = bench.runner.begin("join", Arguments()).id
    await bench.end(failed)
    bench.steps.clear()
    bench.coordinator.clock = lambda: 1000.0
    assert (await bench.end(bench.runner.begin("reset", Arguments()).id)).status == "succeeded"
    with pytest.raises(Refused, match=r"Try a \(reset-2\) came after it"):
        bench.runner.resume(failed)


async def test_what_changes_little_does_not_keep_an_earlier_operation_from_going_on(bench: Bench) -> None:
    bench.steps["a"] = lambda: Wait("the moon", 3600)
    upgrade = bench.runner.begin("upgrade", Arguments()).id
    await bench.until(lambda: bench.log == ["a"])
    bench.runner.abort(upgrade)
    bench.steps.clear()
    assert (await bench.end(bench.runner.begin("cordon", Arguments()).id)).status == "succeeded"
    assert bench.runner.begin("upgrade", Arguments()).id == upgrade
    assert (await bench.end(upgrade)).status == "succeeded"


async def test_all_phases_of_the_host_at_which_it_stopped_are_run_again(bench: Bench) -> None:
    answers: list[Outcome] = [DONE, DONE, Wait("the moon", 3600), DONE]
    bench.steps["b"] = lambda: answers.pop()
    id = bench.runner.begin("join", Arguments(("a", "b", "b"))).id
    await bench.until(lambda: bench.log == ["a", "b", "b"])
    bench.runner.abort(id)
    bench.runner.resume(id)
    assert (await bench.end(id)).status == "succeeded"
    assert bench.log == ["a", "b", "b", "b", "b"]


async def test_an_operation_whose_phases_are_others_by_now_begins_again(bench: Bench) -> None:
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


async def test_an_operation_that_another_version_began_fails_and_the_rest_goes_on(bench: Bench) -> None:
    bench.steps["a"] = lambda: Wait("the moon", 3600)
    id = bench.runner.begin("join", Arguments()).id
    await bench.close()
    record = Coordinator(bench.directory).records
    operation = record.require_operation(id)
    record.put_operation(msgspec.structs.replace(operation, state=msgspec.structs.replace(operation.state, kind="new")))
    record.store.close()
    bench.open()
    state = await bench.end(id)
    assert (state.status, state.error) == ("failed", "there is no operation 'new'")
    assert (await bench.end(bench.runner.begin("join", Arguments(("b",))).id)).status == "succeeded"


async def test_a_bootstrap_is_taken_up_beside_joins_that_wait_for_it(bench: Bench) -> None:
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
