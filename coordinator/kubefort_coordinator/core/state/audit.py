"""The audit log: who changed what or received which credential. Each entry is also written to the journal as JSON.

Entries are documents in the store, grouped into buckets with a quota each, so a caller can displace only its own:

    changes/USER   the changes of an operator, a local account or the scheduler, one entry each
    calls/USER     the credentials of a host, and the refused calls of a host or an operator
    anonymous      the refused calls of those without a valid certificate

In the last two, repeats of a call share one entry, so the log grows with the number of hosts and not with time.
"""

import asyncio
import contextlib
import heapq
import itertools
import os
import pwd
import syslog
import time
from collections.abc import Iterator
from pathlib import Path

from kubefort.errors import InvalidInput, KubefortError
from kubefort.model.access import AuditEntry
from kubefort.model.document import decode, encode
from kubefort.system import file_status, files, log
from msgspec.structs import replace

from kubefort_coordinator.core.state.store import Store

LOG = log.get("audit")

KEPT = {"changes": 2000, "calls": 200, "anonymous": 200}
"""The number of entries in a bucket."""
REMOVED_KEPT = 1000
"""The number of removed hosts, and of revoked operators, whose buckets are kept."""
BATCH_S = 5.0
"""Seconds for which refused and repeated calls are counted in memory, so that a flood costs one write."""
BATCH_ENTRIES = 20
"""Different anonymous calls in one batch. Further ones are counted together."""
SPOOL = "audit-spool"
ANONYMOUS = "anonymous"
_BUCKETS = "audit"
"""The kind under which the store lists the buckets. The entries of each have the kind audit/BUCKET."""
_OVERFLOW_KEY = ""
"""The key of the entry that counts the anonymous calls beyond BATCH_ENTRIES."""
_PRUNE_INTERVAL = 10
"""Prune once for this many new buckets, because pruning reads the names of all buckets."""


class AuditLog:
    """Writes and reads the audit log. It uses the store directly, because an entry must not wake waiting phases."""

    def __init__(self, store: Store, directory: Path) -> None:
        self._store = store
        self._spool = directory / SPOOL
        self._batch: dict[str, dict[str, AuditEntry]] = {}  # bucket → key → the entry that has yet to be stored
        self._new_buckets = itertools.count()
        self._timer: asyncio.TimerHandle | None = None

    def record(self, entry: AuditEntry) -> AuditEntry:
        """Store a change, and return it with its ID. An entry with the same ID is replaced."""
        entry = replace(entry, id=entry.id or _new_id())
        self._put(f"changes/{entry.user}", entry.id, entry)
        _to_journal(entry)
        return entry

    def record_credential(self, entry: AuditEntry, subject: str) -> None:
        """Store that a caller received the credential `subject`. Repeats within a batch are only counted.

        Each address has its own entry, so that the owner of a stolen key does not overwrite the thief's.
        """
        bucket = f"calls/{entry.user}"
        key = f"{entry.action} {entry.outcome} {subject} {entry.address}"
        stored = self._get(bucket, key)
        is_recent_repeat = stored is not None and 0 <= entry.time - stored.time < BATCH_S
        if is_recent_repeat:
            self._add_to_batch(bucket, key, entry)
        else:
            self._put(bucket, key, _merged(stored, entry))
            _to_journal(entry)

    def record_refusal(self, entry: AuditEntry, *, anonymous: bool = False) -> None:
        """Count a call that changed nothing, and store it within BATCH_S seconds. Requires a running event loop."""
        if not anonymous:
            key = f"{entry.action} {entry.outcome} {entry.details.get('required', '')}"
            self._add_to_batch(f"calls/{entry.user}", key, entry)
            return
        key = f"{entry.action} {entry.outcome} {entry.user} {entry.address}"
        batch = self._batch.get(ANONYMOUS, {})
        if key in batch or len(batch) < BATCH_ENTRIES:
            self._add_to_batch(ANONYMOUS, key, entry)
        else:
            self._add_to_batch(ANONYMOUS, _OVERFLOW_KEY, AuditEntry(entry.time, "anonymous", "OtherCalls", "refused"))

    def flush(self) -> None:
        """Store the counted calls and the entries of local commands. If the store fails, the journal has the calls."""
        batch = self._batch
        self._batch = {}
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for entries in batch.values():
            for entry in entries.values():
                _to_journal(entry)
        try:
            if batch:
                self._store_batch(batch)
            self._collect_spool()
        except (KubefortError, OSError) as error:
            LOG.error("failed to store audit entries", error=str(error))

    def _store_batch(self, batch: dict[str, dict[str, AuditEntry]]) -> None:
        with self._store.transaction():
            for bucket, entries in batch.items():
                for key, entry in entries.items():
                    self._put(bucket, key, _merged(self._get(bucket, key), entry))

    async def read(self, user: str, since: float, before: tuple[float, str], limit: int) -> list[AuditEntry]:
        """Return the newest `limit` entries from the time `since` whose (time, id) is below `before`, newest first.

        `user` is "" for all, a whole user such as "host/w1", or either of its two parts.
        """
        self.flush()
        matching: list[AuditEntry] = []
        for bucket, _ in self._store.items(_BUCKETS):
            # The anonymous bucket has entries of many users. Each other bucket is named after its only user.
            bucket_user = bucket.partition("/")[2]
            if bucket != ANONYMOUS and not _matches_user(user, bucket_user):
                continue
            for _, body in self._store.items(f"{_BUCKETS}/{bucket}"):
                entry = decode(body, AuditEntry, "an audit entry")
                is_in_range = since <= entry.time and _position(entry) < before
                if is_in_range and _matches_user(user, entry.user):
                    matching.append(entry)
            if len(matching) > 2 * limit:  # do not hold the whole log in memory
                matching = heapq.nlargest(limit, matching, key=_position)
            await asyncio.sleep(0)  # let other work run between buckets
        return heapq.nlargest(limit, matching, key=_position)

    def _collect_spool(self) -> None:
        """Store the newest entry that each `local_command` has written to the spool directory.

        The files are deleted only if the store is durable. Otherwise a later call deletes them.
        """
        paths = sorted(self._spool.glob("*.json"))  # the result of a command sorts after its start
        newest_by_id: dict[str, AuditEntry] = {}
        for path in paths:
            with contextlib.suppress(InvalidInput):
                entry = decode(path.read_bytes(), AuditEntry, path.name)
                newest_by_id[entry.id] = entry
        for entry in newest_by_id.values():
            if self._get(f"changes/{entry.user}", entry.id) != entry:
                self.record(entry)
        if self._store.is_durable:
            for path in paths:
                files.remove(path)

    def _add_to_batch(self, bucket: str, key: str, entry: AuditEntry) -> None:
        entries = self._batch.setdefault(bucket, {})
        entries[key] = _merged(entries.get(key), entry)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(BATCH_S, self.flush)

    def _get(self, bucket: str, key: str) -> AuditEntry | None:
        body = self._store.get(f"{_BUCKETS}/{bucket}", key)
        return None if body is None else decode(body, AuditEntry, "an audit entry")

    def _put(self, bucket: str, key: str, entry: AuditEntry) -> None:
        """Store an entry. Create its bucket if needed, and delete the oldest entries beyond the bucket's quota."""
        store = self._store
        kind = f"{_BUCKETS}/{bucket}"
        quota = KEPT[bucket.partition("/")[0]]
        with store.transaction():
            if store.get(_BUCKETS, bucket) is None:
                # Only a new bucket makes their number grow, so prune once for every _PRUNE_INTERVAL new ones.
                if next(self._new_buckets) % _PRUNE_INTERVAL == 0:
                    self._prune_removed("calls", "host")
                    self._prune_removed("calls", "operator")
                    self._prune_removed("changes", "operator")
                store.put(_BUCKETS, bucket, b"{}")
            store.put(kind, key, encode(entry))
            for old_key, _ in store.items(kind)[:-quota]:
                store.delete(kind, old_key)

    def _prune_removed(self, quota_name: str, record_kind: str) -> None:
        """Delete the buckets QUOTA_NAME/RECORD_KIND/NAME of users without a record, except the newest REMOVED_KEPT."""
        store = self._store
        prefix = f"{quota_name}/{record_kind}/"
        buckets = [name for name, _ in store.items(_BUCKETS) if name.startswith(prefix)]
        if len(buckets) <= REMOVED_KEPT:
            return
        orphaned = [bucket for bucket in buckets if store.get(record_kind, bucket.removeprefix(prefix)) is None]
        for bucket in orphaned[:-REMOVED_KEPT]:
            for key, _ in store.items(f"{_BUCKETS}/{bucket}"):
                store.delete(f"{_BUCKETS}/{bucket}", key)
            store.delete(_BUCKETS, bucket)


