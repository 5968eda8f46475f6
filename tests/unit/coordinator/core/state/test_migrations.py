"""State of another version is converted whole, or refused untouched. Unreadable history stops nothing."""

import contextlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from kubefort import __version__
from kubefort.errors import Refused
from kubefort.migrations import chain
from kubefort.migrations.documents import Documents, edit
from kubefort.model.operations.operation import OperationState, OperationStatus, PhaseState
from kubefort.model.settings.cluster import Cluster
from kubefort.system.paths import BEFORE_MIGRATION, DATABASE
from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import journal, queue
from kubefort_coordinator.core.state.records import opening
from kubefort_coordinator.core.state.records.documents import ClusterRecord, OperationRecord, OperatorRecord
from kubefort_coordinator.core.state.store.migrations import VERSION_KEY, WRITER_KEY
from kubefort_coordinator.core.state.store.sqlite import SqliteStore
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE, AddonRecord
from kubefort_coordinator.lifecycle.backups import backup, backup_file
from kubefort_coordinator.lifecycle.self_upgrade import leftovers
from kubefort_coordinator.main import run, setup
from kubefort_coordinator.registry import with_features

from tests.support.coordinator import newer_build


def operation(id: str, status: OperationStatus) -> OperationRecord:
    return OperationRecord(OperationState(id, "upgrade", "Upgrade", status, (PhaseState("a", "A"),)), {})


@pytest.fixture
def state(tmp_path: Path) -> Path:
    directory = tmp_path / "state"
    setup(directory, "192.0.2.1", None, None)
    with contextlib.closing(Coordinator(directory)) as coordinator:
        records = coordinator.records
        records.put_cluster(ClusterRecord(Cluster("v1.36.2"), "cp1"))
        records.put_operator(OperatorRecord("viewer", ("key",)))
        records.put_operation(operation("upgrade-1", "failed"))
        records.put_operation(operation("upgrade-2", "succeeded"))
        ADDON_TABLE.put(records, AddonRecord("web"))
    return directory


def change(directory: Path, function: Callable[[SqliteStore], object]) -> None:
    with contextlib.closing(SqliteStore(directory / DATABASE.name)) as store:
        function(store)


def add_unknown_field(store: Documents, kind: str, name: str) -> None:
    for _, data in edit(store, kind, name):
        data["fromAnotherBuild"] = True


def label_as_last_release(store: SqliteStore) -> None:
    store.put(*VERSION_KEY, b"1")
    store.delete(*WRITER_KEY)


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_the_state_names_its_format_and_its_writer(state: Path) -> None:
    with contextlib.closing(SqliteStore(state / DATABASE.name)) as store:
        labels = [json.loads(store.get(*key) or b"") for key in (VERSION_KEY, WRITER_KEY)]
    assert labels == [chain.FORMAT, __version__]
    assert not (state / BEFORE_MIGRATION.name).exists()


def test_a_newer_state_is_refused_untouched_with_the_version_that_wrote_it(state: Path, tmp_path: Path) -> None:
    with newer_build.running():
        Coordinator(state).close()
    before = contents(state)
    with pytest.raises(Refused, match=f"install Kubefort {newer_build.VERSION}"):
        Coordinator(state)
    assert contents(state) == before

    with pytest.raises(Refused, match=f"install Kubefort {newer_build.VERSION}"):
        backup.restore({DATABASE.name: before[state / DATABASE.name], "pki/ca.key": b"key"}, tmp_path / "new", "::1")
    assert contents(tmp_path / "new") == {}


UNREADABLE = [("cluster", ""), ("operator", ""), ("settings", ""), ("feature", "addon/"), ("operation", "upgrade-1")]


@pytest.mark.parametrize(("kind", "name"), UNREADABLE)
def test_an_older_state_with_an_unreadable_record_is_refused_untouched(state: Path, kind: str, name: str) -> None:
    change(state, label_as_last_release)
    change(state, lambda store: add_unknown_field(store, kind, name))
    before = contents(state)
    with pytest.raises(Refused, match=r"(?s)fromAnotherBuild.*install Kubefort 0\.1\.0"):
        Coordinator(state)
    assert contents(state) == before


@pytest.mark.parametrize(("kind", "name"), UNREADABLE)
async def test_an_unreadable_record_stops_a_start_and_a_restore(state: Path, kind: str, name: str) -> None:
    saved = backup_file.contents(state)
    change(state, lambda store: add_unknown_field(store, kind, name))
    saved[DATABASE.name] = (state / DATABASE.name).read_bytes()
    with pytest.raises(Refused, match="fromAnotherBuild"):
        await run(state, "127.0.0.1", 0, 0)
    with pytest.raises(Refused, match="fromAnotherBuild"):
        backup.restore(saved, state.with_name("new"), "192.0.2.2")
    assert contents(state.with_name("new")) == {}


