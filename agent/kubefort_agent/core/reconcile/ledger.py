"""The ledger: what the agent created on this host and how to undo it, recorded before it is created."""

from __future__ import annotations

from pathlib import Path

import msgspec
from kubefort.errors import InvalidInput
from kubefort.model.document import decode, encode
from kubefort.system import files

from kubefort_agent.core.resources.undo import Undo


class LedgerEntry(msgspec.Struct, frozen=True):
    """A resource's key and its undo steps, in the order to run them. For `late`, see Resource."""

    key: str
    undo: tuple[Undo, ...]
    late: bool = False


class Ledger:
    """Entries in creation order. Every change is on disk before the method returns."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._entries: dict[str, LedgerEntry] = {}
        if path.exists():
            try:
                entries = decode(path.read_bytes(), tuple[LedgerEntry, ...], str(path))
            except InvalidInput as error:
                if files.is_torn(path.read_bytes()):
                    raise InvalidInput(f"{path} is damaged", "run `kfctl doctor` on this host for the fix") from error
                raise InvalidInput(
                    error.message,
                    "install the kubefort-agent version that wrote this file; do not delete the file, or a reset "
                    "will leave everything that the agent has created on this host",
                ) from error
            self._entries = {entry.key: entry for entry in entries}

    def __contains__(self, key: str) -> bool:
        return key in self._entries

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: str) -> LedgerEntry | None:
        return self._entries.get(key)

    def newest_first(self) -> tuple[LedgerEntry, ...]:
        return tuple(reversed(self._entries.values()))

    def add(self, entries: list[LedgerEntry]) -> None:
        if entries:
            self._replace(self._entries | {entry.key: entry for entry in entries})

    def drop(self, key: str) -> None:
        self._replace({other: entry for other, entry in self._entries.items() if other != key})

    def _replace(self, entries: dict[str, LedgerEntry]) -> None:
        """Write to disk first, so that an entry that could not be written (full disk) does not count as recorded."""
        files.write_twice(self._path, encode(tuple(entries.values())), 0o600)
        self._entries = entries
