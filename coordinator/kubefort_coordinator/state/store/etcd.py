"""The etcd store: the leader writes a transaction log to etcd, and each replica replays it into a local SQLite file.

    head             the range of valid entries; the first is a full copy of the state, each later one a transaction
    log/ENTRY/PART   a compressed and encrypted entry, in parts because etcd limits a request to 1.5 MiB

One key per document would not work: a cluster change rewrites every host's spec, and an etcd transaction is limited to
128 keys. Reads use the local file, which also survives the loss of etcd.
"""

from __future__ import annotations

import contextlib
import lzma
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.document import Document, decode, encode

from kubefort_coordinator.clients.etcd.election import Leadership
from kubefort_coordinator.clients.etcd.keyspace import Keyspace
from kubefort_coordinator.state.store import Store
from kubefort_coordinator.state.store.migrations import require_supported
from kubefort_coordinator.state.store.sqlite import SqliteStore

PREFIX = "/kubefort/"
"""The keys of each store epoch are under this prefix, followed by the epoch."""
HEAD = "head"
PART = 512 << 10
ENTRIES_KEPT = 300
"""The log starts again with a full copy after this many entries, or half as many as there are documents if that is
more. The copies then cost each transaction the same in a fleet of any size."""
LOG_BYTES = 16 << 20
"""It also starts again when one leader has added this much to it."""
NONCE = 12
TIMEOUT_S = 10.0

Change = tuple[str, str, bytes | None]
"""Kind, name and document. A document of None is a deletion, and an empty kind is an event of that owner."""


class Head(Document, frozen=True):
    """The head of the log. Entries `first` to `last` are valid.

    Attributes:
        mark: A random value that distinguishes this leader's unacknowledged write from the next leader's.
        successor: If set, the log is closed and the state was handed over to the coordinator at this address.
    """

    first: int = 0
    last: int = 0
    mark: str = ""
    successor: str = ""


