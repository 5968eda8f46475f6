"""Snapshots survive failed verification and a restored coordinator, and doctor reports an outdated backup."""

import shutil
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

import msgspec
import pytest
from kubefort.diagnosis.cluster import diagnose
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model.operations.etcd_operation import SnapshotArguments
from kubefort.model.operations.operation import OperationState, ResetArguments, RotateSnapshotKeyArguments
from kubefort.model.settings.cluster import EtcdSnapshots
from kubefort.system import etcdutl, files
from kubefort_coordinator.core.api.overview import Overviews
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.operations.reset import ResetHost
from kubefort_coordinator.core.state.records.documents import OperationRecord, OperatorRecord
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.features.backups import backup_file, retention, schedule, snapshots
from kubefort_coordinator.features.backups.backup import write as write_backup
from kubefort_coordinator.features.backups.feature import Backups
from kubefort_coordinator.features.backups.records import SNAPSHOT_TABLE, SnapshotRecord, require_snapshot
from kubefort_coordinator.features.registry import with_features
from kubefort_coordinator.main import restore_backup

from tests.support.coordinator.kinds import OPERATION_TYPES
from tests.support.coordinator.running import Running
from tests.support.damage import DAMAGES

KEY = encryption.new_key()


@pytest.fixture
async def coordinator(running: Running) -> Coordinator:
    """A bootstrapped cluster that keeps two automatic snapshots."""
    await running.bootstrap()
    result = running.world.coordinator
    cluster = result.records.require_cluster().cluster
    result.publisher.update_cluster(cluster=msgspec.structs.replace(cluster, etcd_snapshots=EtcdSnapshots(retention=2)))
    return result


async def save(running: Running, name: str = "") -> SnapshotRecord:
    state = await running.end((await running.start("etcd-snapshot", SnapshotArguments(name))).id)
    assert (state.status, state.error) == ("succeeded", "")
    return SNAPSHOT_TABLE.all(running.world.coordinator.records)[-1]


@pytest.mark.parametrize(
    "script",
    ["kill -KILL $$", "kill -TERM $$", "echo no space left on device >&2; exit 1", "sleep 60", "echo garbage"],
)
async def test_a_failing_verifier_does_not_mark_an_intact_snapshot_bad(
    running: Running, coordinator: Coordinator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str
) -> None:
    record, tool = await save(running), tmp_path / "etcdutl"
    tool.write_text(f"#!/bin/sh\n{script}\n")
    tool.chmod(0o755)
    with monkeypatch.context() as patch:
        patch.setattr(snapshots, "restore_tool", lambda _: tool)
        patch.setattr(etcdutl, "TIMEOUT_S", 0.3)
        with pytest.raises(KubefortError):
            await snapshots.verify(coordinator, record)
    assert require_snapshot(coordinator.records, record.name) == record


async def test_a_key_rotation_names_the_snapshots_that_the_old_key_decrypts(
    running: Running, coordinator: Coordinator
) -> None:
    record = await save(running, "before-the-theft")
    plan = await running.start("rotate-snapshot-key", RotateSnapshotKeyArguments(), dry_run=True)
    assert any(record.name in each for each in plan.warnings)


async def test_named_and_added_snapshots_do_not_expire(running: Running, coordinator: Coordinator) -> None:
    named = await save(running, "before-migration")
    added = await snapshots.add(coordinator, snapshots.path(coordinator, named), "added")
    automatic = [await save(running) for _ in range(3)]
    kept = {each.artifact for each in (named, added, *automatic[1:])}
    assert {each.artifact for each in SNAPSHOT_TABLE.all(coordinator.records)} == kept
    assert {file.name for file in snapshots.directory(coordinator).glob("*.tar")} == {each.name for each in kept}
    assert {*coordinator.publisher.spec("cp-2").snapshots} == kept
    with pytest.raises(InvalidInput):
        snapshots.check_name("etcd-20200101T000000Z", coordinator)