def test_a_migration_that_fails_changes_nothing(state: Path) -> None:
    def fail_halfway(store: Documents) -> None:
        store.delete("operator", "viewer")
        raise KeyError("missing")

    before = contents(state)
    with newer_build.running(fail_halfway), pytest.raises(Refused, match=f"install Kubefort {__version__}"):
        Coordinator(state)
    assert contents(state) == before


def test_a_migration_runs_once_and_leaves_a_copy_of_the_old_state(state: Path) -> None:
    calls: list[Documents] = []
    with newer_build.running(calls.append):
        for _ in range(2):
            Coordinator(state).close()
    with contextlib.closing(SqliteStore(state / BEFORE_MIGRATION.name)) as old:
        assert (len(calls), old.get(*VERSION_KEY)) == (1, str(chain.FORMAT).encode())


def test_a_follower_reads_an_older_state_without_converting_it(state: Path) -> None:
    def promote(store: Documents) -> None:
        for _, operator in edit(store, "operator"):
            operator["role"] = "admin"

    with newer_build.running(promote), contextlib.closing(SqliteStore(state / DATABASE.name)) as store:
        before = store.items("operator"), store.items("meta")
        assert [operator.role for operator in opening.read_only(store).operators()] == ["admin"]
        assert (store.items("operator"), store.items("meta")) == before


DAMAGE: dict[str, Callable[[SqliteStore], Any]] = {
    "unknown field": lambda store: add_unknown_field(store, "operation", "upgrade-2"),
    "phase that is no JSON": lambda store: store.put("phase", "upgrade-2/0", b"{"),
    "phase out of range": lambda store: store.put("phase", "upgrade-2/7", b'{"name": "a", "title": "A"}'),
}


@pytest.mark.parametrize("damage", DAMAGE.values(), ids=DAMAGE)
@pytest.mark.parametrize("is_restored", [False, True])
def test_unreadable_history_is_kept_reported_and_skipped(state: Path, damage: Any, is_restored: bool) -> None:
    change(state, label_as_last_release)
    change(state, damage)
    with contextlib.closing(SqliteStore(state / DATABASE.name)) as store:
        stored = store.get("operation", "upgrade-2"), store.items("phase")
    if is_restored:
        backup.restore(backup_file.contents(state), state.with_name("new"), "192.0.2.2")
        state = state.with_name("new")

    with contextlib.closing(with_features(Coordinator(state))) as coordinator:
        records = coordinator.records
        opening.require_readable(records)
        feature.notice(coordinator, hooks.ServerStarts())
        coordinator.events.flush()
        assert [record.state.id for record in records.operations()] == ["upgrade-1"]
        assert journal.new_id(records, "upgrade") == "upgrade-3"
        assert (records.store.get("operation", "upgrade-2"), records.store.items("phase")) == stored
        assert [finding.subject for finding in leftovers.skipped_history(coordinator)] == ["upgrade-2"]
        (event,) = [event for _, event in records.events() if event.reason == "OperationUnreadable"]
        assert "upgrade-2" in event.message
        follower = OperationState("upgrade-3", "upgrade", "Upgrade", "paused", (), after="upgrade-2")
        records.put_operation(OperationRecord(follower, {}, deferred=True))
        assert not queue.is_blocked(records, records.require_operation("upgrade-3"))
        queue.drop_outdated(coordinator)
        assert records.operation("upgrade-3") is not None
        queue.drop_after(coordinator, "upgrade-2")
        assert records.operation("upgrade-3") is None


def test_a_record_that_does_not_say_that_it_succeeded_is_not_skipped(state: Path) -> None:
    change(state, lambda store: store.put("operation", "upgrade-2", b'{"state": {"status": "succeeded"'))
    with contextlib.closing(Coordinator(state)) as coordinator, pytest.raises(Refused, match="upgrade-2"):
        opening.require_readable(coordinator.records)


def test_unreadable_history_expires_like_all_other(state: Path) -> None:
    change(state, DAMAGE["phase that is no JSON"])
    with contextlib.closing(Coordinator(state)) as coordinator:
        records = coordinator.records
        with records.transaction():
            for number in range(3, journal.ENDED_KEPT + 3):
                records.put_operation(operation(f"upgrade-{number}", "succeeded"))
                journal.prune(records)
            assert list(records.unreadable_operations()) == ["upgrade-2"]
            records.put_operation(operation("upgrade-999", "succeeded"))
            journal.prune(records)
        assert (records.store.get("operation", "upgrade-2"), records.store.items("phase")) == (None, [])
