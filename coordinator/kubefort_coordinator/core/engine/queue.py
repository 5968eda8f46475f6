"""Queues: operations that are journalled together and run one after the other.

The operations of a queue are linked by `after` and `next`. All but the first are journalled as "queued" and deferred.
The transaction in which one succeeds also sets the next one to "running", so a crash cannot lose the rest and no other
operation can start in between. If one fails, is paused or is aborted, the rest stay queued until it is resumed.

The runner resolves and checks a deferred operation when it starts, against the cluster as it is then.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import OperationRecord

RECONNECT_S = 30.0
"""How long a deferred operation waits for an agent that has just disconnected."""


def starting_at(records: Records, id: str) -> list[OperationRecord]:
    """Return the operation `id` and all that follow it in its queue; empty if `id` is ""."""
    found = []
    while id and (record := records.operation(id)) is not None:
        found.append(record)
        id = record.state.next
    return found


def blocker(records: Records, id: str) -> str:
    """Return the ID of the running or stopped operation that `id` waits for; `id` itself if it is not queued."""
    while (state := records.require_operation(id).state).status == "queued":
        id = state.after
    return id


def is_blocked(records: Records, record: OperationRecord) -> bool:
    """Return whether the operation before `record` in its queue has yet to succeed."""
    return record.deferred and records.require_operation(record.state.after).state.status != "succeeded"


def advance(coordinator: Coordinator, succeeded: OperationRecord) -> None:
    """Start the operation after `succeeded`, or pause it if the pause was requested during the last phase."""
    records = coordinator.records
    now = coordinator.clock()
    record = records.operation(succeeded.state.next) if succeeded.state.next else None
    if record is None or record.state.status != "queued":
        return
    if succeeded.pausing:
        hint = journal.resume_hint(record.state.id)
        journal.update(records, record, status="paused", created=now, ended=now, hint=hint)
    else:
        journal.update(records, record, status="running", created=now)


async def wait_for_agents(coordinator: Coordinator) -> None:
    """Give agents time to reconnect. Right after a restart, the coordinator would find every host unreachable.

    The wait is limited, because agents that keep connecting and disconnecting would otherwise prolong it forever.
    """
    deadline = coordinator.monotonic() + RECONNECT_S + (pace := coordinator.pacing.workers()).ping_s + pace.spread_s
    while coordinator.monotonic() < deadline:
        seen = coordinator.changed.count
        if not any(
            0 < coordinator.sessions.disconnected_for(host.name) < RECONNECT_S for host in coordinator.hosts.members()
        ):
            return
        await coordinator.changed.wait(seen, 1.0)


def drop_after(coordinator: Coordinator, id: str, replanned: Collection[tuple[str, dict[str, object]]] = ()) -> None:
    """Delete the deferred operations after `id`, with an event for each whose (kind, arguments) is not in `replanned`.

    The arguments in `replanned` are without their consent, which does not make an operation another one.
    What remains of the queue no longer fulfils its request, so a repeated request must not attach to it.
    """
    records = coordinator.records
    first, *rest = starting_at(records, id)
    if not rest:
        return
    journal.update(records, first, next="")
    for record in rest:
        state = record.state
        records.delete_operation(state.id)
        if (state.kind, journal.without_consent(record.arguments)) not in replanned:
            message = f"{state.title} ({state.id}) was removed from the queue: a newer request replaces it"
            coordinator.events.record("", "OperationDequeued", message, warning=True)
    for record in records.operations():
        if record.request == first.request:
            records.put_operation(msgspec.structs.replace(record, request=first.request.partition(":")[0]))


def drop_outdated(coordinator: Coordinator) -> None:
    """Delete deferred operations that a newer operation replaced, or that wait for one that cannot be resumed."""
    records = coordinator.records
    for id in [operation.state.id for operation in records.operations() if operation.deferred]:
        record = records.operation(id)
        if record is None or record.state.status == "running":
            continue
        before = records.require_operation(record.state.after)
        stopped = before.state.status not in ("running", "succeeded")
        if journal.resume_blocker(records, record) or (stopped and journal.resume_blocker(records, before)):
            drop_after(coordinator, before.state.id)
