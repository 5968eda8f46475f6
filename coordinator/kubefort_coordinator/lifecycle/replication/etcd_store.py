"""The etcd store: the leader writes a transaction log to etcd, and each replica replays it into a local SQLite file.

    head             the range of valid entries; the first is a full copy of the state, each later one some changes
    log/ENTRY/PART   a compressed and encrypted entry, in parts because etcd limits a request to 1.5 MiB

One key per document would not work: a cluster change rewrites every host's spec, and an etcd transaction is limited to
128 keys. Reads use the local file, which also survives the loss of etcd.

The leader does not wait for etcd in the event loop. It keeps new writes in an open SQLite transaction, where it alone
can read them, and a thread appends all that have accumulated as one entry. Only what etcd has accepted is committed to
the file. If an entry fails, the store accepts nothing more, and closing it discards the rest.
"""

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
from kubefort_coordinator.lifecycle.replication.election import Leadership
from kubefort_coordinator.lifecycle.replication.keyspace import ABSENT, KeyRange, Keyspace

LOG = log.get("election")
PREFIX = "/kubefort/"
"""The keys of each store epoch are under this prefix, followed by the epoch."""
HEAD = "head"
PART_BYTES = 512 << 10
ENTRIES_KEPT = 300
"""The log starts again with a full copy after this many entries, or half as many as there are documents if that is
more. The copies then cost each transaction the same in a fleet of any size."""
LOG_BYTES = 16 << 20
"""It also starts again when one leader has added this much to it."""
NONCE_BYTES = 12
TIMEOUT_S = 10.0
_RETRY_S = 0.2
_EXPIRED = "its lease has expired"
_ALL_ENTRIES = KeyRange("log/", "log0")
"""All keys that start with "log/": "0" is the character after "/"."""
_EVENT_KIND = ""

