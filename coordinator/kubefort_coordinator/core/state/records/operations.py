"""The stored form of the operations, and their copy in memory.

    operation/ID         the whole record
    phase/ID/POSITION    a phase that has changed since the whole record was written

A rollout of 5,000 hosts has 10,000 phases, so the start or end of a phase must not rewrite or decode all of them.

History cannot stop a cluster: an unreadable record of an operation that has succeeded is kept, and skipped.
"""

import json
from dataclasses import dataclass, field

from kubefort.errors import MALFORMED, InvalidInput
from kubefort.model.document import decode, encode
from kubefort.model.operations.operation import PhaseState
from kubefort.model.operations.phases import changed_positions, with_phases
from msgspec.structs import replace

from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.core.state.store import Store


@dataclass
class _OperationEntry:
    """An operation, and the positions of those of its phases that are stored under phase/ID/POSITION."""

    record: OperationRecord
    changed_phases: set[int] = field(default_factory=set)


class Operations:
    """All operations, in the order of their creation. Call `rolled_back` after a transaction has failed."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._entries: dict[str, _OperationEntry] | None = None
        self._unreadable: dict[str, str] = {}
        self._has_uncommitted_writes = False

    def committed(self) -> None:
        self._has_uncommitted_writes = False

    def rolled_back(self) -> None:
        """Drop the copy in memory if it has writes that the store has discarded."""
        if self._has_uncommitted_writes:
            self._entries = None
            self._has_uncommitted_writes = False

    def all(self) -> list[OperationRecord]:
        return [entry.record for entry in self._loaded().values()]

    def unreadable(self) -> dict[str, str]:
        """Return ID → error for the records that are skipped."""
        self._loaded()
        return self._unreadable

    def get(self, id: str) -> OperationRecord | None:
        entry = self._loaded().get(id)
        return None if entry is None else entry.record

    def put(self, record: OperationRecord) -> bool:
        """Write a record within a transaction, and return whether it has changed."""
        id = record.state.id
        entries = self._loaded()
        entry = entries.get(id)
        if entry is not None and _equal_but_for_phases(entry.record, record):
            return self._put_changed_phases(entry, record)
        body = encode(record)
        stored = decode(body, OperationRecord, f"cannot store operation {id}")  # never store what cannot be read
        self._has_uncommitted_writes = True
        self._delete_phases(id, entry)
        self._store.put("operation", id, body)
        entries[id] = _OperationEntry(stored)
        return True

    def _put_changed_phases(self, entry: _OperationEntry, record: OperationRecord) -> bool:
        """Write the phases in which `record` differs from `entry`, and return whether there are any."""
        id = record.state.id
        positions = changed_positions(entry.record.state.phases, record.state.phases)
        for position in positions:
            body = encode(record.state.phases[position])
            self._has_uncommitted_writes = True
            decode(body, PhaseState, f"cannot store operation {id}")  # never store what cannot be read
            self._store.put("phase", f"{id}/{position}", body)
            entry.record = record
            entry.changed_phases.add(position)
        return bool(positions)

    def delete(self, id: str) -> bool:
        """Delete a record within a transaction, and return whether it existed."""
        self._has_uncommitted_writes = True
        self._delete_phases(id, self._loaded().pop(id, None))
        if self._unreadable.pop(id, None):
            for name, _ in self._store.items("phase"):
                if name.startswith(f"{id}/"):
                    self._store.delete("phase", name)
        return self._store.delete("operation", id)

    def _delete_phases(self, id: str, entry: _OperationEntry | None) -> None:
        if entry is None:
            return
        for position in entry.changed_phases:
            self._store.delete("phase", f"{id}/{position}")

    def _loaded(self) -> dict[str, _OperationEntry]:
        if self._entries is None:
            self._entries = self._read_entries()
        return self._entries

    def _read_entries(self) -> dict[str, _OperationEntry]:
        """Read all operations from the store, and apply to each the phases that have changed since it was written."""
        phases_by_id: dict[str, dict[str, bytes]] = {}
        for name, body in self._store.items("phase"):
            id, _, position = name.rpartition("/")
            phases_by_id.setdefault(id, {})[position] = body
        entries = {}
        self._unreadable = {}
        for id, body in self._store.items("operation"):
            try:
                entries[id] = _decode_entry(id, body, phases_by_id.get(id, {}))
            except InvalidInput as error:
                if not _has_succeeded(body):
                    raise
                self._unreadable[id] = error.message
        return entries


def _decode_entry(id: str, body: bytes, phase_bodies: dict[str, bytes]) -> _OperationEntry:
    """Decode an operation with its changed phases, which are given by position. Raises InvalidInput."""
    record = decode(body, OperationRecord, f"record operation/{id}")
    changed_phases = {}
    for position, phase_body in phase_bodies.items():
        what = f"record phase/{id}/{position}"
        if not position.isdecimal() or int(position) >= len(record.state.phases):
            raise InvalidInput(f"{what}: the operation has only {len(record.state.phases)} phases")
        changed_phases[int(position)] = decode(phase_body, PhaseState, what)
    state = with_phases(record.state, changed_phases.items())
    return _OperationEntry(replace(record, state=state), set(changed_phases))


def _has_succeeded(body: bytes) -> bool:
    """Return whether a record that cannot be decoded still says that its operation has succeeded."""
    try:
        return bool(json.loads(body)["state"]["status"] == "succeeded")
    except MALFORMED:
        return False


def _equal_but_for_phases(old: OperationRecord, new: OperationRecord) -> bool:
    """Return whether two records have the same number of phases, and differ at most in the content of those."""
    return len(old.state.phases) == len(new.state.phases) and _without_phases(old) == _without_phases(new)


def _without_phases(record: OperationRecord) -> OperationRecord:
    return replace(record, state=replace(record.state, phases=()))
