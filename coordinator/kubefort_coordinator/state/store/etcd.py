"""The store in etcd: a log of transactions there, which the leader writes and everybody plays into a file of his own.

    head             which entries count: the first holds everything, each further one a transaction
    log/ENTRY/PART   packed and encrypted; in parts, for etcd takes no more than 1.5 MiB at once

A key for each document would not do: a change of the cluster rewrites every host's spec, and a transaction of etcd's
has 128 keys at most. Reads come from the file, which is also what is left when etcd is lost.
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

HEAD = "head"
PART = 512 << 10
ENTRIES_KEPT = 300
NONCE = 12
TIMEOUT_S = 10.0

Change = tuple[str, str, bytes | None]
"""Kind, name, and the document, or None where it goes. Without a kind it is an event."""


class Head(Document, frozen=True):
    """Entries `first` to `last` count. With an `heir` the log has ended: that coordinator has taken the record.

    mark   tells a head of ours, whose answer was lost, from the next leader's with the same numbers
    """

    first: int = 0
    last: int = 0
    mark: str = ""
    successor: str = ""


class EtcdStore(SqliteStore):
    """See `Store`. Writes raise Unavailable without `leadership`, and end it where etcd does not take them.

    key           32 bytes that all coordinators have
    with_commit   may add to each transaction before it ends
    """

    def __init__(
        self, path: Path, keys: Keyspace, key: bytes, with_commit: Callable[[Store], None] = lambda _: None
    ) -> None:
        super().__init__(path)
        self.leadership: Leadership | None = None
        self._keys, self._cipher, self._with_commit = keys, AESGCM(key), with_commit
        self._changes: list[Change] | None = None

    @property
    def applied_index(self) -> Head:
        """How far the file is."""
        return _head(self.get(HEAD, self._keys.prefix))

    def catch_up(self) -> Head:
        """Play what etcd has beyond that. Raises Unavailable; KubefortError where etcd has lost what it once had.

        Raises Refused, and leaves the file as it is, if a newer coordinator has migrated the store.
        """
        head, played = _head(self._keys.get(HEAD)), self.applied_index
        if head == played or head.successor:
            return head
        if head.last < played.last:
            raise KubefortError(
                "etcd has an older record of the coordinator than this host: its data were put back",
                "on one control-plane host: `kfctl coordinator store sqlite --force`",
            )
        with self._local():
            if played.last < head.first:
                self._execute("DELETE FROM documents")
                self._execute("DELETE FROM events")
            for number in range(max(head.first, played.last + 1), head.last + 1):
                for change in self._read(number):
                    self._play(*change)
            require_supported(self)
            super().put(HEAD, self._keys.prefix, encode(head))
        return head

    def hand_over(self, heir: str) -> None:
        """End the log; what it held is in this file."""
        self._write(HEAD, encode(Head(successor=heir)), ("log/", "log0"))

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

    def add_event(self, body: bytes) -> int:
        with self._changing(("", "", body)):
            return super().add_event(body)

    @contextlib.contextmanager
    def _changing(self, change: Change) -> Iterator[None]:
        with self.transaction():
            yield
            assert self._changes is not None
            self._changes.append(change)

    @contextlib.contextmanager
    def _local(self) -> Iterator[list[Change]]:
        """A transaction of the file alone."""
        self._changes = []
        try:
            with super().transaction():
                yield self._changes
        finally:
            self._changes = None

    def _play(self, kind: str, name: str, body: bytes | None) -> None:
        if body is None:
            self.delete(kind, name)
        elif kind:
            self.put(kind, name, body)
        else:
            self.add_event(body)

    def _append(self, changes: list[Change]) -> Head:
        """An entry counts from when the head names it, so that one of many parts is there whole or not at all."""
        played = self.applied_index
        head, drop = Head(played.first, played.last + 1, os.urandom(8).hex()), None
        if not played.last or head.last - head.first >= ENTRIES_KEPT:
            documents = self._execute("SELECT kind, name, body FROM documents WHERE kind!=? ORDER BY number", (HEAD,))
            changes = [*documents, *(("", "", body) for _, body in self.events())]
            head, drop = Head(head.last, head.last, head.mark), ("log/", _name(head.last, 0))
        packed = lzma.compress(msgspec.msgpack.encode(changes), preset=1)
        for part, start in enumerate(range(0, len(packed), PART)):
            name, nonce = _name(head.last, part), os.urandom(NONCE)
            self._write(name, nonce + self._cipher.encrypt(nonce, packed[start : start + PART], name.encode()))
        self._write(HEAD, encode(head), drop)
        return head

    def _write(self, name: str, value: bytes, drop: tuple[str, str] | None = None) -> None:
        """While we lead, and the head is where our file is. Who cannot find out whether it was written leads no more:
        the next leader reads what counts."""
        leadership, why = self.leadership, "its lease has ended"
        expected = {HEAD: self.get(HEAD, self._keys.prefix) or b""}
        end = time.monotonic() + TIMEOUT_S
        while leadership is not None and leadership.is_held and time.monotonic() < end:
            try:
                if self._keys.write(leadership.fence | expected, {name: value}, drop) or self._keys.get(name) == value:
                    return
                break
            except Unavailable as error:
                why = error.message
                time.sleep(0.2)
        if leadership is not None:
            leadership.resign()
        raise Unavailable(f"this coordinator leads no more: {why}", "try again: another one follows within seconds")

    def _read(self, number: int) -> list[Change]:
        unpacker, parts = lzma.LZMADecompressor(), list[bytes]()
        while not unpacker.eof:
            name = _name(number, len(parts))
            value = self._keys.get(name)
            if not value:
                raise Unavailable(f"{name} has just made room for a newer entry")
            try:
                parts.append(unpacker.decompress(self._cipher.decrypt(value[:NONCE], value[NONCE:], name.encode())))
            except (InvalidTag, ValueError) as error:
                raise KubefortError(f"{self._keys.prefix}{name} in etcd was not written by a coordinator") from error
        return msgspec.msgpack.decode(b"".join(parts), type=list[Change])


def _name(entry: int, part: int) -> str:
    return f"log/{entry:016}/{part:04}"


def _head(value: bytes | None) -> Head:
    return decode(value, Head, "the head of the coordinator's log") if value else Head()
