"""Queues: operations that are journalled together and run one after the other.

The operations of a queue are linked by `after` and `next`. All but the first are journalled as "queued" and deferred.
The transaction in which one succeeds also sets the next one to "running", so a crash cannot lose the rest and no other
operation can start in between. If one fails, is paused or is aborted, the rest stay queued until it is resumed.

The runner resolves and checks a deferred operation when it starts, against the cluster as it is then.
"""

from collections.abc import Collection

import msgspec

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import OperationRecord

RECONNECT_S = 30.0
"""How long a deferred operation waits for an agent that has just disconnected."""


def starting_at(records: Records, id: str) -> list[OperationRecord]:
    """Return the operation `id` and all that follow it in its queue. The last one has no ID in `next`."""
    operations: list[OperationRecord] = []
    while id:
        record = records.operation(id)
        if record is None:
            break
        operations.append(record)
        id = record.state.next
    return operations


def blocker(records: Records, id: str) -> str:
    """Return the ID of the running or stopped operation that `id` waits for; `id` itself if it is not queued."""
    state = records.require_operation(id).state
    while state.status == "queued":
        state = records.require_operation(state.after).state
    return state.id


def is_blocked(records: Records, record: OperationRecord) -> bool:
    """Return whether the operation before `record` in its queue has yet to succeed."""
    if not record.deferred or record.state.after in records.unreadable_operations():
        return False
    return records.require_operation(record.state.after).state.status != "succeeded"


def advance(coordinator: Coordinator, succeeded: OperationRecord) -> None:
    """Start the operation after `succeeded`, or pause it if the pause was requested during the last phase."""
    records = coordinator.records
    now = coordinator.clock()
    following = records.operation(succeeded.state.next) if succeeded.state.next else None
    if following is None or following.state.status != "queued":
        return
    if succeeded.pausing:
        hint = journal.resume_hint(following.state.id)
        journal.update(records, following, status="paused", created=now, ended=now, hint=hint)
    else:
        journal.update(records, following, status="running", created=now)


async def wait_for_agents(coordinator: Coordinator) -> None:
    """Give agents time to reconnect. Right after a restart, the coordinator would find every host unreachable.

    The wait is limited, because agents that keep connecting and disconnecting would otherwise prolong it forever.
    """
    pace = coordinator.pacing.workers()
    deadline = coordinator.monotonic() + RECONNECT_S + pace.ping_s + pace.spread_s
    while coordinator.monotonic() < deadline:
        changes_seen = coordinator.changed.count
        if not any(_has_just_disconnected(coordinator, host.name) for host in coordinator.hosts.members()):
            return
        await coordinator.changed.wait(changes_seen, 1.0)


def _has_just_disconnected(coordinator: Coordinator, name: str) -> bool:
    return 0 < coordinator.sessions.disconnected_for(name) < RECONNECT_S


def drop_after(coordinator: Coordinator, id: str, replanned: Collection[tuple[str, dict[str, object]]] = ()) -> None:
    """Delete the deferred operations that are queued after `id`, and record an event for each.

    There is no event for an operation that the caller is about to queue again. `replanned` lists those as (kind,
    journalled arguments without consent).
    """
    records = coordinator.records
    kept = records.operation(id)
    if kept is None:  # it has succeeded, and cannot be read
        following_ids = (record.state.id for record in records.operations() if record.state.after == id)
        dropped = starting_at(records, next(following_ids, ""))
    else:
        dropped = starting_at(records, kept.state.next)
    if not dropped:
        return
    if kept is not None:
        journal.update(records, kept, next="")
    for record in dropped:
        state = record.state
        records.delete_operation(state.id)
        if (state.kind, journal.without_consent(record.arguments)) not in replanned:
            message = f"{state.title} ({state.id}) was removed from the queue: a newer request replaces it"
            coordinator.events.record("", "OperationDequeued", message, warning=True)

    # What remains of the queue no longer fulfils its request ("<planner>:<digest>"). Without the digest, a repeated
    # request does not attach to it.
    request = (kept or dropped[0]).request
    planner_name = request.partition(":")[0]
    for record in records.operations():
        if record.request == request:
            records.put_operation(msgspec.structs.replace(record, request=planner_name))


def drop_outdated(coordinator: Coordinator) -> None:
    """Delete deferred operations that a newer operation replaced, or that wait for one that cannot be resumed."""
    records = coordinator.records
    deferred_ids = [operation.state.id for operation in records.operations() if operation.deferred]
    for id in deferred_ids:
        # An earlier pass may have dropped this operation together with its predecessor.
        record = records.operation(id)
        if record is None or record.state.status == "running":
            continue
        is_superseded = journal.resume_blocker(records, record) is not None
        predecessor = records.operation(record.state.after)  # None if it has succeeded, and cannot be read
        if is_superseded or (predecessor is not None and _has_stopped_for_good(records, predecessor)):
            drop_after(coordinator, record.state.after)


def _has_stopped_for_good(records: Records, record: OperationRecord) -> bool:
    if record.state.status in ("running", "succeeded"):
        return False
    return journal.resume_blocker(records, record) is not None