async def test_each_series_expires_only_its_own_snapshots(running: Running, coordinator: Coordinator) -> None:
    for _ in range(2):
        await running.end((await running.start("etcd-snapshot", SnapshotArguments(scheduled=True))).id)
    kept = SNAPSHOT_TABLE.all(coordinator.records)
    for series in (retention.BEFORE_UPGRADE, retention.BEFORE_RESTORE):
        kept += [await snapshots.create(coordinator, series=series) for _ in range(3)][1:]
    kept += [await save(running) for _ in range(4)][2:]
    assert [retention.series_of(each.name) for each in kept[:2]] == [retention.SCHEDULED] * 2
    assert SNAPSHOT_TABLE.all(coordinator.records) == kept
    assert {*coordinator.publisher.spec("cp-2").snapshots} == {each.artifact for each in kept}


async def test_the_number_of_named_snapshots_is_limited(
    coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retention, "MAX_NAMED", 2)
    for name in ("a", "", "b"):
        snapshots.check_name("c", coordinator)
        await snapshots.create(coordinator, name)
    with pytest.raises(Refused):
        snapshots.check_name("c", coordinator)


@pytest.mark.parametrize("name", ["etcd-20200101T000000Z", "etcd-20990101T000000Z"])
async def test_an_import_keeps_its_name_and_neither_expires_nor_expires_others(
    coordinator: Coordinator, tmp_path: Path, name: str
) -> None:
    file = shutil.copy(snapshots.path(coordinator, await snapshots.create(coordinator, "a")), tmp_path / f"{name}.tar")
    await snapshots.delete(coordinator, "a")
    added = await snapshots.add(coordinator, Path(file))
    scheduled = [await snapshots.create(coordinator, series=retention.SCHEDULED) for _ in range(3)]
    assert (added.name, {*SNAPSHOT_TABLE.all(coordinator.records)}) == (name, {added, *scheduled[1:]})
    assert snapshots.expired(coordinator, ["etcd-20190101T000000Z"], [added, scheduled[2]]) == set()


async def test_only_a_lasting_snapshot_postpones_the_schedule(
    running: Running, coordinator: Coordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schedule, "FIRST_AFTER_S", 0.0)
    await save(running)
    assert (await running.end((await running.start("etcd-snapshot", SnapshotArguments(file="/missing"))).id)).error
    assert schedule.snapshot_due(coordinator)
    first = await snapshots.create(coordinator, series=retention.SCHEDULED)
    assert not schedule.snapshot_due(coordinator)
    coordinator.clock = lambda: first.created - 86400
    assert schedule.snapshot_due(coordinator)
    await snapshots.create(coordinator, series=retention.SCHEDULED)
    assert not schedule.snapshot_due(coordinator), "a clock that was set back causes only one snapshot"


async def test_a_clock_that_was_set_back_does_not_expire_the_newest_snapshots(coordinator: Coordinator) -> None:
    first = await snapshots.create(coordinator)
    await snapshots.create(coordinator)
    coordinator.clock = lambda: first.created - 86400
    newest = [await snapshots.create(coordinator) for _ in range(2)]
    assert {*SNAPSHOT_TABLE.all(coordinator.records)} == {*newest}


@pytest.mark.parametrize("wrong_s", [5 * 365 * 86400, -5 * 365 * 86400])
async def test_a_snapshot_from_a_wrong_year_displaces_and_renames_no_others(
    coordinator: Coordinator, wrong_s: int
) -> None:
    first, right = await snapshots.create(coordinator), coordinator.clock
    coordinator.clock = lambda: right() + wrong_s
    await snapshots.create(coordinator)
    assert first in SNAPSHOT_TABLE.all(coordinator.records)
    coordinator.clock = right
    newest = [await snapshots.create(coordinator) for _ in range(2)]
    assert {*newest} <= {*SNAPSHOT_TABLE.all(coordinator.records)}
    assert newest[-1].name <= retention.next_name(retention.MANUAL, (), right() + 60)


async def test_hosts_keep_their_copy_if_the_coordinator_s_is_lost(
    running: Running, coordinator: Coordinator, tmp_path: Path
) -> None:
    record = await save(running, "a")
    file = snapshots.path(coordinator, record)
    shutil.move(file, tmp_path / "on-a-host")
    with pytest.raises(KubefortError):
        await snapshots.verify(coordinator, record)
    await save(running)
    assert record.artifact in coordinator.publisher.spec("cp-2").snapshots
    shutil.move(tmp_path / "on-a-host", file)
    await snapshots.verify(coordinator, require_snapshot(coordinator.records, "a"))
    assert require_snapshot(coordinator.records, "a").verified


