"""The store has a schema version: older stores are migrated, and newer ones are refused untouched."""

import contextlib
from pathlib import Path

import pytest
from kubefort.errors import Refused
from kubefort.system.paths import DATABASE
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.store import Store
from kubefort_coordinator.core.state.store.migrations import MIGRATIONS, VERSION_KEY, Migration, migrate
from kubefort_coordinator.core.state.store.sqlite import SqliteStore
from kubefort_coordinator.features.backups import backup
from kubefort_coordinator.features.registry import with_features


def newer_store(directory: Path) -> Path:
    store = SqliteStore(directory / DATABASE.name)
    store.put(*VERSION_KEY, b"999")
    store.checkpoint_and_close()
    return directory / DATABASE.name


def append(letter: bytes) -> Migration:
    return lambda store: store.put("test", "log", (store.get("test", "log") or b"") + letter)


def test_coordinator_records_the_schema_version(tmp_path: Path) -> None:
    with contextlib.closing(with_features(Coordinator(tmp_path))) as coordinator:
        assert coordinator.records.store.get(*VERSION_KEY) == str(len(MIGRATIONS) + 1).encode()


def test_coordinator_refuses_a_newer_store_without_changing_it(tmp_path: Path) -> None:
    path = newer_store(tmp_path)
    before = path.read_bytes()
    with pytest.raises(Refused, match="999"):
        with_features(Coordinator(tmp_path))
    assert {each: each.read_bytes() for each in tmp_path.iterdir()} == {path: before}


def test_backup_with_a_newer_store_is_refused_before_any_file_is_restored(tmp_path: Path) -> None:
    archive = {DATABASE.name: newer_store(tmp_path).read_bytes(), "pki/ca.key": b"key"}
    with pytest.raises(Refused, match="999"):
        backup.restore(archive, tmp_path / "restored", "192.0.2.2")
    assert list((tmp_path / "restored").iterdir()) == []


def test_each_migration_runs_once_in_order_and_a_failure_changes_nothing(tmp_path: Path) -> None:
    def fail(store: Store) -> None:
        raise ZeroDivisionError

    with contextlib.closing(SqliteStore(tmp_path / "store")) as store:
        migrate(store, [append(b"a")])
        with pytest.raises(ZeroDivisionError):
            migrate(store, [append(b"a"), append(b"b"), fail])
        assert (store.get(*VERSION_KEY), store.get("test", "log")) == (b"2", b"a")
        for _ in range(2):
            migrate(store, [append(b"a"), append(b"b"), append(b"c")])
        assert (store.get(*VERSION_KEY), store.get("test", "log")) == (b"4", b"abc")