@contextlib.contextmanager
def local_command(directory: Path, action: str, **details: str) -> Iterator[None]:
    """Audit a command that runs next to the coordinator whose state is in `directory`.

    Only the serving coordinator may write to the etcd store, so the entry waits in a file until `flush` collects it.
    """
    entry = AuditEntry(time.time(), f"local/{_local_account()}", action, "unknown", details=details, id=_new_id())

    def write(entry: AuditEntry) -> None:
        number = 0 if entry.outcome == "unknown" else 1  # the file of the result sorts after that of the start
        if file_status.is_dir(directory):
            files.make_directory(directory / SPOOL, 0o700)
            files.write(directory / SPOOL / f"{entry.id}-{number}.json", encode(entry), 0o600)
        syslog.syslog(syslog.LOG_AUTHPRIV | syslog.LOG_NOTICE, _as_json(entry))

    write(entry)
    _trim_spool(directory / SPOOL)
    try:
        yield
    except Exception:
        write(replace(entry, outcome="failed"))
        raise
    write(replace(entry, outcome="succeeded"))


def _trim_spool(spool: Path) -> None:
    """Delete the oldest entries beyond the quota for changes. On a follower, nothing collects them for years."""
    with contextlib.suppress(OSError):  # the coordinator is collecting them
        starts = sorted(spool.glob("*-0.json"), key=lambda path: path.stat().st_mtime_ns)
        for start in starts[: -KEPT["changes"]]:
            entry_id = start.name.removesuffix("-0.json")
            files.remove(spool / f"{entry_id}-1.json")
            files.remove(start)


def _local_account() -> str:
    try:
        return os.environ.get("SUDO_USER") or pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return str(os.getuid())


def _merged(earlier: AuditEntry | None, later: AuditEntry) -> AuditEntry:
    """Return one entry for repeats of a call: the newest details, the total count, and the first ID and time."""
    if earlier is None:
        return replace(later, id=later.id or _new_id())
    newest = earlier if earlier.time > later.time else later
    first_time = earlier.first_time or earlier.time
    return replace(newest, id=earlier.id, count=earlier.count + later.count, first_time=first_time)


def _matches_user(wanted: str, user: str) -> bool:
    if not wanted:
        return True
    return wanted == user or wanted in user.split("/", 1)


def _position(entry: AuditEntry) -> tuple[float, str]:
    return entry.time, entry.id


def _new_id() -> str:
    return os.urandom(6).hex()


def _as_json(entry: AuditEntry) -> str:
    return encode({"audit": entry}).decode()


def _to_journal(entry: AuditEntry) -> None:
    log.verbatim(_as_json(entry))