@pytest.mark.parametrize("own", [True, False], ids=["its own file", "its agent's file"])
@pytest.mark.parametrize("damage", DAMAGES)
async def test_a_damaged_file_is_not_sent_to_a_host_and_no_longer_counts(
    running: Running,
    coordinator: Coordinator,
    monkeypatch: pytest.MonkeyPatch,
    damage: Callable[[Path], None],
    own: bool,
) -> None:
    """A host that receives a wrong file tries again forever. If it is refused, it converges without the file."""
    record = await save(running, "a")
    file = snapshots.path(coordinator, record)
    if not own:
        monkeypatch.setattr(snapshots, "SNAPSHOTS", coordinator.directory)
        file = file.rename(coordinator.directory / file.name)
    async with AsyncExitStack() as cleanup:
        assert await Backups().file(coordinator, "cp-2", record.sha256, cleanup) == file
        damage(file)
        with pytest.raises(Refused):
            await Backups().file(coordinator, "cp-2", record.sha256, cleanup)
    assert snapshots.usable(coordinator) == []
    assert record.artifact in coordinator.publisher.spec("cp-1").snapshots, "another host's copy may be intact"


async def test_an_unreadable_file_is_refused_but_not_marked(running: Running, coordinator: Coordinator) -> None:
    record = await save(running, "a")
    snapshots.path(coordinator, record).unlink()
    snapshots.path(coordinator, record).mkdir()
    with pytest.raises(Refused):
        await Backups().file(coordinator, "cp-2", record.sha256, AsyncExitStack())
    assert require_snapshot(coordinator.records, "a") == record


async def test_snapshots_that_a_restored_coordinator_does_not_know_are_kept(
    running: Running, coordinator: Coordinator
) -> None:
    named, automatic = await save(running, "a"), await snapshots.create(coordinator)
    await save(running, "b")
    for record in SNAPSHOT_TABLE.all(coordinator.records):
        SNAPSHOT_TABLE.delete(coordinator.records, record.name)
    coordinator.clock = lambda: automatic.created + 60
    await save(running)
    assert {named.artifact, automatic.artifact} <= {*coordinator.publisher.spec("cp-2").snapshots}
    with pytest.raises(Refused):
        await snapshots.create(coordinator, "a")
    assert (await snapshots.add(coordinator, snapshots.path(coordinator, named), "a")).artifact == named.artifact
    await save(running)
    assert automatic.artifact not in coordinator.publisher.spec("cp-2").snapshots


@pytest.mark.parametrize("recorded", [True, False])
async def test_a_reset_keeps_a_snapshot_that_only_the_hosts_have(
    running: Running, coordinator: Coordinator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, recorded: bool
) -> None:
    """After a coordinator restore or a change of leader, the file is in the agent's directory, which a reset clears."""
    record = await save(running, "a")
    monkeypatch.setattr(snapshots, "SNAPSHOTS", tmp_path)
    own = snapshots.path(coordinator, record)
    shutil.move(own, tmp_path / own.name)
    if not recorded:
        SNAPSHOT_TABLE.delete(coordinator.records, "a")
    await ResetHost("cp-1").run(coordinator)
    assert coordinator.publisher.spec("cp-1").stage == "absent"
    assert files.sha256(own) == record.sha256


async def test_a_reset_does_not_delete_the_only_copy_of_a_snapshot(running: Running, coordinator: Coordinator) -> None:
    record, check = await save(running, "a"), OPERATION_TYPES["reset"].admission.check
    for name in ("cp-1", "cp-2"):
        coordinator.publisher.update_host(name, snapshots=())
    check(ResetArguments("cp-3"), coordinator)
    snapshots.path(coordinator, record).unlink()
    with pytest.raises(Refused):
        check(ResetArguments("cp-3"), coordinator)
    check(ResetArguments("cp-3", force=True), coordinator)
    coordinator.publisher.update_host("cp-1", snapshots=(record.artifact,))
    check(ResetArguments("cp-3"), coordinator)


