"""The etcd store: the leader writes a transaction log to etcd, and each replica replays it into a local SQLite file.

    head             the range of valid entries; the first is a full copy of the state, each later one some changes
    log/ENTRY/PART   a compressed and encrypted entry, in parts because etcd limits a request to 1.5 MiB

One key per document would not work: a cluster change rewrites every host's spec, and an etcd transaction is limited to
128 keys. Reads use the local file, which also survives the loss of etcd.

The leader does not wait for etcd in the event loop. It keeps new writes in an open SQLite transaction, where it alone
can read them, and a thread appends all that have accumulated as one entry. Only what etcd has accepted is committed to
the file. If an entry fails, the store accepts nothing more, and closing it discards the rest.
"""

from __future__ import annotations

import asyncio
import contextlib
import lzma
import os
import sqlite3
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from kubefort.errors import KubefortError, Unavailable, describe
from kubefort.model.document import Document, decode, encode
from kubefort.system import log

from kubefort_coordinator.core.state.store import Store
from kubefort_coordinator.core.state.store.migrations import require_supported
from kubefort_coordinator.core.state.store.sqlite import SqliteStore
from kubefort_coordinator.core.util.notifier import Notifier
from kubefort_coordinator.features.replication.election import Leadership
from kubefort_coordinator.features.replication.keyspace import Keyspace

