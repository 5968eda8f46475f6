"""What one phase costs in the journal and on the wire does not depend on the number of phases."""

import asyncio
import contextlib
import time

import pytest
from kubefort.model.document import encode
from kubefort.model.hosts.status import Facts
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort.model.operations.phases import summarized, with_phases
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.engine.phase import Outcome, Wait
from kubefort_coordinator.core.engine.progress import differences
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import HostRecord, OperationRecord
from msgspec.structs import replace

from tests.support.coordinator.runner import Arguments, Bench


def hosts(count: int) -> tuple[str, ...]:
    return tuple(f"w{number:04}" for number in range(count))


def record(id: str, names: tuple[str, ...], status: str = "succeeded") -> OperationRecord:
    phases = tuple(PhaseState("step", f"Do {name}", host=name) for name in names)
    return OperationRecord(
        replace(OperationState(id, id.partition("-")[0], "", "running", phases), status=status), {}, names
    )


async def test_bytes_per_phase_do_not_grow(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    store, written, costs = bench.coordinator.records.store, list[int](), list[tuple[float, float]]()
    put = store.put

    def counting(kind: str, name: str, body: bytes) -> None:
        written.append(len(body))
        put(kind, name, body)

    monkeypatch.setattr(store, "put", counting)
    monkeypatch.setattr(store, "items", lambda kind, items=store.items: written.append(1000) or items(kind))  # type: ignore[func-returns-value]
    for count in (30, 300):
        written.clear()
        id, sent = bench.runner.begin("restart", Arguments(hosts(count))).id, 0
        seen = bench.runner.state(id)
        async for state, positions in differences(bench.runner.watch(id)):
            sent += len(encode(state.phases))
            changes = zip(positions, state.phases, strict=False)
            seen = with_phases(replace(state, phases=seen.phases), changes) if positions else state
        assert (seen, seen.status) == (bench.runner.state(id), "succeeded")
        costs.append((sum(written) / count, sent / count))
    assert all(large < 1.2 * small for small, large in zip(*costs, strict=True)), costs
    assert store.items("phase") == []


async def test_changed_phases_survive_a_restart_but_not_a_rollback(bench: Bench) -> None:
    records = bench.coordinator.records
    records.put_operation(record("restart-1", hosts(3), "paused"))
    journal.update_phase(records, "restart-1", 0, status="done")
    with contextlib.suppress(KeyError), records.transaction():
        journal.update_phase(records, "restart-1", 1, status="done")
        raise KeyError
    for each in (records, Records(records.store)):
        assert [phase.status for phase in each.operations()[0].state.phases] == ["done", "pending", "pending"]


async def test_the_journal_does_not_grow_with_the_fleet(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "ENDED_KEPT", 4)
    monkeypatch.setattr(journal, "LARGE", 30)
    records = bench.coordinator.records
    for number, name in enumerate(hosts(20), 1):
        records.put_host(HostRecord(name, "worker", "192.0.2.1", Facts(name, name, "192.0.2.1"), number, joined=True))
        records.put_operation(record(f"join-{number}", (name,), "failed" if number == 3 else "succeeded"))
    journal.prune(records)
    assert [each.state.id for each in records.operations()] == ["join-3", "join-17", "join-18", "join-19", "join-20"]
    for number in (21, 22, 23):
        records.put_operation(record(f"reboot-{number}", hosts(20)))
    journal.prune(records)
    assert [each.state.id for each in records.operations()] == ["join-20", "reboot-22", "reboot-23"]


def test_a_summary_keeps_the_current_phase_and_counts_the_others() -> None:
    state = record("upgrade-1", hosts(500), "running").state
    state = with_phases(state, ((at, replace(state.phases[at], status="done")) for at in range(200)))
    short = summarized(state, 2)
    assert (short.earlier_phases, short.phases, short.later_phases) == (198, state.phases[198:203], 297)
    small = record("join-2", hosts(9)).state
    assert summarized(small) is small


async def test_an_expensive_phase_does_not_run_after_every_change(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    used = [0.0]

    def expensive() -> Outcome:
        used[0] += 10.0
        return Wait("all hosts")

    monkeypatch.setattr(time, "thread_time", lambda: used[0])
    monkeypatch.setattr("kubefort_coordinator.core.engine.executor.MAX_REST_S", 600.0)
    bench.steps["a"] = expensive
    bench.runner.begin("restart", Arguments())
    await bench.until(lambda: bool(bench.log))
    for _ in range(20):
        bench.coordinator.changed.notify()
        await asyncio.sleep(0.001)
    assert bench.log == ["a"]