Change = tuple[str, str, bytes | None]
"""Kind, name and document. A document of None is a deletion.

For _EVENT_KIND, the name is the event's owner or, in a deletion, the number of events to keep.
"""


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
        # The changes of the transaction in progress, or None outside a transaction.
        self._changes: list[Change] | None = None
        # The changes of finished transactions that `_writer` has not taken yet.
        self._queued: list[Change] = []
        self._writer: asyncio.Task[None] | None = None
        # How many changes were written locally, and how many of those etcd has accepted.
        self._written_count = 0
        self._accepted_count = 0
        self._progress = Notifier()
        # Why the store accepts nothing more, or None while it works.
        self._failure: str | None = None
        # These decide when the log starts again with a full copy.
        self._document_count = 0
        self._logged_bytes = 0

    @property
    def is_leader(self) -> bool:
        return self._failure is None and self.leadership is not None and self.leadership.is_held

    @property
    def is_durable(self) -> bool:
        return self._accepted_count == self._written_count

    async def durable(self) -> None:
        """Wait until etcd has accepted all earlier writes. Raises Unavailable unless this replica still leads."""
        target_count = self._written_count
        while self._accepted_count < target_count and self._failure is None:
            await self._progress.wait(self._progress.count)
        self._require_leader()  # also without a write: after a freeze, another coordinator may be acting already

    @property
    def applied_index(self) -> Head:
        """The head up to which the log has been applied to the local file."""
        return _decode_head(self.get(HEAD, self._keys.prefix))

    def catch_up(self, stored_head: bytes | None = None) -> Head:
        """Apply new log entries and return the head. Blocks. `stored_head` is the value of HEAD, if it was just read.

        Raises Unavailable, or KubefortError if etcd has lost entries.
        Raises Refused, and leaves the file as it is, if a newer coordinator has migrated the store.
        """
        head = _decode_head(self._keys.get(HEAD) if stored_head is None else stored_head)
        applied = self.applied_index
        if head == applied or head.successor:
            return head
        if head.last < applied.last:
            raise KubefortError(
                "etcd has older data than the coordinator state on this host, or the data of another cluster",
                "if the right disks still exist, reattach them; "
                "otherwise run `kfctl coordinator take-over`, and then `kfctl doctor`",
            )
        # These changes come from etcd. A plain SQLite transaction and `_recording` keep them from being queued for it.
        with super().transaction(), self._recording():
            if applied.last < head.first:  # the log has started again, with a full copy
                self._execute("DELETE FROM documents")
                self._execute("DELETE FROM events")
            for number in range(max(head.first, applied.last + 1), head.last + 1):
                for change in self._read_entry(number):
                    self._apply(*change)
            require_supported(self)
            super().put(HEAD, self._keys.prefix, encode(head))
        return head

    async def hand_over(self, successor: str) -> None:
        """Close and delete the log, and name the coordinator that continues from its local file."""
        while not self.is_durable:
            await self.durable()
        expected_head = self._stored_head()
        closed_head = {HEAD: encode(Head(successor=successor))}
        await self._keys.in_thread(lambda: self._write_as_leader(expected_head, closed_head, delete=_ALL_ENTRIES))

    @contextlib.contextmanager
    def transaction(self) -> Iterator[None]:
        """Apply the enclosed writes together or not at all, and queue them for etcd.

        This is a savepoint in one SQLite transaction that stays open while etcd has not accepted all writes.
        """
        is_nested = self._changes is not None
        if is_nested:
            yield
            return
        if self.is_durable:  # otherwise the SQLite transaction is open already
            self._execute("BEGIN IMMEDIATE")
        self._execute("SAVEPOINT newest")
        try:
            with self._recording() as changes:
                yield
                if changes:
                    self._require_leader()
                    self._with_commit(self)
            if changes:
                self._enqueue(changes)
        except BaseException:
            if self._database.in_transaction:
                self._execute("ROLLBACK TO newest")
            raise
        finally:
            if self._database.in_transaction:
                if self.is_durable:  # no write waits for etcd, so there is nothing to keep
                    self._execute("ROLLBACK")
                else:  # keep the writes readable until `_commit` has stored them
                    self._execute("RELEASE newest")

    def _enqueue(self, changes: list[Change]) -> None:
        if self._writer is None:
            self._writer = asyncio.create_task(self._replicate())
        self._queued += changes
        self._written_count += len(changes)

    def close(self) -> None:
        self._fail("it is stopping")
        super().close()

    def put(self, kind: str, name: str, body: bytes) -> None:
        with self._logging_change((kind, name, body)):
            super().put(kind, name, body)

    def delete(self, kind: str, name: str) -> bool:
        with self._logging_change((kind, name, None)):
            return super().delete(kind, name)

    def add_event(self, body: bytes, owner: str = "") -> int:
        with self._logging_change((_EVENT_KIND, owner, body)):
            return super().add_event(body, owner)

    def keep_newest_events(self, count: int) -> None:
        with self._logging_change((_EVENT_KIND, str(count), None)):
            super().keep_newest_events(count)

    @contextlib.contextmanager
    def _logging_change(self, change: Change) -> Iterator[None]:
        with self.transaction():
            yield
            assert self._changes is not None
            self._changes.append(change)

    @contextlib.contextmanager
    def _recording(self) -> Iterator[list[Change]]:
        """Yield a list that collects the enclosed writes. They reach only the local file, unless the caller queues
        them.
        """
        self._changes = []
        try:
            yield self._changes
        finally:
            self._changes = None

    def _apply(self, kind: str, name: str, body: bytes | None) -> None:
        if body is None and kind == _EVENT_KIND:
            self.keep_newest_events(int(name))
        elif body is None:
            self.delete(kind, name)
        elif kind == _EVENT_KIND:
            self.add_event(body, owner=name)
        else:
            self.put(kind, name, body)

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

    def _fail(self, reason: str) -> None:
        """Accept no more writes, and wake up the callers of `durable`. The first reason is kept."""
        if self._failure is None:
            self._failure = reason
            self._progress.notify()

    def _stored_head(self) -> bytes:
        """Return the encoded head that etcd must have if no other coordinator has written since."""
        return self.get(HEAD, self._keys.prefix) or ABSENT

    async def _replicate(self) -> None:
        """Append the queued changes to the log until there are none left."""
        try:
            while self._queued and self._failure is None:
                changes = self._queued
                self._queued = []
                await self._commit(changes)
        except Exception as error:  # noqa: BLE001 - whatever went wrong, the writes must never count as durable
            reason = error.message if isinstance(error, KubefortError) else describe(error)
            LOG.warning("cannot store the latest changes", error=reason)
            self._fail(reason)
        finally:
            self._writer = None

    async def _commit(self, changes: list[Change]) -> None:
        """Append one entry. Then commit these changes to the file, without those that were queued meanwhile."""
        expected_head = self._stored_head()
        applied = self.applied_index
        number = applied.last + 1
        mark = os.urandom(8).hex()
        is_log_empty = applied.last == 0
        if is_log_empty or self._is_full_copy_due(number - applied.first):
            entry = self._full_copy()
            new_head = Head(first=number, last=number, mark=mark)
        else:
            entry = changes
            new_head = Head(first=applied.first, last=number, mark=mark)
        await self._keys.in_thread(lambda: self._append(expected_head, new_head, entry))

        # The open transaction may have newer writes by now. Undo it, and commit only what etcd has accepted.
        self._execute("ROLLBACK")
        with super().transaction(), self._recording():
            for change in changes:
                self._apply(*change)
            self.put(HEAD, self._keys.prefix, encode(new_head))
        self._accepted_count += len(changes)
        self._progress.notify()

        # Make the newer writes readable again, in a new open transaction.
        if self._queued:
            self._execute("BEGIN IMMEDIATE")
            with self._recording():
                for change in self._queued:
                    self._apply(*change)

    def _full_copy(self) -> list[Change]:
        """Return the changes that recreate the whole state in an empty file."""
        documents = self._execute(
            "SELECT kind, name, body FROM documents WHERE kind!=? ORDER BY number", (HEAD,)
        ).fetchall()
        events = self._execute("SELECT owner, body FROM events ORDER BY number")
        return documents + [(_EVENT_KIND, owner, body) for owner, body in events]

    def _append(self, expected_head: bytes, new_head: Head, entry: list[Change]) -> None:
        """Write an entry to etcd. Blocks.

        The head is written with the last part, which makes an entry of several parts atomic.
        """
        is_full_copy = new_head.first == new_head.last
        # A full copy replaces all earlier entries.
        replaced_entries = KeyRange("log/", _part_key(new_head.last, 0)) if is_full_copy else None
        compressed = _compress(msgspec.msgpack.encode(entry))
        for part, start in enumerate(range(0, len(compressed), PART_BYTES)):
            end = start + PART_BYTES
            key = _part_key(new_head.last, part)
            nonce = os.urandom(NONCE_BYTES)
            value = nonce + self._cipher.encrypt(nonce, compressed[start:end], key.encode())
            is_last_part = end >= len(compressed)
            if is_last_part:
                self._write_as_leader(expected_head, {key: value, HEAD: encode(new_head)}, delete=replaced_entries)
            else:
                self._write_as_leader(expected_head, {key: value})
        if is_full_copy:
            self._logged_bytes = 0
        else:
            self._logged_bytes += len(compressed)

    def _is_full_copy_due(self, entries: int) -> bool:
        """Return whether a log with this many entries must start again; see ENTRIES_KEPT and LOG_BYTES."""
        # Counting the documents takes time, so do it only when the last count says that the log is too long.
        if entries >= self._max_entries():
            (self._document_count,) = self._execute("SELECT count(*) FROM documents").fetchone()
        return entries >= self._max_entries() or self._logged_bytes > LOG_BYTES

    def _max_entries(self) -> int:
        return max(ENTRIES_KEPT, self._document_count // 2)

    def _write_as_leader(self, expected_head: bytes, put: dict[str, bytes], delete: KeyRange | None = None) -> None:
        """Write keys atomically, provided that this replica leads and etcd has `expected_head`. Blocks.

        Raises Unavailable, also if the outcome is unknown. The next leader reads the authoritative state from etcd.
        """
        last_key = list(put)[-1]
        failure = _EXPIRED
        deadline = time.monotonic() + TIMEOUT_S
        while self.leadership is not None and self.is_leader and time.monotonic() < deadline:
            conditions = self.leadership.fence | {HEAD: expected_head}
            try:
                if self._keys.write(conditions, put, delete):
                    return
                # The conditions also fail if an earlier attempt was applied, and only its response was lost.
                if self._keys.get(last_key) == put[last_key]:
                    return
                break  # the lease or the head has changed, so another attempt would fail too
            except Unavailable as error:
                failure = error.message
                time.sleep(_RETRY_S)
        raise Unavailable(failure)

    def _read_entry(self, number: int) -> list[Change]:
        """Read the parts of a log entry from etcd until the compressed stream ends, and return its changes. Blocks."""
        decompressor = lzma.LZMADecompressor()
        parts: list[bytes] = []
        while not decompressor.eof:
            key = _part_key(number, len(parts))
            value = self._keys.get(key)
            if value == ABSENT:
                raise Unavailable(f"the log entry {key} was just replaced by a newer one")
            nonce = value[:NONCE_BYTES]
            ciphertext = value[NONCE_BYTES:]
            try:
                compressed = self._cipher.decrypt(nonce, ciphertext, key.encode())
                parts.append(decompressor.decompress(compressed))
            except (InvalidTag, ValueError) as error:
                raise KubefortError(f"{self._keys.prefix}{key} in etcd was not written by a coordinator") from error
        return msgspec.msgpack.decode(b"".join(parts), type=list[Change])


def _compress(data: bytes) -> bytes:
    """Compress with a dictionary no larger than the data: most entries are small, and setting one up takes time."""
    dictionary = min(max(len(data), 4096), 1 << 20)
    return lzma.compress(data, filters=[{"id": lzma.FILTER_LZMA2, "preset": 1, "dict_size": dictionary}])


def _part_key(entry: int, part: int) -> str:
    return f"log/{entry:016}/{part:04}"


def _decode_head(value: bytes | None) -> Head:
    return decode(value, Head, "the head of the coordinator's log") if value else Head()
