"""Queries and housekeeping on the journal of operations."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec
from kubefort.model.document import Document, encode

from kubefort_coordinator.state.records import OperationRecord, Records

ENDED_KEPT = 100


def new_id(records: Records, kind: str) -> str:
    """Return the ID for the next operation, such as "upgrade-7". All kinds share one sequence of numbers."""
    return f"{kind}-{max((_number(each) for each in records.operations()), default=0) + 1}"


def stored(arguments: Document) -> dict[str, object]:
    """Return arguments in the form in which they are journalled."""
    return msgspec.json.decode(encode(arguments), type=dict[str, object])


def find_same(records: Records, kind: str, arguments: Document) -> OperationRecord | None:
    """Return the newest started operation with these arguments. Ignores the order of hosts, which follows the VIP."""

    def comparable(values: Mapping[str, Any]) -> dict[str, Any]:
        hosts = values.get("hosts", ())
        return {**values, "hosts": sorted(hosts, key=str)}

    wanted = comparable(stored(arguments))
    started = (each for each in reversed(records.operations()) if each.state.kind == kind and not each.deferred)
    return next((each for each in started if comparable(each.arguments) == wanted), None)


def outdated(records: Records, record: OperationRecord) -> str:
    """Return why an operation cannot be resumed, or "": nothing is left, or a later operation replaced it."""
    if not record.deferred and all(phase.status == "done" for phase in record.state.phases):
        return f"it has no phases left to run (status: {record.state.status})"
    for later in records.operations():
        if _supersedes(later, record):
            return f"it was superseded by {later.state.id} ({later.state.title})"
    return ""


def superseded_by(record: OperationRecord, operations: Iterable[OperationRecord]) -> str:
    """Return the ID of a later operation of the same kind that replaced `record`, or ""."""
    same_kind = (each for each in operations if each.state.kind == record.state.kind)
    return next((each.state.id for each in same_kind if _supersedes(each, record)), "")


def _supersedes(later: OperationRecord, record: OperationRecord) -> bool:
    if later.deferred or _number(later) <= _number(record):  # by number, because a clock may be set back
        return False
    same_kind = later.state.kind == record.state.kind
    common = later.hosts == record.hosts or bool({*later.hosts} & {*record.hosts})
    return (same_kind and record.deferred) or (common and (same_kind or later.state.kind == "reset"))


def prune(records: Records) -> None:
    """Delete old operations, except those that created the cluster, last changed a host, or hold up a queue."""
    operations = records.operations()
    ended = [each.state.id for each in operations if each.state.status != "running" and not each.deferred]
    origins = [each.state.id for each in operations if each.state.kind in ("bootstrap", "adopt")][-1:]
    newest = [records.operation_of(host.name) for host in records.hosts()]
    awaited = [each.state.after for each in operations if each.deferred]
    kept = {*origins, *awaited, *(each.state.id for each in newest if each is not None)}
    for id in ended[:-ENDED_KEPT]:
        if id not in kept:
            records.delete_operation(id)


def update(records: Records, record: OperationRecord, **changes: object) -> None:
    """Write `record` with these fields of its state changed."""
    records.put_operation(msgspec.structs.replace(record, state=msgspec.structs.replace(record.state, **changes)))


def resume_hint(id: str) -> str:
    """Return the hint for an operation that was paused or aborted."""
    return f"run `kfctl operation resume {id}` to continue"


def _number(record: OperationRecord) -> int:
    return int(record.state.id.rpartition("-")[2])
