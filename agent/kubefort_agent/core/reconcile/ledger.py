"""The ledger: what the agent created on this host and how to undo it, recorded before it is created."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
from kubefort.errors import InvalidInput
from kubefort.model.document import decode, encode
from kubefort.system import file_status, files

from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import UndoStep


class LedgerEntry(msgspec.Struct, frozen=True):
    """A resource's key and its undo steps, in the order to run them. For `late`, see Resource."""

    key: str
    undo: tuple[UndoStep, ...]
    late: bool = False


def file_type(feature_steps: Sequence[type[UndoStep]]) -> Any:
    """Return the type of the ledger's file: entries whose undo steps are those of the core or `feature_steps`.

    msgspec decodes a step by its tag, and needs the union of all classes for that.
    """
    any_step: Any = Undo
    for step in feature_steps:
        any_step = any_step | step
    entry = msgspec.defstruct("LedgerEntry", [("undo", tuple[any_step, ...])], bases=(LedgerEntry,))
    return tuple[entry, ...]  # type: ignore[valid-type]


class Ledger:
    """Entries in creation order. Every change is on disk before the method returns.

    Args:
        feature_steps: The classes of undo steps that the file may contain in addition to those of the core.
    """

    def __init__(self, path: Path, feature_steps: Sequence[type[UndoStep]] = ()) -> None:
        self._path = path
        self._entries: dict[str, LedgerEntry] = {}
        if file_status.exists(path):
            self._entries = {entry.key: entry for entry in _read_entries(path, feature_steps)}

    def __contains__(self, key: str) -> bool:
        return key in self._entries

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: str) -> LedgerEntry | None:
        return self._entries.get(key)

    def newest_first(self) -> tuple[LedgerEntry, ...]:
        return tuple(reversed(self._entries.values()))

    def add(self, entries: list[LedgerEntry]) -> None:
        """Record the entries. An entry whose key is already recorded replaces the old one, and keeps its position."""
        if entries:
            self._save(self._entries | {entry.key: entry for entry in entries})

    def drop(self, key: str) -> None:
        self._save({entry.key: entry for entry in self._entries.values() if entry.key != key})

    def clear(self) -> None:
        """Forget all entries without undoing any."""
        self._save({})

    def _save(self, entries: dict[str, LedgerEntry]) -> None:
        """Write to disk first, so that an entry that could not be written (full disk) does not count as recorded."""
        files.write_twice(self._path, encode(tuple(entries.values())), 0o600)
        self._entries = entries


def _read_entries(path: Path, feature_steps: Sequence[type[UndoStep]]) -> list[LedgerEntry]:
    """Read the ledger's file. Raises InvalidInput if it is damaged, or was written by another version of the agent."""
    try:
        stored_entries = decode(path.read_bytes(), file_type(feature_steps), str(path))
    except InvalidInput as error:
        if files.is_torn(path.read_bytes()):
            raise InvalidInput(f"{path} is damaged", "run `kfctl doctor` on this host for the fix") from error
        raise InvalidInput(
            error.message,
            "install the kubefort-agent version that wrote this file; do not delete the file, or a reset "
            "will leave everything that the agent has created on this host",
        ) from error
    return [LedgerEntry(entry.key, entry.undo, entry.late) for entry in stored_entries]
