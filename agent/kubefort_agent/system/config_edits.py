"""Change single keys of a file that belongs to the host's owner, and take the changes back later.

Before a file is written, its record receives the owner's text and the edited text. The difference between the two is
what Kubefort changed. Everything else in the file is the owner's, including edits that the owner makes later.
"""

import copy
import os
import stat
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Protocol

import msgspec
from kubefort.errors import InvalidInput
from kubefort.model.document import decode, encode
from kubefort.system import file_status, files
from kubefort.system.paths import EDITS

MAX_BYTES = 1 << 20
_MAX_SYMLINKS = 16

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
        table = get(data, key[:-1])
        if isinstance(table, dict):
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
    file = root / path.lstrip("/")
    for _ in range(_MAX_SYMLINKS):
        if not file_status.is_symlink(file):
            break
        target = os.readlink(file)
        base = root if target.startswith("/") else file.parent
        file = base / target.lstrip("/")
    return file


def read(root: Path, path: str) -> bytes | None:
    """Return the content of a file, or None if it does not exist. Raises InvalidInput if it is too large."""
    try:
        with local(root, path).open("rb") as file:
            text = file.read(MAX_BYTES + 1)
    except FileNotFoundError, NotADirectoryError:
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
        stored = self.path.read_bytes() if file_status.exists(self.path) else b"{}"
        self.records = decode(stored, dict[str, ConfigEditRecord], str(self.path))

    def original(self, path: str) -> bytes | None:
        """Return the file's text without Kubefort's keys, or None if it would not exist. See `original_content`."""
        text = read(self._root, path)
        record = self.records.get(path)
        if record is None:
            return text
        if text is None or not _has_owner_edited(text, record):
            return record.original
        reverted = self._syntax.render(text, self.original_content(path))
        if record.original is None and not reverted.strip():  # Kubefort created it, and nothing else is in it
            return None
        return reverted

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
        if text is None or not _has_owner_edited(text, record):
            return original
        current = parse(text, path)
        written = parse(record.written, path)
        self._syntax.keep_format(original, written)
        reverted = copy.deepcopy(current)
        for key in changed_keys(original, written):
            still_has_our_value = get(current, key) == get(written, key)
            if still_has_our_value:
                put(reverted, key, get(original, key))
            _remove_empty_parents(reverted, key, original)
        self._syntax.keep_dependencies(reverted, current, original)
        return reverted

    def render(self, path: str, wanted: Data) -> bytes:
        """Return the text that `write` would write."""
        return self._syntax.render(self.original(path) or b"", wanted)

    def exposed(self) -> list[str]:
        """Return the private files to which other users have been given access."""
        paths = []
        for path, record in self.records.items():
            if not record.private:
                continue
            file = local(self._root, path)
            if file_status.exists(file) and file.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):
                paths.append(path)
        return paths

    def write(self, path: str, wanted: Data) -> None:
        """Record the edit, and then give the file the content `wanted`. Its comments and its owner are kept.

        The file also keeps its mode, unless it is private: from when Kubefort adds a password, only the file's
        owner may access it.
        """
        file = local(self._root, path)
        text = self.render(path, wanted)
        earlier = self.records.get(path)
        was_private = earlier is not None and earlier.private
        # Once a file is private, any password keeps it so, not only one that Kubefort adds.
        private = _has_password(wanted) if was_private else _adds_password(self.original_content(path), wanted)
        mode = _owners_mode(file, earlier)
        created = earlier.created if earlier else self._missing_directories(path)
        self.records[path] = ConfigEditRecord(
            original=self.original(path),
            written=text,
            replaced=read(self._root, path),
            mode=mode,
            created=created,
            private=private,
        )
        files.write_twice(self.path, encode(self.records), 0o600)

        # Restrict the mode before a password is written, and restore it only after the last one is gone.
        new_mode = mode & stat.S_IRWXU if private else mode
        if private and file_status.exists(file):
            file.chmod(new_mode)
        files.rewrite(file, text, new_mode)
        if was_private and not private:
            file.chmod(new_mode)

    def _missing_directories(self, path: str) -> tuple[str, ...]:
        """Return the directories above a file that do not exist, deepest first."""
        parents = [str(parent) for parent in Path(path).parents]
        return tuple(parent for parent in parents if not file_status.exists(local(self._root, parent)))

    def restore(self) -> None:
        """Remove Kubefort's keys from all files. A file that the owner has deleted or made invalid stays as it is."""
        for path, record in self.records.items():
            try:
                original = self.original(path)
            except InvalidInput:
                continue
            file = local(self._root, path)
            if original is None:  # Kubefort created the file
                files.remove(file)
            elif read(self._root, path) not in (None, original):  # it still exists, and has Kubefort's keys
                files.rewrite(file, original)
            if record.private and file_status.exists(file):
                content = self._syntax.parse(original or b"", path)
                if not _has_password(content):
                    file.chmod(record.mode)
            for directory in record.created:
                _remove_if_empty(local(self._root, directory))
        files.remove(files.copy_of(self.path))
        files.remove(self.path)
        _remove_if_empty(self.path.parent)


def _has_owner_edited(text: bytes, record: ConfigEditRecord) -> bool:
    """Return whether a file's text is neither that after nor that before Kubefort's last edit."""
    return text not in (record.written, record.replaced)


def _remove_empty_parents(data: Data, key: Key, original: Data) -> None:
    """Remove the tables around `key` that are empty and are not in `original`, innermost first."""
    for length in reversed(range(1, len(key))):
        table = key[:length]
        if get(data, table) == {} and get(original, table) is None:
            put(data, table, None)


def _owners_mode(file: Path, earlier: ConfigEditRecord | None) -> int:
    """Return the mode that the owner gave a file. That of a private file is Kubefort's, so the record tells."""
    is_private = earlier is not None and earlier.private
    if file_status.exists(file) and not is_private:
        return stat.S_IMODE(file.stat().st_mode)
    return earlier.mode if earlier else 0o644


def _has_password(data: Data) -> bool:
    return _adds_password({}, data)


def _adds_password(old: Data, new: Data) -> bool:
    return any(key[-1] == "password" and get(new, key) for key in changed_keys(old, new))


def _remove_if_empty(directory: Path) -> None:
    if file_status.is_dir(directory) and not any(directory.iterdir()):
        directory.rmdir()