class EtcdStore(SqliteStore):
    """A `Store` in etcd. A write raises Unavailable without `leadership`, and resigns if etcd does not accept it.

    Args:
        key: The 32-byte encryption key that all coordinators share.
        with_commit: Called before each commit. It may add writes to the transaction.
    """

    def __init__(
        self, path: Path, keys: Keyspace, key: bytes, with_commit: Callable[[Store], None] = lambda _: None
    ) -> None:
        super().__init__(path)
        self.leadership: Leadership | None = None
        self._keys, self._cipher, self._with_commit = keys, AESGCM(key), with_commit
        self._changes: list[Change] | None = None
        self._documents = self._logged_bytes = 0

    @property
    def applied_index(self) -> Head:
        """The head up to which the log has been applied to the local file."""
        return _head(self.get(HEAD, self._keys.prefix))

    def catch_up(self) -> Head:
        """Apply new log entries and return the head. Raises Unavailable, or KubefortError if etcd has lost entries.

        Raises Refused, and leaves the file as it is, if a newer coordinator has migrated the store.
        """
        head, applied = _head(self._keys.get(HEAD)), self.applied_index
        if head == applied or head.successor:
            return head
        if head.last < applied.last:
            raise KubefortError(
                "the coordinator state in etcd is older than the copy on this host: etcd was restored from a snapshot",
                "run `kfctl coordinator store sqlite --force` on one control-plane host, then switch back to etcd",
            )
        with self._local():
            if applied.last < head.first:
                self._execute("DELETE FROM documents")
                self._execute("DELETE FROM events")
            for number in range(max(head.first, applied.last + 1), head.last + 1):
                for change in self._read(number):
                    self._apply(*change)
            require_supported(self)
            super().put(HEAD, self._keys.prefix, encode(head))
        return head

    def hand_over(self, successor: str) -> None:
        """Close and delete the log, and name the coordinator that continues from its local file."""
        self._write({HEAD: encode(Head(successor=successor))}, ("log/", "log0"))

    @contextlib.contextmanager
    def transaction(self) -> Iterator[None]:
        if self._changes is not None:
            yield
            return
        with self._local() as changes:
            yield
            if changes:
                self._with_commit(self)
                super().put(HEAD, self._keys.prefix, encode(self._append(changes)))

    def put(self, kind: str, name: str, body: bytes) -> None:
        with self._changing((kind, name, body)):
            super().put(kind, name, body)

    def delete(self, kind: str, name: str) -> bool:
        with self._changing((kind, name, None)):
            return super().delete(kind, name)

    def add_event(self, body: bytes, owner: str = "") -> int:
        with self._changing(("", owner, body)):
            return super().add_event(body, owner)

    @contextlib.contextmanager
    def _changing(self, change: Change) -> Iterator[None]:
        with self.transaction():
            yield
            assert self._changes is not None
            self._changes.append(change)

    @contextlib.contextmanager
    def _local(self) -> Iterator[list[Change]]:
        """Open a transaction on the local file only."""
        self._changes = []
        try:
            with super().transaction():
                yield self._changes
        finally:
            self._changes = None

    def _apply(self, kind: str, name: str, body: bytes | None) -> None:
        if body is None:
            self.delete(kind, name)
        elif kind:
            self.put(kind, name, body)
        else:
            self.add_event(body, name)

    def _append(self, changes: list[Change]) -> Head:
        """Append an entry. The head is written with the last part, which makes an entry of several parts atomic."""
        applied = self.applied_index
        head, drop = Head(applied.first, applied.last + 1, os.urandom(8).hex()), None
        if not applied.last or self._is_long(head.last - head.first):
            documents = self._execute("SELECT kind, name, body FROM documents WHERE kind!=? ORDER BY number", (HEAD,))
            changes = [*documents, *self._execute("SELECT '', owner, body FROM events ORDER BY number")]
            head, drop = Head(head.last, head.last, head.mark), ("log/", _name(head.last, 0))
        packed = _compress(msgspec.msgpack.encode(changes))
        for part, start in enumerate(range(0, len(packed), PART)):
            name, nonce = _name(head.last, part), os.urandom(NONCE)
            put = {name: nonce + self._cipher.encrypt(nonce, packed[start : start + PART], name.encode())}
            if start + PART < len(packed):
                self._write(put)
            else:
                self._write(put | {HEAD: encode(head)}, drop)
        self._logged_bytes = 0 if drop else self._logged_bytes + len(packed)
        return head

    def _is_long(self, entries: int) -> bool:
        """Return whether a log with this many entries is due for a full copy."""
        if entries >= max(ENTRIES_KEPT, self._documents // 2):  # counting takes time, so not in every transaction
            (self._documents,) = self._execute("SELECT count(*) FROM documents").fetchone()
        return entries >= max(ENTRIES_KEPT, self._documents // 2) or self._logged_bytes > LOG_BYTES

    def _write(self, put: dict[str, bytes], drop: tuple[str, str] | None = None) -> None:
        """Write keys atomically, provided that this replica leads and the head in etcd matches the local file.

        Resign if the outcome is unknown. The next leader reads the authoritative state from etcd.
        """
        leadership, why = self.leadership, "its lease has expired"
        expected = {HEAD: self.get(HEAD, self._keys.prefix) or b""}
        name, value = [*put.items()][-1]
        end = time.monotonic() + TIMEOUT_S
        while leadership is not None and leadership.is_held and time.monotonic() < end:
            try:
                if self._keys.write(leadership.fence | expected, put, drop) or self._keys.get(name) == value:
                    return
                break
            except Unavailable as error:
                why = error.message
                time.sleep(0.2)
        if leadership is not None:
            leadership.resign()
        raise Unavailable(
            f"this coordinator is no longer the leader: {why}", "try again: a new leader is elected within seconds"
        )

    def _read(self, number: int) -> list[Change]:
        unpacker, parts = lzma.LZMADecompressor(), list[bytes]()
        while not unpacker.eof:
            name = _name(number, len(parts))
            value = self._keys.get(name)
            if not value:
                raise Unavailable(f"the log entry {name} was just replaced by a newer one")
            try:
                parts.append(unpacker.decompress(self._cipher.decrypt(value[:NONCE], value[NONCE:], name.encode())))
            except (InvalidTag, ValueError) as error:
                raise KubefortError(f"{self._keys.prefix}{name} in etcd was not written by a coordinator") from error
        return msgspec.msgpack.decode(b"".join(parts), type=list[Change])


def _compress(data: bytes) -> bytes:
    """Compress with a dictionary no larger than the data: most entries are small, and setting one up takes time."""
    dictionary = min(max(len(data), 4096), 1 << 20)
    return lzma.compress(data, filters=[{"id": lzma.FILTER_LZMA2, "preset": 1, "dict_size": dictionary}])


def _name(entry: int, part: int) -> str:
    return f"log/{entry:016}/{part:04}"


def _head(value: bytes | None) -> Head:
    return decode(value, Head, "the head of the coordinator's log") if value else Head()
