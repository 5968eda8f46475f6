"""The audit log: who changed what or received which credential. Each entry is also written to the journal as JSON.

Entries are documents in the store, grouped into buckets with a quota each, so a caller can displace only its own:

    changes/USER   the changes of an operator, a local account or the scheduler, one entry each
    calls/USER     the credentials of a host, and the refused calls of a host or an operator
    anonymous      the refused calls of those without a valid certificate

In the last two, repeats of a call share one entry, so the log grows with the number of hosts and not with time.
"""

from __future__ import annotations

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
from kubefort.system import files, log
from msgspec.structs import replace

from kubefort_coordinator.core.state.store import Store

LOG = log.get("audit")

KEPT = {"changes": 2000, "calls": 200, "anonymous": 200}
"""The number of entries in a bucket."""
REMOVED_HOSTS_KEPT = 1000
BATCH_S = 5.0
"""Seconds for which refused and repeated calls are counted in memory, so that a flood costs one write."""
BATCH_ENTRIES = 20
"""Different anonymous calls in one batch. Further ones are counted together."""
SPOOL = "audit-spool"
ANONYMOUS = "anonymous"
_BUCKETS = "audit"


class AuditLog:
    """Writes and reads the audit log. It uses the store directly, because an entry must not wake waiting phases."""

    def __init__(self, store: Store, directory: Path) -> None:
        self._store = store
        self._spool = directory / SPOOL
        self._batch: dict[str, dict[str, AuditEntry]] = {}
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
        if stored is not None and 0 <= entry.time - stored.time < BATCH_S:
            self._add_to_batch(bucket, key, entry)
        else:
            self._put(bucket, key, _merged(stored, entry))
            _to_journal(entry)

    def record_refusal(self, entry: AuditEntry, *, anonymous: bool = False) -> None:
        """Count a call that changed nothing, and store it within BATCH_S seconds. Requires a running event loop."""
        key = f"{entry.action} {entry.outcome}"
        if not anonymous:
            self._add_to_batch(f"calls/{entry.user}", f"{key} {entry.details.get('required', '')}", entry)
            return
        key = f"{key} {entry.user} {entry.address}"
        batch = self._batch.get(ANONYMOUS, {})
        if key not in batch and len(batch) >= BATCH_ENTRIES:
            key = ""
            entry = AuditEntry(entry.time, "anonymous", "OtherCalls", "refused")
        self._add_to_batch(ANONYMOUS, key, entry)

    def flush(self) -> None:
        """Store the counted calls and the entries of local commands. If the store fails, the journal has the calls."""
        batch = self._batch
        self._batch = {}
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        counted = [(bucket, key, entry) for bucket, entries in batch.items() for key, entry in entries.items()]
        for _, _, entry in counted:
            _to_journal(entry)
        try:
            with self._store.transaction() if counted else contextlib.nullcontext():
                for bucket, key, entry in counted:
                    self._put(bucket, key, _merged(self._get(bucket, key), entry))
            self._collect_spool()
        except (KubefortError, OSError) as error:
            LOG.error("failed to store audit entries", error=str(error))

    async def read(self, user: str, since: float, before: tuple[float, str], limit: int) -> list[AuditEntry]:
        """Return the newest `limit` entries from the time `since` whose (time, id) is below `before`, newest first.

        `user` is "" for all, a whole user such as "host/w1", or either of its two parts.
        """
        self.flush()
        found: list[AuditEntry] = []
        for bucket, _ in self._store.items(_BUCKETS):
            if bucket != ANONYMOUS and not _matches(user, bucket.partition("/")[2]):
                continue
            for _, body in self._store.items(f"{_BUCKETS}/{bucket}"):
                entry = decode(body, AuditEntry, "an audit entry")
                if since <= entry.time and _position(entry) < before and _matches(user, entry.user):
                    found.append(entry)
            if len(found) > 2 * limit:
                found = heapq.nlargest(limit, found, key=_position)
            await asyncio.sleep(0)
        return heapq.nlargest(limit, found, key=_position)

    def _collect_spool(self) -> None:
        """Store the newest entry of each local command. Its files stay until a call finds the entry durable."""
        paths = sorted(self._spool.glob("*.json"))
        newest = dict[str, AuditEntry]()
        for path in paths:
            with contextlib.suppress(InvalidInput):
                entry = decode(path.read_bytes(), AuditEntry, path.name)
                newest[entry.id] = entry
        for entry in newest.values():
            if self._get(f"changes/{entry.user}", entry.id) != entry:
                self.record(entry)
        for path in paths if self._store.is_durable else ():
            files.remove(path)

    def _add_to_batch(self, bucket: str, key: str, entry: AuditEntry) -> None:
        entries = self._batch.setdefault(bucket, {})
        entries[key] = _merged(entries.get(key), entry)
        self._timer = self._timer or asyncio.get_running_loop().call_later(BATCH_S, self.flush)

    def _get(self, bucket: str, key: str) -> AuditEntry | None:
        body = self._store.get(f"{_BUCKETS}/{bucket}", key)
        return None if body is None else decode(body, AuditEntry, "an audit entry")

    def _put(self, bucket: str, key: str, entry: AuditEntry) -> None:
        store = self._store
        kind = f"{_BUCKETS}/{bucket}"
        with store.transaction():
            if store.get(_BUCKETS, bucket) is None:
                if next(self._new_buckets) % 10 == 0:  # pruning reads the names of all buckets
                    self._prune_removed_hosts()
                store.put(_BUCKETS, bucket, b"{}")
            store.put(kind, key, encode(entry))
            for name, _ in store.items(kind)[: -KEPT[bucket.partition("/")[0]]]:
                store.delete(kind, name)

    def _prune_removed_hosts(self) -> None:
        store = self._store
        prefix = "calls/host/"
        buckets = [name for name, _ in store.items(_BUCKETS) if name.startswith(prefix)]
        if len(buckets) > REMOVED_HOSTS_KEPT:
            removed = [each for each in buckets if store.get("host", each.removeprefix(prefix)) is None]
            for bucket in removed[:-REMOVED_HOSTS_KEPT]:
                for name, _ in store.items(f"{_BUCKETS}/{bucket}"):
                    store.delete(f"{_BUCKETS}/{bucket}", name)
                store.delete(_BUCKETS, bucket)


