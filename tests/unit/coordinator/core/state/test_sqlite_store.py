"""Test SQLite-specific behaviour. The integration test test_stores.py has the contract of all stores."""

from pathlib import Path

import pytest
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings
from kubefort_coordinator.core.state.store.sqlite import SqliteStore


@pytest.fixture
def store(tmp_path: Path) -> SqliteStore:
    return SqliteStore(tmp_path / "state/kubefort.db")


def test_an_uncommitted_write_is_not_seen_by_others(store: SqliteStore, tmp_path: Path) -> None:
    other = SqliteStore(tmp_path / "state/kubefort.db")
    with store.transaction():
        store.put("host", "a", b"1")
        assert other.get("host", "a") is None
    assert other.get("host", "a") == b"1"


def test_every_commit_is_synced(store: SqliteStore) -> None:
    assert store._database.execute("PRAGMA synchronous").fetchone() == (2,)
    assert store._database.execute("PRAGMA journal_mode").fetchone() == ("wal",)


def test_database_file_is_private(store: SqliteStore, tmp_path: Path) -> None:
    assert (tmp_path / "state/kubefort.db").stat().st_mode & 0o777 == 0o600


def test_unchanged_record_does_not_notify(store: SqliteStore) -> None:
    changes: list[int] = []
    records = Records(store, lambda kind, name: changes.append(1))
    for address, expected in (("192.0.2.1", 1), ("192.0.2.1", 1), ("192.0.2.2", 2)):
        records.put_settings(CoordinatorSettings(address))
        assert len(changes) == expected
