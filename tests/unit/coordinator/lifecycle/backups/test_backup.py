"""Test that a backup of a running coordinator is consistent, and that restoring it supersedes the original."""

import contextlib
import re
import threading
from pathlib import Path

import msgspec
import pytest
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model.hosts.spec import Artifact, EtcdMembership, NodeSpec, SelfUpgradeSpec
from kubefort.model.hosts.status import Facts
from kubefort.model.operations.operation import OperationState
from kubefort.model.settings.cluster import Cluster
from kubefort.pki import identity
from kubefort.system import files
from kubefort_coordinator.core.api import authorization
from kubefort_coordinator.core.api.authorization import Caller
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.pki.keystore import Pki
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord, OperationRecord, OperatorRecord
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE, AddonRecord
from kubefort_coordinator.lifecycle.backups import backup, backup_file
from kubefort_coordinator.lifecycle.backups.records import LEFT_OUT, LeftOut
from kubefort_coordinator.main import restore_backup, setup
from kubefort_coordinator.registry import with_features

from tests.support.coordinator import newer_build

KEY = encryption.new_key()
PUBLIC = encryption.public_key(KEY)


def fill(coordinator: Coordinator) -> None:
    """Store a cluster with one host and a running operation."""
    coordinator.pki.ensure_cluster_keys("ECDSA-P256")
    coordinator.records.put_cluster(ClusterRecord(Cluster("v1.36.2"), first="cp1", bootstrapped=True))
    etcd = EtcdMembership((("cp1", "https://192.0.2.1:2380"),), "new")
    host = HostRecord("cp1", "control-plane", "192.0.2.1", Facts("cp1", "m", "192.0.2.1"), 0, "node", etcd=etcd)
    coordinator.records.put_host(host)
    running = OperationState("reset-1", "reset", "Reset w1", "running", ())
    coordinator.records.put_operation(OperationRecord(running, {}))
    ADDON_TABLE.put(coordinator.records, AddonRecord("web"))
    coordinator.publisher.publish()


@pytest.fixture
def original(tmp_path: Path) -> Coordinator:
    setup(tmp_path / "original", "192.0.2.1", None, None)
    coordinator = with_features(Coordinator(tmp_path / "original"))
    fill(coordinator)
    return coordinator


@pytest.fixture
def restored(original: Coordinator, tmp_path: Path) -> Coordinator:
    """Return a coordinator that was restored from a backup on another host."""
    backup.write(original.directory, tmp_path / "file", PUBLIC)
    assert restore_backup(tmp_path / "next", tmp_path / "file", KEY, "192.0.2.2") == original.pki.ca_cert_hash
    return with_features(Coordinator(tmp_path / "next"))


def test_restore_keeps_cas_keys_and_state_and_uses_new_address(original: Coordinator, restored: Coordinator) -> None:
    assert restored.pki.secret("pki/ca.key") == original.pki.secret("pki/ca.key")
    assert restored.fleet_address == "192.0.2.2:7444"
    assert restored.records.hosts() == [
        msgspec.structs.replace(
            each,
            restored_generation=1,
            parts=LEFT_OUT.entry(LeftOut(superseded=each.role == "control-plane")),
        )
        for each in original.records.hosts()
    ]
    keys = [path for path in restored.directory.rglob("*") if path.is_file()]
    assert all(path.stat().st_mode & 0o77 == 0 for path in (restored.directory, *keys))


def test_restore_keeps_addons_from_being_reinstalled(restored: Coordinator) -> None:
    assert [each.from_backup for each in ADDON_TABLE.all(restored.records)] == [True]


def test_restore_aborts_running_operations(restored: Coordinator) -> None:
    state = restored.records.require_operation("reset-1").state
    assert (state.status, "`kfctl operation resume reset-1`" in state.hint) == ("aborted", True)


def test_backup_is_consistent_during_concurrent_writes(original: Coordinator) -> None:
    stop, found = threading.Event(), list[int]()

    def write() -> None:
        own = with_features(Coordinator(original.directory))
        number = 0
        while not stop.is_set():
            number += 1
            with own.records.transaction():
                for name in ("aaaaaa", "bbbbbb"):
                    own.records.put_operator(OperatorRecord(name, (str(number),)))
        own.close()

    thread = threading.Thread(target=write)
    thread.start()
    try:
        for round_ in range(5):
            directory = original.directory.with_name(f"copy{round_}")
            backup.restore(backup_file.contents(original.directory), directory, "192.0.2.2")
            copy = with_features(Coordinator(directory))
            found.append(len({each.key_hashes for each in copy.records.operators()}))
            copy.close()
    finally:
        stop.set()
        thread.join()
    assert set(found) <= {0, 1}


