"""Queues of operations: order, stopping, resuming, and repeated or newer requests."""

import asyncio
import dataclasses
import itertools
from types import SimpleNamespace

import pytest
from kubefort.errors import Refused
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import journal, planner, queue
from kubefort_coordinator.core.engine.operation import Admission, Lifecycle, Preview
from kubefort_coordinator.core.engine.phase import Outcome, Wait
from kubefort_coordinator.core.engine.planner import Planner, Steps
from kubefort_coordinator.core.state.records.documents import OperationRecord

from tests.support.coordinator.runner import Arguments, Bench

RESTART_EACH = Planner(
    "restart-each", Arguments, lambda request, _: Steps(tuple(("restart", Arguments((h,))) for h in request.hosts))
)


def start(bench: Bench, hosts: str) -> list[str]:
    """Queue one operation for each letter of `hosts`, and return the IDs."""
    plan = planner.start(RESTART_EACH, Arguments(tuple(hosts)), bench.runner, bench.coordinator)
    return [state.id for state in plan.operations]


def statuses(bench: Bench) -> list[str]:
    return [state.status for state in sorted(bench.runner.states(), key=lambda state: state.id[-1])]


def dequeued(bench: Bench) -> int:
    return sum(event.reason == "OperationDequeued" for _, event in bench.coordinator.records.events())


def fail() -> Outcome:
    raise Refused("broken")


async def held_at_a(bench: Bench) -> list[str]:
    bench.steps["a"] = lambda: Wait("the test", 3600)
    ids = start(bench, "abc")
    await bench.until(lambda: "a" in bench.log)
    return ids


async def failed_at_a(bench: Bench) -> list[str]:
    bench.steps["a"] = fail
    ids = start(bench, "abc")
    await bench.until(lambda: statuses(bench)[0] == "failed")
    bench.steps.clear()
    return ids


async def release_until(bench: Bench, *expected: str) -> None:
    bench.steps.clear()
    bench.coordinator.changed.notify()
    await bench.until(lambda: statuses(bench) == [*expected])


async def test_a_queue_runs_in_order_and_nothing_starts_in_between(bench: Bench) -> None:
    await held_at_a(bench)
    assert statuses(bench) == ["running", "queued", "queued"]
    bench.runner.begin("join", Arguments(("j",)))
    await release_until(bench, *["succeeded"] * 4)
    assert [*dict.fromkeys(bench.log)] == ["a", "b", "c", "j"]


