"""Change single keys of a file that belongs to the host's owner, and take the changes back later.

Before a file is written, its record receives the owner's text and the edited text. The difference between the two is
what Kubefort changed. Everything else in the file is the owner's, including edits that the owner makes later.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Protocol

import msgspec
from kubefort.errors import InvalidInput
from kubefort.model.document import decode, encode
from kubefort.system import files
from kubefort.system.paths import EDITS

MAX_BYTES = 1 << 20

Key = tuple[str, ...]
Data = dict[str, Any]


class Syntax(Protocol):
    """A file format. Errors name the file and the line, but never quote the content, which may hold passwords."""

    def parse(self, text: bytes, path: str) -> Data:
        """Return the content. Raises InvalidInput."""

    def render(self, text: bytes, wanted: Data) -> bytes:
        """Return `text` with the fewest changes that give it the content `wanted`."""

    def keep_format(self, original: Data, written: Data) -> None:
        """Convert `original` to the format of `written`, in which the owner has made the later edits."""

    def keep_dependencies(self, reverted: Data, current: Data, original: Data) -> None:
        """Copy from `current` the keys of Kubefort's without which the owner's later edits would not work."""


def get(data: Mapping[str, Any], key: Key) -> Any:
    """Return the value of a nested key, or None."""
    value: Any = data
    for name in key:
        value = value.get(name) if isinstance(value, Mapping) else None
    return value


def put(data: Data, key: Key, value: object) -> None:
    """Set a nested key, or remove it if `value` is None."""
    if value is None:
        if isinstance(table := get(data, key[:-1]), dict):
            table.pop(key[-1], None)
        return
    for name in key[:-1]:
        if not isinstance(data.get(name), dict):
            data[name] = {}
        data = data[name]
    data[key[-1]] = value


def changed_keys(old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[Key]:
    """Yield the keys whose values differ. Tables are compared key by key."""
    for name in {**old, **new}:
        before = old.get(name, {})
        after = new.get(name, {})
        if isinstance(before, Mapping) and isinstance(after, Mapping):
            yield from ((name, *key) for key in changed_keys(before, after))
        elif before != after:
            yield (name,)


def local(root: Path, path: str) -> Path:
    """Return the file behind a host path. Symlinks are followed, so that an edit does not replace them."""
    found = root / path.lstrip("/")
    for _ in range(16):
        if not found.is_symlink():
            break
        target = os.readlink(found)
        found = root / target.lstrip("/") if target.startswith("/") else found.parent / target
    return found


def read(root: Path, path: str) -> bytes | None:
    """Return the content of a file, or None if it does not exist. Raises InvalidInput if it is too large."""
    try:
        with local(root, path).open("rb") as file:
            text = file.read(MAX_BYTES + 1)
    except (FileNotFoundError, NotADirectoryError):
        return None
    if len(text) > MAX_BYTES:
        raise InvalidInput(f"cannot read {path}: it is larger than {MAX_BYTES} bytes", f"check the content of {path}")
    return text


class ConfigEditRecord(msgspec.Struct, frozen=True):
    """The last edit of a file.

    Attributes:
        original: The owner's text; None if Kubefort created the file.
        written: The text with Kubefort's keys.
        replaced: The text that the edit replaced. The file still has this text if the agent died before writing it.
        mode: The owner's mode.
        created: The directories that were created for the file, deepest first.
        private: Whether only the file's owner may access it. It begins when Kubefort adds a password, and ends when
            no password is left: the owner may have copied that one, or relied on the mode for another.
    """

    original: bytes | None
    written: bytes
    replaced: bytes | None = None
    mode: int = 0o644
    created: tuple[str, ...] = ()
    private: bool = False


class Edits:
    """The edited files of one binary. `name` identifies their record on disk."""

    def __init__(self, root: Path, name: str, syntax: Syntax) -> None:
        self._root = root
        self._syntax = syntax
        self.path = root / str(EDITS / f"{name}.json").lstrip("/")
        stored = self.path.read_bytes() if self.path.exists() else b"{}"
        self.records = decode(stored, dict[str, ConfigEditRecord], str(self.path))

    def original(self, path: str) -> bytes | None:
        """Return the file as it would be without Kubefort's keys. See `original_content`."""
        text = read(self._root, path)
        record = self.records.get(path)
        if record is None:
            return text
        if text is None or text in (record.written, record.replaced):
            return record.original
        reverted = self._syntax.render(text, self.original_content(path))
        return None if record.original is None and not reverted.strip() else reverted

    def original_content(self, path: str) -> Data:
        """Return the file's content without Kubefort's keys. Raises InvalidInput if the file is invalid.

        A key that the owner has changed since keeps the owner's value. A deleted file counts as unchanged.
        """
        text = read(self._root, path)
        record = self.records.get(path)
        parse = self._syntax.parse
        if record is None:
            return parse(text or b"", path)
        original = parse(record.original or b"", path)
        if text is None or text in (record.written, record.replaced):
            return original
        current = parse(text, path)
        written = parse(record.written, path)
        self._syntax.keep_format(original, written)
        reverted = copy.deepcopy(current)
        for key in changed_keys(original, written):
            if get(current, key) == get(written, key):
                put(reverted, key, get(original, key))
            for table in (key[:length] for length in range(len(key) - 1, 0, -1)):
                if get(reverted, table) == {} and get(original, table) is None:
                    put(reverted, table, None)
        self._syntax.keep_dependencies(reverted, current, original)
        return reverted

    def render(self, path: str, wanted: Data) -> bytes:
        """Return the text that `write` would write."""
        return self._syntax.render(self.original(path) or b"", wanted)

    def exposed(self) -> list[str]:
        """Return the private files to which other users have been given access."""
        private = ((path, local(self._root, path)) for path, record in self.records.items() if record.private)
        return [path for path, file in private if file.exists() and file.stat().st_mode & 0o077]

    def write(self, path: str, wanted: Data) -> None:
        """Give the file the content `wanted`. Its comments and owner are kept, and its mode unless it is private."""
        file = local(self._root, path)
        text = self.render(path, wanted)
        earlier = self.records.get(path)
        was_private = earlier is not None and earlier.private
        private = _adds_password({} if was_private else self.original_content(path), wanted)
        mode = file.stat().st_mode & 0o7777 if file.exists() and not was_private else earlier.mode if earlier else 0o644
        missing = tuple(str(parent) for parent in Path(path).parents if not local(self._root, str(parent)).exists())
        created = earlier.created if earlier else missing
        self.records[path] = ConfigEditRecord(self.original(path), text, read(self._root, path), mode, created, private)
        files.write_twice(self.path, encode(self.records), 0o600)
        if private and file.exists():
            file.chmod(mode & 0o700)
        files.rewrite(file, text, mode & 0o700 if private else mode)
        if was_private and not private:
            file.chmod(mode)

    def restore(self) -> None:
        """Remove Kubefort's keys from all files. A file that the owner has deleted or made invalid stays as it is."""
        for path, record in self.records.items():
            try:
                original = self.original(path)
            except InvalidInput:
                continue
            file = local(self._root, path)
            if original is None:
                files.remove(file)
            elif read(self._root, path) not in (None, original):
                files.rewrite(file, original)
            if record.private and file.exists() and not _adds_password({}, self._syntax.parse(original or b"", path)):
                file.chmod(record.mode)
            for directory in record.created:
                _remove_if_empty(local(self._root, directory))
        files.remove(files.copy_of(self.path))
        files.remove(self.path)
        _remove_if_empty(self.path.parent)


def _adds_password(old: Data, new: Data) -> bool:
    return any(key[-1] == "password" and get(new, key) for key in changed_keys(old, new))


def _remove_if_empty(directory: Path) -> None:
    if directory.is_dir() and not any(directory.iterdir()):
        directory.rmdir()
