"""Open a store that another version of Kubefort may have written. State that cannot be read is refused untouched."""

from collections.abc import Callable
from pathlib import Path

from kubefort import __version__
from kubefort.errors import InvalidInput, Refused
from kubefort.system import files

from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.host_part import HOST_PARTS
from kubefort_coordinator.core.state.records.table import TABLES
from kubefort_coordinator.core.state.store import migrations
from kubefort_coordinator.core.state.store.sqlite import SqliteStore, copy_database


def adopt(records: Records, before_commit: Callable[[], None] = lambda: None) -> None:
    """Convert state from another version, and check the result, in one transaction. Raises Refused."""
    store = records.store
    writer = migrations.writer(store)
    if writer == __version__ and not migrations.is_outdated(store):
        return
    try:
        with store.transaction():
            migrations.migrate(store)
            _read_all(records)
            before_commit()
    except InvalidInput as error:
        raise _refusal(error, writer) from error


def adopt_database(records: Records, database: Path, backup: Path) -> None:
    """Like `adopt`, for the SQLite file `database`. If its format changes, keep the old one as `backup`."""
    is_outdated = migrations.is_outdated(records.store)

    def keep_old_format() -> None:
        if is_outdated:
            files.write(backup, copy_database(database), 0o600)  # another connection sees none of the transaction

    adopt(records, keep_old_format)


def read_only(store: SqliteStore) -> Records:
    """Return the records of a store that the caller must not convert, such as a follower's. Raises Refused."""
    if not migrations.is_outdated(store):
        return Records(store)
    records = Records(store.copy_to_memory())
    adopt(records)
    return records


def require_readable(records: Records) -> None:
    """Raise Refused unless all records can be read, apart from those of operations that have succeeded."""
    try:
        _read_all(records)
    except InvalidInput as error:
        raise _refusal(error, migrations.writer(records.store)) from error


def _read_all(records: Records) -> None:
    records.read_all()
    for table in TABLES:
        table.all(records)
    for host in records.hosts():
        for part in HOST_PARTS:
            part.of(host)


def _refusal(error: InvalidInput, writer: str) -> Refused:
    restore = "restore another backup with `kfctl restore BACKUP`"
    if writer == __version__:
        hint = f"nothing was changed; this version wrote the state, so it is probably damaged: {restore}"
    else:
        hint = f"nothing was changed; install Kubefort {writer}, which wrote this state, or {restore}"
    return Refused(f"Kubefort {__version__} cannot read the coordinator state: {error.message}", hint)