LOG = log.get("election")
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
_EXPIRED = "its lease has expired"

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
    """A `Store` in etcd. A write needs a running event loop, and raises Unavailable unless `is_leader`.

    Args:
        key: The 32-byte encryption key that all coordinators share.
        with_commit: Called at the end of each transaction. It may add writes to it.
    """

    def __init__(
        self, path: Path, keys: Keyspace, key: bytes, with_commit: Callable[[Store], None] = lambda _: None
    ) -> None:
        super().__init__(path)
        self.leadership: Leadership | None = None
        self._keys = keys
        self._cipher = AESGCM(key)
        self._with_commit = with_commit
        self._changes: list[Change] | None = None
        self._documents = self._logged_bytes = 0
        self._queued: list[Change] = []
        self._written = self._accepted = 0  # numbers of changes
        self._progress = Notifier()
        self._failure = ""
        self._writer: asyncio.Task[None] | None = None

    @property
    def is_leader(self) -> bool:
        return not self._failure and self.leadership is not None and self.leadership.is_held

    @property
    def is_durable(self) -> bool:
        return self._accepted == self._written

    async def durable(self) -> None:
        written = self._written
        while self._accepted < written and not self._failure:
            await self._progress.wait(self._progress.count)
        self._require_leader()  # also without a write: after a freeze, another coordinator may be acting already

    @property
    def applied_index(self) -> Head:
        """The head up to which the log has been applied to the local file."""
        return _head(self.get(HEAD, self._keys.prefix))

    def catch_up(self) -> Head:
        """Apply new log entries and return the head. Blocks.

        Raises Unavailable, or KubefortError if etcd has lost entries.
        Raises Refused, and leaves the file as it is, if a newer coordinator has migrated the store.
        """
        head = _head(self._keys.get(HEAD))
        applied = self.applied_index
        if head == applied or head.successor:
            return head
        if head.last < applied.last:
            raise KubefortError(
                "etcd has older data than the coordinator state on this host, or the data of another cluster",
                "if the right disks still exist, reattach them; "
                "otherwise run `kfctl coordinator take-over`, and then `kfctl doctor`",
            )
        with super().transaction(), self._recording():
            if applied.last < head.first:
                self._execute("DELETE FROM documents")
                self._execute("DELETE FROM events")
            for number in range(max(head.first, applied.last + 1), head.last + 1):
                for change in self._read(number):
                    self._apply(*change)
            require_supported(self)
            super().put(HEAD, self._keys.prefix, encode(head))
        return head

    async def hand_over(self, successor: str) -> None:
        """Close and delete the log, and name the coordinator that continues from its local file."""
        while not self.is_durable:
            await self.durable()
        last = self._stored_head()
        closed = {HEAD: encode(Head(successor=successor))}
        await self._keys.in_thread(lambda: self._write(last, closed, ("log/", "log0")))

    @contextlib.contextmanager
    def transaction(self) -> Iterator[None]:
        if self._changes is not None:
            yield
            return
        if self.is_durable:
            self._execute("BEGIN IMMEDIATE")
        self._execute("SAVEPOINT newest")
        try:
            with self._recording() as changes:
                yield
                if changes:
                    self._require_leader()
                    self._with_commit(self)
            if changes:
                self._writer = self._writer or asyncio.create_task(self._replicate())
                self._queued += changes
                self._written += len(changes)
        except BaseException:
            if self._database.in_transaction:
                self._execute("ROLLBACK TO newest")
            raise
        finally:
            if self._database.in_transaction:
                self._execute("ROLLBACK" if self.is_durable else "RELEASE newest")

    def close(self) -> None:
        self._fail("it is stopping")
        super().close()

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
    def _recording(self) -> Iterator[list[Change]]:
        """Collect the enclosed writes, which reach only the local file."""
        self._changes = []
        try:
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

    def _execute(self, statement: str, values: tuple[object, ...] = ()) -> sqlite3.Cursor:
        try:
            return super()._execute(statement, values)
        except Unavailable as error:
            if not self.is_durable:  # SQLite may have rolled back the open transaction
                self._fail(error.message)
            raise

    def _require_leader(self) -> None:
        if not self.is_leader:
            hint = "try again: a new leader is elected within seconds"
            raise Unavailable(f"this coordinator is no longer the leader: {self._failure or _EXPIRED}", hint)

    def _fail(self, why: str) -> None:
        if not self._failure:
            self._failure = why
            self._progress.notify()

    def _stored_head(self) -> bytes:
        return self.get(HEAD, self._keys.prefix) or b""

    async def _replicate(self) -> None:
        """Append the queued changes to the log until there are none left."""
        try:
            while self._queued and not self._failure:
                changes = self._queued
                self._queued = []
                await self._commit(changes)
        except Exception as error:  # noqa: BLE001 - whatever went wrong, the writes must never count as durable
            why = error.message if isinstance(error, KubefortError) else describe(error)
            LOG.warning("cannot store the latest changes", error=why)
            self._fail(why)
        finally:
            self._writer = None

    async def _commit(self, changes: list[Change]) -> None:
        """Append one entry. Then commit these changes to the file, without those that were queued meanwhile."""
        last = self._stored_head()
        applied = self.applied_index
        entry = changes
        head = Head(applied.first, applied.last + 1, os.urandom(8).hex())
        if not applied.last or self._is_long(head.last - head.first):
            documents = self._execute("SELECT kind, name, body FROM documents WHERE kind!=? ORDER BY number", (HEAD,))
            entry = [*documents, *self._execute("SELECT '', owner, body FROM events ORDER BY number")]
            head = Head(head.last, head.last, head.mark)
        await self._keys.in_thread(lambda: self._append(last, head, entry))
        self._execute("ROLLBACK")
        with super().transaction(), self._recording():
            for change in (*changes, (HEAD, self._keys.prefix, encode(head))):
                self._apply(*change)
        self._accepted += len(changes)
        self._progress.notify()
        if self._queued:
            self._execute("BEGIN IMMEDIATE")
            with self._recording():
                for change in self._queued:
                    self._apply(*change)

    def _append(self, last: bytes, head: Head, entry: list[Change]) -> None:
        """Write an entry. The head is written with the last part, which makes an entry of several parts atomic."""
        drop = ("log/", _name(head.last, 0)) if head.first == head.last else None
        packed = _compress(msgspec.msgpack.encode(entry))
        for part, start in enumerate(range(0, len(packed), PART)):
            name = _name(head.last, part)
            nonce = os.urandom(NONCE)
            put = {name: nonce + self._cipher.encrypt(nonce, packed[start : start + PART], name.encode())}
            if start + PART < len(packed):
                self._write(last, put)
            else:
                self._write(last, put | {HEAD: encode(head)}, drop)
        self._logged_bytes = 0 if drop else self._logged_bytes + len(packed)

    def _is_long(self, entries: int) -> bool:
        """Return whether a log with this many entries is due for a full copy."""
        if entries >= max(ENTRIES_KEPT, self._documents // 2):  # counting takes time, so not in every transaction
            (self._documents,) = self._execute("SELECT count(*) FROM documents").fetchone()
        return entries >= max(ENTRIES_KEPT, self._documents // 2) or self._logged_bytes > LOG_BYTES

    def _write(self, last: bytes, put: dict[str, bytes], drop: tuple[str, str] | None = None) -> None:
        """Write keys atomically, provided that this replica leads and the head in etcd is `last`. Blocks.

        Raises Unavailable, also if the outcome is unknown. The next leader reads the authoritative state from etcd.
        """
        name, value = list(put.items())[-1]
        why = _EXPIRED
        end = time.monotonic() + TIMEOUT_S
        while self.leadership is not None and self.is_leader and time.monotonic() < end:
            try:
                if self._keys.write(self.leadership.fence | {HEAD: last}, put, drop) or self._keys.get(name) == value:
                    return
                break
            except Unavailable as error:
                why = error.message
                time.sleep(0.2)
        raise Unavailable(why)

    def _read(self, number: int) -> list[Change]:
        unpacker = lzma.LZMADecompressor()
        parts = list[bytes]()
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
