"""The runner with scripted phases: ordering, waiting, failing, resuming and aborting."""

import asyncio
import dataclasses
from dataclasses import dataclass
from typing import ClassVar

import pytest
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model.hosts.status import Facts
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.operation import Admission, Lifecycle, Preview
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait, wait_for_all
from kubefort_coordinator.core.state.records.documents import HostRecord

from tests.support.coordinator.runner import Arguments, Bench


async def test_phases_run_in_order_and_each_is_journalled(bench: Bench) -> None:
    state = await bench.end(bench.runner.begin("join", Arguments(("a", "b"))).id)
    assert state.status == "succeeded"
    assert bench.log == ["a", "b"]
    assert [phase.status for phase in state.phases] == ["done", "done"]
    assert all(phase.started and phase.ended for phase in state.phases)


async def test_waiting_phase_reports_why_and_runs_again_on_a_change(bench: Bench) -> None:
    answers: list[Outcome] = [DONE, Wait("the moon", 3600)]
    bench.steps["a"] = lambda: answers.pop()
    id = bench.runner.begin("join", Arguments()).id
    await bench.until(lambda: bench.runner.state(id).phases[0].waiting_for == "the moon")
    bench.coordinator.changed.notify()
    assert (await bench.end(id)).status == "succeeded"


