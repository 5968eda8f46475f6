"""The SQLite store: one file in WAL mode, with every commit synced to disk."""

import contextlib
import heapq
import sqlite3
import tempfile
import weakref
from collections.abc import Iterator
from pathlib import Path

from kubefort.errors import KubefortError, Unavailable
from kubefort.system import files

from kubefort_coordinator.core.state.store.migrations import require_supported

EVENT_LOG_BYTES = 2 << 20
OWNER_BYTES = 256 << 10
"""The space for all events, and for those of one owner."""
MIN_EVENT_BYTES = 512
"""A smaller event counts as this much, which also limits the number of events."""
TRIM_INTERVAL = 32
"""The size of the whole log is checked after this many events."""

_SCHEMA = """
CREATE TABLE IF NOT EXISTS documents (
    number INTEGER PRIMARY KEY AUTOINCREMENT,
    kind TEXT NOT NULL,
    name TEXT NOT NULL,
    body BLOB NOT NULL,
    UNIQUE (kind, name)
);
CREATE TABLE IF NOT EXISTS events (
    number INTEGER PRIMARY KEY AUTOINCREMENT,
    body BLOB NOT NULL,
    owner TEXT NOT NULL,
    size INTEGER NOT NULL
);
CREATE INDEX IF NOT EXISTS events_by_owner ON events (owner, number, size);
"""


def copy_database(path: Path) -> bytes:
    """Return a consistent copy of the database, even while another process writes to it."""
    with tempfile.TemporaryDirectory(dir=path.parent, prefix=".backup-") as temporary:
        copy = Path(temporary) / path.name
        source = sqlite3.connect(path, timeout=30.0)
        target = sqlite3.connect(copy)
        try:
            source.backup(target)
        except sqlite3.Error as error:
            raise KubefortError(f"cannot copy {path}: {error}", "check whether the disk is full or damaged") from error
        finally:
            source.close()
            target.close()
        return copy.read_bytes()