async def test_the_snapshots_of_an_ended_cluster_are_kept_with_their_key(
    running: Running, coordinator: Coordinator, tmp_path: Path
) -> None:
    """pki/snapshots.key is replaced, and later deleted, if this host becomes one of another cluster's coordinators."""
    record, retired = await save(running, "a"), coordinator.directory / "retired-1"
    coordinator.pki.retire_cluster()
    key = (retired / "snapshots.key").read_text()
    backup_file.decrypt_snapshot(retired / "snapshots" / record.artifact.name, tmp_path / "plain", key)
    assert files.sha256(tmp_path / "plain") == record.data_sha256


async def test_the_snapshot_of_an_unfinished_restore_is_kept(running: Running, coordinator: Coordinator) -> None:
    record = await save(running)
    failed = OperationState("restore-1", "etcd-restore", "Restore", "failed", ())
    coordinator.records.put_operation(OperationRecord(failed, {"snapshot": record.name}))
    for _ in range(3):
        await snapshots.create(coordinator)
    assert snapshots.path(coordinator, record).exists()
    delete = OPERATION_TYPES["etcd-snapshot-delete"]
    with pytest.raises(Refused):
        delete.admission.check(delete.arguments(record.name), coordinator)
    with pytest.raises(InvalidInput):
        delete.admission.check(delete.arguments("../other"), coordinator)


@pytest.mark.parametrize("has_snapshots", [False, True])
async def test_a_missing_snapshot_key_is_created_unless_snapshots_need_it(
    running: Running, coordinator: Coordinator, has_snapshots: bool
) -> None:
    if has_snapshots:
        await save(running)
    key = coordinator.directory / "pki/snapshots.key"
    key.unlink(missing_ok=True)
    snapshots.ensure_key(coordinator)
    assert key.exists() is not has_snapshots


def asks_for_backup(coordinator: Coordinator) -> bool:
    overview = Overviews(coordinator, Runner(coordinator, OPERATION_TYPES)).overview()
    return any(each.command.startswith("kfctl backup") for each in diagnose(overview))


CHANGES: dict[str, Callable[[Coordinator], object]] = {
    "CA": lambda each: each.pki.ensure_key("kubernetes", 2, "ECDSA-P256"),
    "service account key": lambda each: each.pki.ensure_key("service-account", 2, "ECDSA-P256"),
    "encryption key": lambda each: each.pki.ensure_key("encryption", 2, "ECDSA-P256"),
    "snapshot key": lambda each: each.pki.rotate_snapshot_key(),
    "S3 credentials": lambda each: (each.directory / "s3-credentials").write_text("[default]"),
    "new operator": lambda each: each.records.put_operator(OperatorRecord("alice", ("key",), "admin")),
    "lowered role": lambda each: each.records.put_operator(OperatorRecord("alice", ("key",), "viewer")),
    "revoked operator": lambda each: each.records.delete_operator("alice"),
    "revoked host": lambda each: each.publisher.update_host("w-1", key_hashes=()),
    "run mode": lambda each: each.publisher.update_host("cp-1", run_modes={"etcd": "systemd"}),
    "hosts": lambda each: each.records.delete_host("w-1"),
}


async def test_doctor_reports_a_backup_that_no_longer_covers_a_restore(
    running: Running, coordinator: Coordinator, tmp_path: Path
) -> None:
    assert not asks_for_backup(coordinator)
    await save(running)
    assert asks_for_backup(coordinator), "snapshots exist, and no backup has their key"
    for name, change in CHANGES.items():
        write_backup(coordinator.directory, tmp_path / "backup", encryption.public_key(KEY))
        coordinator.pki.ensure_vip_key(2)
        assert not asks_for_backup(coordinator), name
        change(coordinator)
        assert asks_for_backup(coordinator), name
    with pytest.raises(InvalidInput):
        write_backup(coordinator.directory, tmp_path / "backup", "age1invalid")
    assert asks_for_backup(coordinator), "a failed backup does not count"
    restore_backup(tmp_path / "next", tmp_path / "backup", KEY, "192.0.2.2")
    assert not asks_for_backup(with_features(Coordinator(tmp_path / "next"))), (
        "it is covered by the backup that it came from"
    )