async def test_old_operations_are_pruned_except_the_bootstrap_and_each_hosts_latest(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kubefort_coordinator.core.engine.journal.ENDED_KEPT", 2)
    facts = Facts("old", "machine", "192.0.2.1")
    bench.coordinator.records.put_host(HostRecord("old", "worker", "192.0.2.1", facts, 0))
    for kind, host in (("bootstrap", "first"), ("join", "old"), ("join", "a"), ("join", "b"), ("join", "c")):
        assert (await bench.end(bench.runner.begin(kind, Arguments((host,))).id)).status == "succeeded"
    ids = [bench.runner.begin("join", Arguments((host,))).id for host in ("d", "e")]
    assert ids == ["join-6", "join-7"]
    left = [each.state.id for each in bench.coordinator.records.operations()]
    assert left == ["bootstrap-1", "join-2", "join-4", "join-5", "join-6", "join-7"]


async def test_phase_is_retried_while_a_service_is_unavailable(bench: Bench) -> None:
    tries: list[int] = []

    def step() -> Outcome:
        tries.append(1)
        if len(tries) < 2:
            raise Unavailable("etcd does not answer")
        return DONE

    bench.steps["a"] = step
    assert (await bench.end(bench.runner.begin("join", Arguments()).id)).status == "succeeded"
    assert len(tries) == 2


async def test_timeout_error_names_what_the_phase_waited_for(bench: Bench) -> None:
    def step() -> Outcome:
        bench.now += 901
        return Wait("the moon", 0.01)

    bench.steps["a"] = step
    state = await bench.end(bench.runner.begin("join", Arguments()).id)
    assert state.status == "failed"
    assert "waiting for the moon" in state.error
    assert f"kfctl operation resume {state.id}" in state.hint


@pytest.mark.parametrize("error", [KubefortError("it is broken", "fix it"), ZeroDivisionError("oops")])
async def test_failed_operation_reports_phase_and_error_and_can_be_resumed(bench: Bench, error: Exception) -> None:
    def step() -> Outcome:
        raise error

    bench.steps["b"] = step
    id = bench.runner.begin("join", Arguments(("a", "b", "c"))).id
    state = await bench.end(id)
    assert [phase.status for phase in state.phases] == ["done", "failed", "pending"]
    assert str(error.args[0]) in state.error
    assert state.hint
    del bench.steps["b"]
    resumed = bench.runner.resume(id)
    assert (resumed.status, resumed.error, resumed.hint, resumed.ended) == ("running", "", "", 0.0)
    assert [phase.ended for phase in resumed.phases[1:]] == [0.0, 0.0]
    assert (await bench.end(id)).status == "succeeded"
    assert bench.log == ["a", "b", "b", "c"]


async def test_repeated_request_resumes_the_failed_operation(bench: Bench) -> None:
    def step() -> Outcome:
        raise KubefortError("no")

    bench.steps["a"] = step
    id = bench.runner.begin("join", Arguments()).id
    assert bench.runner.begin("join", Arguments()).id == id
    await bench.end(id)
    bench.steps.clear()
    assert bench.runner.begin("join", Arguments()).id == id
    assert (await bench.end(id)).status == "succeeded"


async def test_repeated_request_starts_a_new_operation_if_the_first_was_superseded(bench: Bench) -> None:
    def step() -> Outcome:
        raise KubefortError("no")

    bench.steps["a"] = step
    await bench.end(bench.runner.begin("join", Arguments()).id)
    bench.steps.clear()
    assert (await bench.end(bench.runner.begin("reset", Arguments()).id)).status == "succeeded"
    assert bench.runner.begin("join", Arguments()).id == "join-3"


async def test_runner_calls_the_hooks_of_a_kind(bench: Bench) -> None:
    told: list[str] = []

    def check(arguments: Arguments, _: Coordinator) -> None:
        told.append("check")
        if "z" in arguments.hosts:
            raise Refused("no")

    bench.runner._kinds["join"] = dataclasses.replace(  # type: ignore[index]
        bench.runner._kinds["join"],
        admission=Admission(check=check),
        preview=Preview(warnings=lambda *_: ("it is slow",)),
        lifecycle=Lifecycle(on_begin=lambda *_: told.append("begin"), on_end=lambda _: told.append("ended")),
    )
    assert bench.runner.begin("join", Arguments(), dry_run=True).warnings == ("it is slow",)
    assert told == ["check"]
    with pytest.raises(Refused):
        bench.runner.begin("join", Arguments(("z",)))
    assert bench.runner.states() == []
    state = await bench.end(bench.runner.begin("join", Arguments()).id)
    assert state.warnings == ("it is slow",)
    assert told == ["check", "check", "check", "begin", "ended"]


async def test_replace_failed_aborts_the_identical_earlier_operation(bench: Bench) -> None:
    bench.steps["a"] = lambda: Wait("the moon", 3600)
    first = bench.runner.begin("join", Arguments()).id
    await bench.until(lambda: bench.log == ["a"])
    bench.steps.clear()
    second = bench.runner.begin("join", Arguments(), replace_failed=True).id
    assert (second, bench.runner.state(first).status) == ("join-2", "aborted")
    assert (await bench.end(second)).status == "succeeded"


async def test_queued_operation_reports_which_one_it_waits_for(bench: Bench) -> None:
    bench.steps["a"] = lambda: Wait("the moon", 3600)
    first = bench.runner.begin("bootstrap", Arguments(("a",))).id
    second = bench.runner.begin("join", Arguments(("b",))).id
    await bench.until(lambda: bool(bench.runner.state(first).phases[0].waiting_for))
    assert first in bench.runner.state(second).phases[0].waiting_for
    assert bench.log == ["a"]
    bench.steps.clear()
    bench.coordinator.changed.notify()
    assert (await bench.end(second)).status == "succeeded"
    assert bench.log == ["a", "a", "b"]


async def test_a_dry_run_journals_nothing(bench: Bench) -> None:
    state = bench.runner.begin("join", Arguments(("a", "b")), dry_run=True)
    assert [phase.title for phase in state.phases] == ["Do a", "Do b"]
    assert bench.coordinator.records.operations() == []


async def test_joins_of_different_hosts_run_concurrently(bench: Bench) -> None:
    bench.steps["a"] = lambda: Wait("the moon", 3600)
    first = bench.runner.begin("join", Arguments(("a",))).id
    assert (await bench.end(bench.runner.begin("join", Arguments(("b",))).id)).status == "succeeded"
    assert bench.runner.state(first).status == "running"


async def test_operations_on_the_same_host_run_in_order(bench: Bench) -> None:
    ids = [bench.runner.begin("join", Arguments(("a", other))).id for other in ("b", "c")]
    assert [(await bench.end(id)).status for id in ids] == ["succeeded"] * 2
    assert bench.log == ["a", "b", "a", "c"]


async def test_abort_clears_what_the_operation_waited_for(bench: Bench) -> None:
    bench.steps |= {"a": lambda: Wait("the moon", 3600), "b": lambda: Wait("the sun", 3600)}
    join = bench.runner.begin("join", Arguments(("a",))).id
    await bench.until(lambda: bench.runner.state(join).phases[0].waiting_for == "the moon")
    bench.runner.abort(join)
    first = bench.runner.begin("bootstrap", Arguments(("b",))).id
    await bench.until(lambda: bench.runner.state(first).phases[0].waiting_for == "the sun")
    assert first in bench.runner.resume(join).phases[0].waiting_for


async def test_runner_stops_if_a_failure_cannot_be_journalled(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> Outcome:
        raise OSError("the disk is full")

    bench.steps["a"] = fail
    monkeypatch.setattr(bench.runner._executor, "_stop", fail)
    bench.runner.begin("join", Arguments())
    assert bench.task is not None
    with pytest.raises(OSError, match="the disk is full"):
        await bench.task


async def test_runner_waits_for_phases_to_clean_up_when_cancelled(bench: Bench) -> None:
    @dataclass(frozen=True)
    class Holding(Phase):
        name: ClassVar[str] = "holding"

        @property
        def title(self) -> str:
            return "Hold"

        async def run(self, coordinator: Coordinator) -> Outcome:
            bench.log.append("held")
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0)
                bench.log.append("put down")
            return DONE

    kind = dataclasses.replace(bench.runner._kinds["join"], phases=lambda *_: (Holding(),))
    bench.runner._kinds["join"] = kind  # type: ignore[index]
    bench.runner.begin("join", Arguments())
    await bench.until(lambda: bench.log == ["held"])
    assert bench.task is not None
    bench.task.cancel()
    await asyncio.wait({bench.task})
    assert bench.log == ["held", "put down"]


async def test_reset_aborts_the_join_of_the_same_host(bench: Bench) -> None:
    bench.steps["a"] = lambda: Wait("the moon", 3600) if bench.log == ["a"] else DONE
    join = bench.runner.begin("join", Arguments(("a",))).id
    await bench.until(lambda: bench.log == ["a"])
    reset = bench.runner.begin("reset", Arguments(("a",))).id
    assert bench.runner.state(join).status == "aborted"
    assert (await bench.end(reset)).status == "succeeded"


async def test_exclusive_phases_never_overlap(bench: Bench) -> None:
    inside: list[str] = []
    overlaps: list[str] = []

    @dataclass(frozen=True)
    class Exclusive(Phase):
        name: ClassVar[str] = "alone"
        exclusive: ClassVar[bool] = True

        @property
        def title(self) -> str:
            return self.host

        async def run(self, coordinator: Coordinator) -> Outcome:
            overlaps.extend(inside)
            inside.append(self.host)
            for _ in range(5):
                await asyncio.sleep(0)
            inside.remove(self.host)
            return DONE

    kind = bench.runner._kinds["join"]
    phases = lambda arguments, _: tuple(Exclusive(host) for host in arguments.hosts)  # noqa: E731
    bench.runner._kinds["join"] = dataclasses.replace(kind, phases=phases)  # type: ignore[index]
    ids = [bench.runner.begin("join", Arguments((host, f"{host}-2"))).id for host in "abc"]
    assert [(await bench.end(id)).status for id in ids] == ["succeeded"] * 3
    assert overlaps == []


async def test_pause_waits_for_the_current_phase_and_resume_continues(bench: Bench) -> None:
    bench.steps["a"] = lambda: Wait("a")
    id = bench.runner.begin("join", Arguments(("a", "b"))).id
    await bench.until(lambda: bench.log[-1:] == ["a"])
    assert bench.runner.pause(id).status == "running"
    bench.steps.clear()
    bench.coordinator.changed.notify()
    state = await bench.end(id)
    assert (state.status, [phase.status for phase in state.phases]) == ("paused", ["done", "pending"])
    assert "b" not in bench.log
    bench.runner.resume(id)
    assert (await bench.end(id)).status == "succeeded"
    with pytest.raises(Refused, match="not running"):
        bench.runner.pause(id)


async def test_queued_operation_is_paused_immediately(bench: Bench) -> None:
    bench.steps["a"] = lambda: Wait("a")
    bench.runner.begin("bootstrap", Arguments(("a",)))
    queued = bench.runner.begin("join", Arguments(("b",))).id
    assert bench.runner.pause(queued).status == "paused"
    assert bench.runner.begin("join", Arguments(("b",))).id == queued


@pytest.mark.parametrize(("counts", "status"), [((5, 4, 3, 2, 1), "succeeded"), ((5, 4, 5, 4, 5), "failed")])
async def test_deadline_counts_from_the_last_progress(bench: Bench, counts: tuple[int, ...], status: str) -> None:
    remaining = iter(counts)

    def step() -> Outcome:
        bench.now += 500
        return wait_for_all(["a host"] * next(remaining, 0), 0.01)

    bench.steps["a"] = step
    assert (await bench.end(bench.runner.begin("join", Arguments()).id)).status == status


async def test_new_leader_continues_the_deadline_and_the_bounds_but_not_the_evidence(bench: Bench) -> None:
    seen: list[tuple[float, float]] = []

    def step() -> Outcome:
        timers = bench.coordinator.timers
        seen.append((timers.elapsed("drain", "a"), timers.elapsed("etcd-data-lost", "a")))
        return Wait("the moon", 0.01, left=1)

    bench.steps["a"] = step
    id = bench.runner.begin("join", Arguments()).id
    await bench.until(lambda: bool(seen))
    bench.now += 610
    await bench.until(lambda: bool(bench.coordinator.records.require_operation(id).timers))
    await bench.close()
    bench.now += 86400
    seen.clear()
    bench.open()
    await bench.until(lambda: len(seen) > 1)
    assert (seen[0], bench.runner.state(id).status) == ((600, 0), "running")
    bench.now += 301
    assert (await bench.end(id)).status == "failed"
    bench.runner.resume(id)
    assert not bench.coordinator.records.require_operation(id).timers