class SqliteStore:
    """A `Store` in a SQLite file. Use it from one thread at a time. A write takes milliseconds, and is then durable.

    Opening a store with a newer schema version raises Refused, and leaves the file as it is.
    """

    def __init__(self, path: Path) -> None:
        files.make_directory(path.parent, 0o700)
        try:
            self._database = sqlite3.connect(path, isolation_level=None, timeout=10.0, check_same_thread=False)
            has_tables = self._database.execute("SELECT 1 FROM sqlite_master WHERE name='documents'").fetchone()
            if has_tables:
                require_supported(self)  # before the statements below change the file
            self._database.execute("PRAGMA journal_mode=WAL")
            self._database.execute("PRAGMA synchronous=FULL")
            self._database.execute("PRAGMA temp_store=MEMORY")  # the service can write only to its state directory
            self._database.executescript(_SCHEMA)
        except KubefortError:
            self._database.close()
            raise
        except (sqlite3.Error, UnicodeDecodeError) as error:  # the error text can quote a damaged schema
            hint = "check that no other coordinator is running and that the disk is not full"
            raise KubefortError(f"cannot open {path}: {error}", hint) from error
        path.chmod(0o600)
        files.sync_directory(path.parent)
        self._depth = 0

    def copy_to_memory(self) -> SqliteStore:
        """Return a store with the same content, whose changes reach no file."""
        return _MemoryCopy(self._database)

    @property
    def is_durable(self) -> bool:
        return True

    async def durable(self) -> None:
        pass

    def _execute(self, statement: str, values: tuple[object, ...] = ()) -> sqlite3.Cursor:
        try:
            return self._database.execute(statement, values)
        except (sqlite3.Error, UnicodeDecodeError) as error:
            raise Unavailable(
                f"cannot read or write the coordinator state: {error}",
                "run `df /var/lib/kubefort` and `journalctl -k` to check whether the disk is full or damaged",
            ) from error

    @contextlib.contextmanager
    def transaction(self) -> Iterator[None]:
        """Commit all enclosed writes or none. Transactions nest, and only the outermost one commits or rolls back."""
        if self._depth == 0:
            self._execute("BEGIN IMMEDIATE")
        self._depth += 1
        try:
            yield
        except BaseException:
            self._depth -= 1
            if self._depth == 0 and self._database.in_transaction:
                self._execute("ROLLBACK")
            raise
        self._depth -= 1
        if self._depth == 0:
            try:
                self._execute("COMMIT")
            except Unavailable:
                if self._database.in_transaction:
                    self._database.rollback()
                raise

    def get(self, kind: str, name: str) -> bytes | None:
        row = self._execute("SELECT body FROM documents WHERE kind=? AND name=?", (kind, name)).fetchone()
        return None if row is None else bytes(row[0])

    def put(self, kind: str, name: str, body: bytes) -> None:
        self._execute(
            "INSERT INTO documents (kind, name, body) VALUES (?, ?, ?)"
            " ON CONFLICT (kind, name) DO UPDATE SET body=excluded.body",
            (kind, name, body),
        )

    def delete(self, kind: str, name: str) -> bool:
        return self._execute("DELETE FROM documents WHERE kind=? AND name=?", (kind, name)).rowcount > 0

    def items(self, kind: str) -> list[tuple[str, bytes]]:
        rows = self._execute("SELECT name, body FROM documents WHERE kind=? ORDER BY number", (kind,))
        return [(str(name), bytes(body)) for name, body in rows]

    def add_event(self, body: bytes, owner: str = "") -> int:
        """Append an event and return its number. Delete old events to stay within OWNER_BYTES and EVENT_LOG_BYTES."""
        size = max(len(body), MIN_EVENT_BYTES)
        with self.transaction():
            inserted = self._execute("INSERT INTO events (owner, size, body) VALUES (?, ?, ?)", (owner, size, body))
            number = inserted.lastrowid or 0
            (owner_bytes,) = self._execute("SELECT sum(size) FROM events WHERE owner=?", (owner,)).fetchone()
            while owner_bytes > OWNER_BYTES:
                owner_bytes -= self._drop_oldest_event(owner)
            if number % TRIM_INTERVAL == 0:
                self._trim_events()
        return number

    def _trim_events(self) -> None:
        """Delete events until the log fits EVENT_LOG_BYTES, each time the oldest of the owner that uses most space."""
        (total_bytes,) = self._execute("SELECT sum(size) FROM events").fetchone()
        excess_bytes = (total_bytes or 0) - EVENT_LOG_BYTES
        if excess_bytes <= 0:
            return
        # There may be thousands of owners. Each deletion frees at least MIN_EVENT_BYTES, so only this many matter.
        max_owners = excess_bytes // MIN_EVENT_BYTES + 1
        # The rows are sorted, so they form a heap. Sizes are negated, because heapq keeps the smallest row first.
        query = "SELECT -sum(size), min(number), owner FROM events GROUP BY owner ORDER BY 1, 2 LIMIT ?"
        owners = self._execute(query, (max_owners,)).fetchall()
        while excess_bytes > 0:
            negated_size, oldest_number, owner = owners[0]
            freed_bytes = self._drop_oldest_event(owner)
            heapq.heapreplace(owners, (negated_size + freed_bytes, oldest_number, owner))
            excess_bytes -= freed_bytes

    def _drop_oldest_event(self, owner: str) -> int:
        """Delete the oldest event of an owner and return its size."""
        oldest = "SELECT number, size FROM events WHERE owner=? ORDER BY number LIMIT 1"
        number, size = self._execute(oldest, (owner,)).fetchone()
        self._execute("DELETE FROM events WHERE number=?", (number,))
        return int(size)

    def keep_newest_events(self, count: int) -> None:
        statement = "DELETE FROM events WHERE number NOT IN (SELECT number FROM events ORDER BY number DESC LIMIT ?)"
        self._execute(statement, (count,))

    def events(self, after: int = 0) -> list[tuple[int, bytes]]:
        rows = self._execute("SELECT number, body FROM events WHERE number > ? ORDER BY number", (after,))
        return [(int(number), bytes(body)) for number, body in rows]

    def checkpoint_and_close(self) -> None:
        """Merge the WAL into the database file and close it. Raises Unavailable if another process has it open."""
        with contextlib.closing(self):
            self._execute("PRAGMA journal_mode=DELETE")

    def close(self) -> None:
        self._database.close()


class _MemoryCopy(SqliteStore):
    """A copy of a database in memory. It need not be closed."""

    def __init__(self, source: sqlite3.Connection) -> None:
        self._database = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        self._depth = 0
        weakref.finalize(self, self._database.close)
        source.backup(self._database)