@contextlib.contextmanager
def local_command(directory: Path, action: str, **details: str) -> Iterator[None]:
    """Audit a command that runs next to the coordinator whose state is in `directory`.

    Only the serving coordinator may write to the etcd store, so the entry waits in a file until `flush` collects it.
    """
    entry = AuditEntry(time.time(), f"local/{_account()}", action, "unknown", details=details, id=_new_id())

    def write(number: int, entry: AuditEntry) -> None:
        if directory.is_dir():
            files.make_directory(directory / SPOOL, 0o700)
            files.write(directory / SPOOL / f"{entry.id}-{number}.json", encode(entry), 0o600)
        syslog.syslog(syslog.LOG_AUTHPRIV | syslog.LOG_NOTICE, _as_json(entry))

    write(0, entry)
    try:
        yield
    except Exception:
        write(1, replace(entry, outcome="failed"))
        raise
    write(1, replace(entry, outcome="succeeded"))


def _account() -> str:
    try:
        return os.environ.get("SUDO_USER") or pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        return str(os.getuid())


def _merged(earlier: AuditEntry | None, later: AuditEntry) -> AuditEntry:
    if earlier is None:
        return replace(later, id=later.id or _new_id())
    newest = max(later, earlier, key=lambda each: each.time)
    return replace(
        newest, id=earlier.id, count=earlier.count + later.count, first_time=earlier.first_time or earlier.time
    )


def _matches(wanted: str, user: str) -> bool:
    return wanted in ("", user, *user.split("/", 1))


def _position(entry: AuditEntry) -> tuple[float, str]:
    return entry.time, entry.id


def _new_id() -> str:
    return os.urandom(6).hex()


def _as_json(entry: AuditEntry) -> str:
    return encode({"audit": entry}).decode()


def _to_journal(entry: AuditEntry) -> None:
    log.verbatim(_as_json(entry))
