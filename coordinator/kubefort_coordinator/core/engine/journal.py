"""Queries and housekeeping on the journal of operations."""

import contextlib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec
from kubefort.model.document import Document, encode, encode_request
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort.model.operations.phases import with_phases
from kubefort.model.text import printable_lines

from kubefort_coordinator.core.engine.operation import OperationType
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import OperationRecord

ENDED_KEPT = 100
"""How many ended operations the journal keeps, apart from those that are still needed (see `prune`)."""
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
    ids = [operation.state.id for operation in records.operations()]
    ids += records.unreadable_operations()
    highest = max(map(_number, ids), default=0)
    return f"{kind}-{highest + 1}"


def stored(arguments: Document) -> dict[str, object]:
    """Return arguments in the form in which they are journalled."""
    return msgspec.json.decode(encode(arguments), type=dict[str, object])


def arguments_of[D: Document](record: OperationRecord, arguments_type: type[D]) -> D:
    """Return the journalled arguments of an operation as a document."""
    return msgspec.convert(record.arguments, arguments_type)


def without_consent(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return journalled arguments without the answer to kfctl's question, which depends on the plan of the moment."""
    remaining = dict(arguments)
    if arguments.get("drain"):
        remaining["drain"] = {key: value for key, value in arguments["drain"].items() if key not in CONSENT}
    return remaining


def find_same(records: Records, kind: OperationType[Any], arguments: Document) -> OperationRecord | None:
    """Return the newest started operation of this kind with the same arguments (see `_comparable`), if any."""
    wanted = _comparable(kind.resumption.identity(arguments))
    for record in reversed(records.operations()):
        if record.state.kind != kind.name or record.deferred:
            continue
        with contextlib.suppress(msgspec.ValidationError):  # unreadable history is not the same request
            if _comparable(kind.resumption.identity(arguments_of(record, type(arguments)))) == wanted:
                return record
    return None


def _comparable(request: Document) -> dict[str, Any]:
    """Return arguments as JSON data, without what may differ between two identical requests.

    That is the consent to the losses of drains, and the order of hosts, which follows the VIP.
    """
    # Another version of Kubefort may have journalled a default that this one omits.
    arguments = msgspec.json.decode(encode_request(request), type=dict[str, Any])
    comparable = without_consent(arguments)
    comparable.setdefault("drain", {})  # a drain that has only a consent equals one without any setting
    comparable["hosts"] = sorted(arguments.get("hosts", ()), key=str)
    return comparable


def with_consent(record: OperationRecord, request: Document) -> OperationRecord:
    """Return an operation with the consent of a `request` that `find_same` has matched with it, in place of its own."""
    drain = stored(request).get("drain")
    if drain is None:
        return record
    return msgspec.structs.replace(record, arguments=record.arguments | {"drain": drain})


def resume_blocker(records: Records, record: OperationRecord) -> str | None:
    """Return why an operation cannot be resumed (nothing is left, or a later one replaced it), or None if it can."""
    if not record.deferred and all(phase.status == "done" for phase in record.state.phases):
        return f"it has no phases left to run (status: {record.state.status})"
    for later in records.operations():
        if _supersedes(later, record):
            return f"it was superseded by {later.state.id} ({later.state.title})"
    return None


def superseded_by(record: OperationRecord, operations: Iterable[OperationRecord]) -> str:
    """Return OperationState.superseded_by: the ID of the later operation that made a stopped one needless, or ""."""
    remaining_hosts = set(record.hosts)
    for later in operations:
        if not _supersedes(later, record):
            continue
        if later.state.kind != "reset":
            return later.state.id
        # After the reset of some of its hosts, the operation's work on the others is still unfinished.
        remaining_hosts -= set(later.hosts)
        if not remaining_hosts:
            return later.state.id
    return ""


def _supersedes(later: OperationRecord, record: OperationRecord) -> bool:
    """Return whether `later` has started after `record`, and repeats or undoes at least a part of its work."""
    # Numbers give the order, because a clock may be set back.
    if later.deferred or _number(later.state.id) <= _number(record.state.id):
        return False
    is_same_kind = later.state.kind == record.state.kind
    is_overriding_kind = record.state.kind in OVERRIDES.get(later.state.kind, ())
    # A deferred operation has no hosts yet, and a cluster-wide one has none at all. For them, the kind decides.
    if is_same_kind and record.deferred:
        return True
    if is_overriding_kind and not record.hosts:
        return True
    have_same_subject = later.hosts == record.hosts or not set(later.hosts).isdisjoint(record.hosts)
    return have_same_subject and (is_same_kind or is_overriding_kind or later.state.kind == "reset")


def prune(records: Records) -> None:
    """Delete old operations, except those that created the cluster, hold up a queue, or left a host unfinished."""
    operations = records.operations()
    expired_ids = _expired_ids(operations)
    if not expired_ids:
        return
    newest_expired = max(map(_number, expired_ids))
    has_full_history = len(operations) > ENDED_KEPT
    for id in list(records.unreadable_operations()):
        if has_full_history and _number(id) < newest_expired:
            records.delete_operation(id)

    last_id_by_host: dict[str, str] = {}
    for operation in operations:
        last_id_by_host.update(dict.fromkeys(operation.hosts, operation.state.id))

    # The hosts of the earlier operations that have not succeeded, and that stay in the journal.
    hosts_with_failure: set[str] = set()

    def is_needed_for_a_host(operation: OperationRecord) -> bool:
        hosts_it_was_last_on = [name for name in operation.hosts if last_id_by_host[name] == operation.state.id]
        return any(_is_needed_for_host(records, operation, name, hosts_with_failure) for name in hosts_it_was_last_on)

    for operation in operations:
        if operation.state.id in expired_ids and not is_needed_for_a_host(operation):
            records.delete_operation(operation.state.id)
        elif operation.state.status != "succeeded":
            hosts_with_failure.update(operation.hosts)


def _is_needed_for_host(records: Records, last: OperationRecord, name: str, hosts_with_failure: set[str]) -> bool:
    """Return whether the `last` operation of a host must stay in the journal, however old it is."""
    host = records.host(name)
    if host is None:
        return False
    is_unfinished = last.state.status != "succeeded" or not host.joined
    # A success must stay for as long as an earlier failure on the same host does.
    return is_unfinished or name in hosts_with_failure


def _expired_ids(operations: Sequence[OperationRecord]) -> set[str]:
    """Return the IDs of the ended operations beyond ENDED_KEPT and LARGE_KEPT. `operations` has the oldest first."""
    ended = [operation for operation in operations if operation.state.status != "running" and not operation.deferred]
    # Keep the newest ENDED_KEPT operations, but of the large ones only the newest LARGE_KEPT of each kind.
    expired_ids = {operation.state.id for operation in ended[:-ENDED_KEPT]}

    large_by_kind: Counter[str] = Counter()
    for operation in reversed(ended):
        if len(operation.hosts) + len(operation.state.phases) > LARGE:
            large_by_kind[operation.state.kind] += 1
            if large_by_kind[operation.state.kind] > LARGE_KEPT:
                expired_ids.add(operation.state.id)

    # The operation that created the cluster never expires, and neither does one that a deferred operation follows.
    creations = [operation for operation in operations if operation.state.kind in ("bootstrap", "adopt")]
    if creations:
        expired_ids.discard(creations[-1].state.id)
    expired_ids -= {operation.state.after for operation in operations if operation.deferred}
    return expired_ids


def of_phases(phases: Iterable[Phase]) -> tuple[PhaseState, ...]:
    """Return phases in the form in which they are journalled before they start."""
    return tuple(
        PhaseState(phase.name, printable_lines(phase.title), host=phase.host, batch=() if phase.host else phase.hosts)
        for phase in phases
    )


def with_plan(state: OperationState, phases: Sequence[Phase]) -> OperationState:
    """Return the state of an operation that has yet to start, with these phases and their warnings."""
    warnings = dict.fromkeys(warning for phase in phases for warning in phase.warnings)
    return msgspec.structs.replace(state, phases=of_phases(phases), warnings=(*state.warnings, *warnings))


def carried_over(old: Sequence[PhaseState], new: Sequence[PhaseState]) -> tuple[PhaseState, ...]:
    """Return the `new` phases of an operation that was planned again, with the progress that the `old` ones made."""
    phases = list(new)
    for position, (old_phase, new_phase) in enumerate(zip(old, new, strict=False)):
        if old_phase.name != new_phase.name:
            continue
        if (old_phase.host, old_phase.batch) == (new_phase.host, new_phase.batch):
            phases[position] = old_phase
        elif old_phase.status == "running" or (old_phase.status == "done" and _covers(old_phase, new_phase)):
            phases[position] = msgspec.structs.replace(
                old_phase, title=new_phase.title, host=new_phase.host, batch=new_phase.batch
            )
    return tuple(phases)


def _covers(old: PhaseState, new: PhaseState) -> bool:
    """Return whether `old` has acted on all hosts of `new`. A phase without hosts acts on the whole cluster."""
    if not old.host and not old.batch:
        return True
    return set(new.batch or (new.host,)) <= set(old.batch or (old.host,))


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


def _number(id: str) -> int:
    return int(id.rpartition("-")[2])
