"""Queries and housekeeping on the journal of operations."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec
from kubefort.model.document import Document, encode
from kubefort.model.operations.operation import PhaseState
from kubefort.model.operations.phases import with_phases
from kubefort.model.text import printable_lines

from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import OperationRecord

ENDED_KEPT = 100
LARGE = 1000
LARGE_KEPT = 2
"""Of the ended operations with more than LARGE hosts and phases, only the newest LARGE_KEPT of each kind are kept."""

CONSENT = ("confirmed", "downtime", "answered")
"""The fields of a journalled DrainSettings that kfctl sets after its question."""

OVERRIDES = {
    "cordon": ("uncordon",),
    "drain": ("cordon", "uncordon"),
    "uncordon": ("cordon", "drain"),
    "node-power": ("node-fence",),
    "node-fence": ("node-power",),
    "addons": ("repair-addons",),
    "etcd-restore": ("defragment-etcd", "rebuild-etcd"),
}
"""Kind → the other kinds whose work on the same host it undoes or makes needless. A reset does so for every kind."""


def new_id(records: Records, kind: str) -> str:
    """Return the ID for the next operation, such as "upgrade-7". All kinds share one sequence of numbers."""
    return f"{kind}-{max((_number(operation) for operation in records.operations()), default=0) + 1}"


def stored(arguments: Document) -> dict[str, object]:
    """Return arguments in the form in which they are journalled."""
    return msgspec.json.decode(encode(arguments), type=dict[str, object])


def without_consent(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return journalled arguments without the answer to kfctl's question, which depends on the plan of the moment."""
    remaining = dict(arguments)
    if arguments.get("drain"):
        remaining["drain"] = {key: value for key, value in arguments["drain"].items() if key not in CONSENT}
    return remaining


def find_same(records: Records, kind: str, arguments: Document) -> OperationRecord | None:
    """Return the newest started operation with these arguments.

    Ignores the order of hosts, which follows the VIP, and the consent to the losses of drains.
    """

    def comparable(values: Mapping[str, Any]) -> dict[str, Any]:
        return without_consent(values) | {"hosts": sorted(values.get("hosts", ()), key=str), "splits": ()}

    wanted = comparable(stored(arguments))
    for record in reversed(records.operations()):
        if record.state.kind == kind and not record.deferred and comparable(record.arguments) == wanted:
            return record
    return None


def replace_consent(records: Records, id: str, request: Document) -> None:
    """Give an operation the consent of a `request` that `find_same` has matched with it, in place of its own."""
    drain = stored(request).get("drain")
    if drain is not None:
        record = records.require_operation(id)
        records.put_operation(msgspec.structs.replace(record, arguments=record.arguments | {"drain": drain}))


def resume_blocker(records: Records, record: OperationRecord) -> str:
    """Return why an operation cannot be resumed, or "": nothing is left, or a later operation replaced it."""
    if not record.deferred and all(phase.status == "done" for phase in record.state.phases):
        return f"it has no phases left to run (status: {record.state.status})"
    for later in records.operations():
        if _supersedes(later, record):
            return f"it was superseded by {later.state.id} ({later.state.title})"
    return ""


def superseded_by(record: OperationRecord, operations: Iterable[OperationRecord]) -> str:
    """Return the ID of the later operation that made a stopped one history, or "".

    Resetting some of its hosts does not: its work on the others is still unfinished.
    """
    left = set(record.hosts)
    for later in operations:
        if _supersedes(later, record):
            left -= set(later.hosts) if later.state.kind == "reset" else set(left)
            if not left:
                return later.state.id
    return ""


def _supersedes(later: OperationRecord, record: OperationRecord) -> bool:
    if later.deferred or _number(later) <= _number(record):  # by number, because a clock may be set back
        return False
    same_kind = later.state.kind == record.state.kind
    overrides = record.state.kind in OVERRIDES.get(later.state.kind, ())
    common = later.hosts == record.hosts or bool(set(later.hosts) & set(record.hosts))
    if (same_kind and record.deferred) or (overrides and not record.hosts):
        return True
    return common and (same_kind or overrides or later.state.kind == "reset")


def prune(records: Records) -> None:
    """Delete old operations, except those that created the cluster, hold up a queue, or left a host unfinished."""
    operations = records.operations()
    ended = [operation for operation in operations if operation.state.status != "running" and not operation.deferred]
    old = {each.state.id for each in ended[:-ENDED_KEPT]}
    large = Counter[str]()
    for each in reversed(ended):
        if len(each.hosts) + len(each.state.phases) > LARGE:
            large[each.state.kind] += 1
            if large[each.state.kind] > LARGE_KEPT:
                old.add(each.state.id)
    old -= set([operation.state.id for operation in operations if operation.state.kind in ("bootstrap", "adopt")][-1:])
    old -= {operation.state.after for operation in operations if operation.deferred}
    if not old:
        return
    newest_for = dict[str, set[str]]()
    seen = set[str]()
    for each in reversed(operations):
        if each.state.id in old:
            newest_for[each.state.id] = set(each.hosts) - seen
        seen.update(each.hosts)
    stopped = set[str]()  # a success must stay for as long as an earlier failure on the same host does
    for each in operations:
        id = each.state.id
        succeeded = each.state.status == "succeeded"
        hosts = filter(None, map(records.host, newest_for.get(id, ())))
        if id in old and all(succeeded and host.joined and host.name not in stopped for host in hosts):
            records.delete_operation(id)
        elif not succeeded:
            stopped.update(each.hosts)


def of_phases(phases: Iterable[Phase]) -> tuple[PhaseState, ...]:
    """Return phases in the form in which they are journalled before they start."""
    return tuple(
        PhaseState(p.name, printable_lines(p.title), host=p.host, batch=() if p.host else p.batch) for p in phases
    )


def after_split(old: Sequence[PhaseState], new: Sequence[PhaseState]) -> tuple[PhaseState, ...]:
    """Return the `new` phases. One continues the `old` one in its place if that runs, or is done for its hosts."""

    def continued(before: PhaseState, after: PhaseState) -> PhaseState:
        is_part = before.name == after.name and set(after.batch or (after.host,)) < set(before.batch)
        is_done = before.status == "done" and (is_part or before.title == after.title)
        if is_done or (before.status, before.name) == ("running", after.name):
            return msgspec.structs.replace(before, title=after.title, host=after.host, batch=after.batch)
        return after

    return (*map(continued, old, new), *new[len(old) :])


def update_phase(records: Records, id: str, position: int, **changes: object) -> None:
    """Write one phase of an operation with these fields changed."""
    record = records.require_operation(id)
    phase = msgspec.structs.replace(record.state.phases[position], **changes)
    records.put_operation(msgspec.structs.replace(record, state=with_phases(record.state, [(position, phase)])))


def update(records: Records, record: OperationRecord, **changes: object) -> None:
    """Write `record` with these fields of its state changed."""
    records.put_operation(msgspec.structs.replace(record, state=msgspec.structs.replace(record.state, **changes)))


def resume_hint(id: str) -> str:
    """Return the hint for an operation that was paused or aborted."""
    return f"run `kfctl operation resume {id}` to continue"


def _number(record: OperationRecord) -> int:
    return int(record.state.id.rpartition("-")[2])