def test_backup_is_private_and_does_not_overwrite_existing_state(
    original: Coordinator, restored: Coordinator, tmp_path: Path
) -> None:
    assert (tmp_path / "file").stat().st_mode & 0o777 == 0o600
    with pytest.raises(InvalidInput, match="cannot decrypt"):
        restore_backup(tmp_path / "third", tmp_path / "file", encryption.new_key(), "192.0.2.2")
    assert not (tmp_path / "third").exists()
    with pytest.raises(Refused, match="already contains"):
        restore_backup(restored.directory, tmp_path / "file", KEY, "192.0.2.2")


def test_a_backup_taken_before_the_first_snapshot_has_the_snapshot_key(
    original: Coordinator, restored: Coordinator
) -> None:
    assert restored.pki.snapshot_key == original.pki.snapshot_key


def test_an_interrupted_restore_leaves_no_state_that_could_start_unfenced(
    original: Coordinator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    backup.write(original.directory, tmp_path / "file", PUBLIC)
    monkeypatch.setattr(backup, "_supersede", lambda *_, **__: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        restore_backup(tmp_path / "next", tmp_path / "file", KEY, "192.0.2.2")
    monkeypatch.undo()
    restore_backup(tmp_path / "next", tmp_path / "file", KEY, "192.0.2.2")
    assert with_features(Coordinator(tmp_path / "next")).records.is_unconfirmed()


def test_a_stolen_backup_reveals_no_later_key(original: Coordinator, restored: Coordinator, tmp_path: Path) -> None:
    def later(pki: Pki) -> list[object]:
        pki.ensure_service_key(2)
        pki.ensure_key("encryption", 2, "ECDSA-P256")
        pki.rotate_snapshot_key()
        name = re.findall(rb"name: .*", pki.secret("encryption-config", (2,)))
        return [pki.secret("service-key-2"), name, pki.store_file(b"password"), pki.snapshot_key.split()[0]]

    assert all(own != stolen for own, stolen in zip(later(original.pki), later(restored.pki), strict=True))


def test_after_a_rotation_old_snapshots_stay_readable_and_the_old_key_reads_no_new_one(
    original: Coordinator, tmp_path: Path
) -> None:
    plain, stolen = tmp_path / "plain", original.pki.snapshot_key
    plain.write_bytes(b"data")
    for name in ("first", "second", "third"):
        encryption.encrypt_file(plain, tmp_path / name, original.pki.snapshot_key)
        original.pki.rotate_snapshot_key()
    for name in ("first", "second", "third"):
        encryption.decrypt_file(tmp_path / name, plain, original.pki.snapshot_key)
        assert plain.read_bytes() == b"data"
    with pytest.raises(KubefortError):
        encryption.decrypt_file(tmp_path / "second", plain, stolen)


def test_a_backup_replaces_only_another_backup(original: Coordinator, tmp_path: Path) -> None:
    for _ in range(2):
        backup.write(original.directory, tmp_path / "file", PUBLIC)
    (tmp_path / "identity").write_text(KEY)
    with pytest.raises(Refused):
        backup.write(original.directory, tmp_path / "identity", PUBLIC)
    assert (tmp_path / "identity").read_text() == KEY


def test_a_backup_never_replaces_that_of_another_cluster(original: Coordinator, tmp_path: Path) -> None:
    file = tmp_path / "file"
    backup.write(original.directory, file, PUBLIC)
    content = file.read_bytes()
    setup(tmp_path / "other", "192.0.2.1", None, None)
    with pytest.raises(Refused):
        backup.write(tmp_path / "other", file, PUBLIC)
    # The next cluster of the same coordinator has the same fleet CA and snapshot key.
    original.records.put_cluster(msgspec.structs.replace(original.records.require_cluster(), id="0123456789ab"))
    with pytest.raises(Refused):
        backup.write(original.directory, file, PUBLIC)
    assert file.read_bytes() == content


def test_a_restored_cluster_replaces_its_backup(restored: Coordinator, tmp_path: Path) -> None:
    content = (tmp_path / "file").read_bytes()
    backup.write(restored.directory, tmp_path / "file", PUBLIC)
    assert (tmp_path / "file").read_bytes() != content


@pytest.mark.parametrize(
    ("has_own_key", "cluster_id", "is_replaced"), [(True, "", True), (False, "", False), (True, "0123456789ab", False)]
)
def test_a_backup_of_the_last_release_is_recognized_by_its_snapshot_key(
    original: Coordinator, tmp_path: Path, has_own_key: bool, cluster_id: str, is_replaced: bool
) -> None:
    file = tmp_path / "file"
    (tmp_path / "plain").write_bytes(b"data")
    key = original.pki.snapshot_key if has_own_key else encryption.new_key()
    encryption.encrypt_file(tmp_path / "plain", tmp_path / "encrypted", key)
    backup_file.write(file, tmp_path / "encrypted", b"state")
    content = file.read_bytes()
    original.pki.rotate_snapshot_key()
    original.records.put_cluster(msgspec.structs.replace(original.records.require_cluster(), id=cluster_id))
    with contextlib.suppress(Refused):
        backup.write(original.directory, file, PUBLIC)
    assert (file.read_bytes() != content) == is_replaced


def test_a_restore_keeps_a_different_key_that_it_finds(original: Coordinator, tmp_path: Path) -> None:
    backup.write(original.directory, tmp_path / "file", PUBLIC)
    files.write(tmp_path / "next/pki/cluster/ca.key", "newer")
    restore_backup(tmp_path / "next", tmp_path / "file", KEY, "192.0.2.2")
    assert (tmp_path / "next/pki/cluster/ca.key.replaced").read_text() == "newer"


def test_importing_a_key_keeps_the_previous_one(original: Coordinator) -> None:
    old = original.pki.secret("pki/sa.key")
    original.pki.import_secret("pki/sa.key", "imported")
    assert (original.pki.secret("pki/sa.key"), original.pki.secret("pki/sa.key.replaced")) == (b"imported", old)


def held(coordinator: Coordinator, **changes: object) -> NodeSpec:
    return msgspec.structs.replace(coordinator.publisher.spec("cp1"), **changes)


def test_host_with_only_newer_snapshots_is_synced_and_keeps_them(restored: Coordinator) -> None:
    copies = (Artifact("snapshot", "s", "0" * 64, 1),)
    restored.publisher.publish()
    restored.terms.handshake("cp1", 0, 50, held(restored, generation=50, snapshots=copies, term=0))
    assert restored.terms.may_send_spec("cp1")
    assert restored.publisher.spec("cp1").generation > 50
    assert restored.publisher.spec("cp1").snapshots == copies


@pytest.mark.parametrize("generation", [2, 50])  # the backup has 1
def test_diverged_host_gets_no_spec_until_state_matches_or_sync_is_forced(
    restored: Coordinator, generation: int
) -> None:
    restored.publisher.publish()
    newer = Cluster("v1.37.0")
    theirs = held(restored, generation=generation, cluster=newer, term=0)
    restored.terms.handshake("cp1", 0, generation, theirs)
    assert not restored.terms.may_send_spec("cp1")
    assert all(fact in restored.records.events()[-1][1].message for fact in ("(cluster)", "kfctl restore --sync cp1"))
    restored.publisher.update_cluster(cluster=newer)
    assert restored.terms.may_send_spec("cp1"), "the coordinator state matches the host again"

    restored.terms.handshake("cp1", 0, generation, msgspec.structs.replace(theirs, cluster=Cluster("v1.38.0")))
    restored.terms.force_sync("cp1")
    assert restored.terms.may_send_spec("cp1")
    assert restored.publisher.spec("cp1").generation > generation


def test_superseded_coordinator_refuses_handshake(original: Coordinator, restored: Coordinator) -> None:
    restored.publisher.publish()
    with pytest.raises(Refused):
        original.terms.handshake("cp1", restored.publisher.spec("cp1").term, 3, restored.publisher.spec("cp1"))


@pytest.fixture
def migrated(original: Coordinator) -> Path:
    """Return the directory of a coordinator whose state a newer one migrated during the self-upgrade 7."""
    original.publisher.update_host("cp1", self_upgrade=SelfUpgradeSpec(7, "9.0.0", (), (), 120))
    running = OperationState("self-upgrade-1", "self-upgrade", "Upgrade", "running", ())
    original.records.put_operation(OperationRecord(running, {}))
    original.records.put_operator(OperatorRecord("alice", ("key",), "admin"))
    original.close()
    with newer_build.running():
        for _ in range(2):  # the second start must not replace the copy
            with_features(Coordinator(original.directory)).close()
    return original.directory


def test_the_rollback_of_a_self_upgrade_uses_the_state_from_before_its_migration(migrated: Path) -> None:
    files.write(migrated.parent / "self-upgrade-7/state", "returning the coordinator did not confirm")
    for _ in range(2):
        backup.roll_back(migrated)
    records = with_features(Coordinator(migrated)).records
    assert (records.require_cluster().term > 0, records.is_unconfirmed()) == (True, True)
    assert [each.state.status for each in records.operations()] == ["aborted", "running"], "it reports the rollback"
    admin = Caller(identity.OPERATORS, "alice", "", "key")
    assert authorization.role_of(admin, records) == "viewer", "she may have been revoked since the migration"
    assert newer_build.MARK in (migrated / backup_file.MIGRATED).read_bytes()


@pytest.mark.parametrize(("id", "state"), [(7, "installed"), (8, "returning from a later self-upgrade")])
def test_any_other_downgrade_does_not_return_to_the_old_copy(migrated: Path, id: int, state: str) -> None:
    files.write(migrated.parent / f"self-upgrade-{id}/state", state)
    backup.roll_back(migrated)
    with pytest.raises(Refused, match=newer_build.VERSION):
        with_features(Coordinator(migrated))