async def test_a_queue_is_journalled_completely_or_not_at_all(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    put = bench.coordinator.records.put_operation

    def put_two(record: OperationRecord) -> None:
        if record.state.id == "restart-3":
            raise OSError("disk full")
        put(record)

    monkeypatch.setattr(bench.coordinator.records, "put_operation", put_two)
    with pytest.raises(OSError, match="disk full"):
        start(bench, "abc")
    assert statuses(bench) == []


async def test_the_same_request_attaches_and_another_is_refused(bench: Bench) -> None:
    ids = await held_at_a(bench)
    assert start(bench, "abc") == ids
    with pytest.raises(Refused, match=ids[0]):
        start(bench, "")
    assert statuses(bench) == ["running", "queued", "queued"]


@pytest.mark.parametrize("resumed", [0, 2])
async def test_a_failure_holds_the_rest_until_any_of_the_queue_is_resumed(bench: Bench, resumed: int) -> None:
    ids = await failed_at_a(bench)
    assert statuses(bench) == ["failed", "queued", "queued"]
    assert [(state.id, state.status) async for state in bench.runner.watch(ids[2])] == [(ids[0], "failed")]
    assert bench.runner.resume(ids[resumed]).id == ids[0]
    await release_until(bench, "succeeded", "succeeded", "succeeded")
    assert bench.log == ["a", "a", "b", "c"]


async def test_an_abort_holds_the_rest(bench: Bench) -> None:
    ids = await held_at_a(bench)
    bench.runner.abort(ids[0])
    await release_until(bench, "aborted", "queued", "queued")
    bench.runner.resume(ids[0])
    await release_until(bench, "succeeded", "succeeded", "succeeded")


async def test_a_pause_during_the_last_phase_holds_the_next_operation(bench: Bench) -> None:
    ids = await held_at_a(bench)
    bench.runner.pause(ids[0])
    await release_until(bench, "succeeded", "paused", "queued")
    assert "b" not in bench.log
    bench.runner.resume(ids[1])
    await release_until(bench, "succeeded", "succeeded", "succeeded")


async def test_aborting_a_queued_operation_does_not_disturb_the_running_one(bench: Bench) -> None:
    cleanups: list[Coordinator] = []
    kind = dataclasses.replace(bench.runner.kind("restart"), lifecycle=Lifecycle(on_end=cleanups.append))
    bench.runner._kinds["restart"] = kind  # type: ignore[index]
    ids = await held_at_a(bench)
    bench.runner.abort(ids[1])
    assert (statuses(bench), cleanups) == (["running", "aborted", "queued"], [])
    bench.runner.resume(ids[1])
    assert statuses(bench) == ["running", "queued", "queued"]
    bench.runner.abort(ids[1])
    await release_until(bench, "succeeded", "aborted", "queued")
    assert "b" not in bench.log


async def test_a_queued_operation_is_checked_when_it_starts(bench: Bench) -> None:
    refused = {("b",)}

    def check(arguments: Arguments, coordinator: Coordinator) -> None:
        if arguments.hosts in refused:
            raise Refused("not now")

    bench.runner._kinds["restart"] = dataclasses.replace(bench.runner.kind("restart"), admission=Admission(check=check))  # type: ignore[index]
    ids = start(bench, "abc")
    await release_until(bench, "succeeded", "failed", "queued")
    assert (bench.runner.state(ids[1]).error, bench.log) == ("not now", ["a"])
    refused.clear()
    bench.runner.resume(ids[1])
    await release_until(bench, "succeeded", "succeeded", "succeeded")


async def test_repeating_a_failed_request_resumes_it(bench: Bench) -> None:
    ids = await failed_at_a(bench)
    assert start(bench, "abc") == ids
    await release_until(bench, "succeeded", "succeeded", "succeeded")
    assert dequeued(bench) == 0


async def test_a_newer_request_replaces_the_rest_of_a_stopped_queue(bench: Bench) -> None:
    ids = await failed_at_a(bench)
    assert start(bench, "") == []
    assert (statuses(bench), dequeued(bench), bench.runner.state(ids[0]).next) == (["failed"], 2, "")


@pytest.mark.parametrize(
    ("kind", "host", "left"),
    [
        ("restart", "a", ["succeeded"]),
        ("restart", "x", ["failed", "succeeded"]),
        ("reset", "a", ["failed", "succeeded"]),
    ],
)
async def test_a_newer_operation_replaces_the_rest_too(bench: Bench, kind: str, host: str, left: list[str]) -> None:
    await failed_at_a(bench)
    bench.runner.begin(kind, Arguments((host,)))
    await release_until(bench, *left)
    assert (dequeued(bench), "b" in bench.log) == (2, False)


async def test_a_stopped_queue_survives_unrelated_operations(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "ENDED_KEPT", 1)
    ids = await failed_at_a(bench)
    for host in "xyz":
        await bench.end(bench.runner.begin("etcd-snapshot", Arguments((host,))).id)
    bench.runner.resume(ids[0])
    await bench.until(lambda: bench.runner.state(ids[2]).status == "succeeded")


async def test_pausing_an_operation_that_waits_for_agents_ends_its_task(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A task that outlived the pause crashed the runner if a newer request had removed its operation meanwhile."""
    waiting, reconnected = asyncio.Event(), asyncio.Event()

    async def wait_for_agents(_: Coordinator) -> None:
        waiting.set()
        await reconnected.wait()

    monkeypatch.setattr(queue, "wait_for_agents", wait_for_agents)
    ids = start(bench, "ab")
    await waiting.wait()
    task = bench.runner._tasks[ids[1]]
    assert bench.runner.pause(ids[1]).status == "paused"
    assert start(bench, "") == []
    reconnected.set()
    await asyncio.wait({task})
    assert task.cancelled()
    assert (await bench.end(bench.runner.begin("restart", Arguments(("x",))).id)).status == "succeeded"


async def test_a_request_does_not_attach_to_its_queue_after_the_rest_was_removed(bench: Bench) -> None:
    """Following only the first operation would report success for the whole request."""
    ids = await failed_at_a(bench)
    assert bench.runner.begin("restart", Arguments(("a",))).id == ids[0]
    with pytest.raises(Refused, match=ids[0]):
        start(bench, "abc")
    await release_until(bench, "succeeded")


async def test_a_replanned_operation_is_recognized_by_its_arguments_not_its_title(bench: Bench) -> None:
    bench.runner._kinds["restart"] = dataclasses.replace(bench.runner.kind("restart"), title=lambda _: "Restart")  # type: ignore[index]
    await failed_at_a(bench)
    start(bench, "ab")
    assert dequeued(bench) == 1


async def test_a_dry_run_has_the_warnings_of_every_predictable_operation(bench: Bench) -> None:
    kind = dataclasses.replace(
        bench.runner.kind("restart"), preview=Preview(warnings=lambda arguments, _: arguments.hosts)
    )
    bench.runner._kinds["restart"] = kind  # type: ignore[index]
    predictable = dataclasses.replace(RESTART_EACH, predictable=True)
    plan = await planner.preview(predictable, Arguments(("a", "b")), bench.runner, bench.coordinator)
    assert ([state.warnings for state in plan.operations], statuses(bench)) == ([("a",), ("b",)], [])


@pytest.mark.parametrize(
    ("kind", "hosts", "superseded"), [("restart", "ba", True), ("restart", "x", False), ("renew", "ab", False)]
)
async def test_a_failure_is_superseded_by_the_same_kind_on_the_same_hosts(
    bench: Bench, kind: str, hosts: str, superseded: bool
) -> None:
    bench.steps["a"] = fail
    await bench.end(bench.runner.begin("restart", Arguments(("a", "b", "c"))).id)
    bench.steps.clear()
    later = await bench.end(bench.runner.begin(kind, Arguments(tuple(hosts))).id)
    assert [state.superseded_by for state in bench.runner.states()] == [later.id if superseded else "", ""]


async def test_wait_for_agents_ends_although_an_agent_keeps_reconnecting(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    coordinator, clock = bench.coordinator, itertools.count(0.0, queue.RECONNECT_S * 0.6)
    monkeypatch.setattr(coordinator, "monotonic", lambda: next(clock))
    monkeypatch.setattr(coordinator.hosts, "members", lambda: [SimpleNamespace(name="a")])
    monkeypatch.setattr(coordinator.sessions, "disconnected_for", lambda _: 1.0)
    await asyncio.wait_for(queue.wait_for_agents(coordinator), 60.0)
