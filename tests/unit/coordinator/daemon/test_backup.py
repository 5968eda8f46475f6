"""A backup of a coordinator that works is whole, and makes another one that takes its place."""

from __future__ import annotations

import threading
from pathlib import Path

import msgspec
import pytest
from kubefort.errors import InvalidInput, Refused
from kubefort.model.cluster import Cluster
from kubefort.model.operation import OperationState
from kubefort.model.spec import Artifact, EtcdMembership, NodeSpec
from kubefort.model.status import Facts
from kubefort.system import files
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.daemon import backup
from kubefort_coordinator.main import restore_backup, setup, write_backup
from kubefort_coordinator.state.records import ClusterRecord, HostRecord, OperationRecord, TokenRecord
from kubefort_coordinator.util import encryption

KEY = encryption.new_key()
PUBLIC = encryption.public_key(KEY)


def fill(coordinator: Coordinator) -> None:
    """A cluster of one host, and an operation that runs."""
    coordinator.pki.ensure_cluster_keys("ECDSA-P256")
    coordinator.records.put_cluster(ClusterRecord(Cluster("v1.36.2"), first="cp1", bootstrapped=True))
    etcd = EtcdMembership((("cp1", "https://192.0.2.1:2380"),), "new")
    host = HostRecord("cp1", "control-plane", "192.0.2.1", Facts("cp1", "m", "192.0.2.1"), 0, "node", etcd=etcd)
    coordinator.records.put_host(host)
    running = OperationState("reset-1", "reset", "Reset w1", "running", ())
    coordinator.records.put_operation(OperationRecord(running, {}))
    coordinator.publisher.publish()


@pytest.fixture
def former(tmp_path: Path) -> Coordinator:
    setup(tmp_path / "former", "192.0.2.1", None, None)
    coordinator = Coordinator(tmp_path / "former")
    fill(coordinator)
    return coordinator


@pytest.fixture
def next_(former: Coordinator, tmp_path: Path) -> Coordinator:
    """Made from a backup, on another host."""
    write_backup(former.directory, tmp_path / "file", PUBLIC)
    assert restore_backup(tmp_path / "next", tmp_path / "file", KEY, "192.0.2.2") == former.pki.ca_cert_hash
    return Coordinator(tmp_path / "next")


def test_it_has_authorities_keys_and_record_and_the_new_address(former: Coordinator, next_: Coordinator) -> None:
    assert next_.pki.secret("pki/ca.key") == former.pki.secret("pki/ca.key")
    assert next_.fleet_address == "192.0.2.2:7444"
    assert next_.records.hosts() == [
        msgspec.structs.replace(each, restored_generation=1) for each in former.records.hosts()
    ]
    keys = [path for path in next_.directory.rglob("*") if path.is_file()]
    assert all(path.stat().st_mode & 0o77 == 0 for path in (next_.directory, *keys))


def test_what_ran_then_does_not_go_on_by_itself(next_: Coordinator) -> None:
    state = next_.records.require_operation("reset-1").state
    assert (state.status, state.hint) == ("aborted", "where it is still wanted: `kfctl operation resume reset-1`")


def test_it_is_of_one_moment_while_others_write(former: Coordinator) -> None:
    over, found = threading.Event(), list[int]()

    def write() -> None:
        own = Coordinator(former.directory)
        number = 0
        while not over.is_set():
            number += 1
            with own.records.transaction():
                for name in ("aaaaaa", "bbbbbb"):
                    own.records.put_token(TokenRecord(name, "", "worker", number, 0.0))
        own.close()

    thread = threading.Thread(target=write)
    thread.start()
    try:
        for round_ in range(5):
            directory = former.directory.with_name(f"copy{round_}")
            backup.unpack(backup.pack(former.directory), directory)
            copy = Coordinator(directory)
            found.append(len({token.uses_left for token in copy.records.tokens()}))
            copy.close()
    finally:
        over.set()
        thread.join()
    assert set(found) <= {0, 1}


def test_nobody_else_reads_it_and_it_replaces_no_coordinator(
    former: Coordinator, next_: Coordinator, tmp_path: Path
) -> None:
    assert (tmp_path / "file").stat().st_mode & 0o777 == 0o600
    with pytest.raises(InvalidInput, match="cannot be decrypted"):
        restore_backup(tmp_path / "third", tmp_path / "file", encryption.new_key(), "192.0.2.2")
    assert not (tmp_path / "third").exists()
    with pytest.raises(Refused, match="has a coordinator's record already"):
        restore_backup(next_.directory, tmp_path / "file", KEY, "192.0.2.2")


def test_a_backup_taken_before_the_first_snapshot_has_the_snapshot_key(former: Coordinator, next_: Coordinator) -> None:
    assert next_.pki.snapshot_key == former.pki.snapshot_key


def test_a_backup_of_an_older_release_s_coordinator_has_the_snapshot_key(former: Coordinator, tmp_path: Path) -> None:
    (former.directory / "pki/snapshots.key").unlink(missing_ok=True)
    write_backup(former.directory, tmp_path / "file", PUBLIC)
    restore_backup(tmp_path / "next", tmp_path / "file", KEY, "192.0.2.2")
    assert Coordinator(tmp_path / "next").pki.snapshot_key == former.pki.snapshot_key


def test_a_backup_replaces_only_another_backup(former: Coordinator, tmp_path: Path) -> None:
    for _ in range(2):
        write_backup(former.directory, tmp_path / "file", PUBLIC)
    (tmp_path / "identity").write_text(KEY)
    with pytest.raises(Refused):
        write_backup(former.directory, tmp_path / "identity", PUBLIC)
    assert (tmp_path / "identity").read_text() == KEY


def test_a_restore_keeps_a_different_key_that_it_finds(former: Coordinator, tmp_path: Path) -> None:
    write_backup(former.directory, tmp_path / "file", PUBLIC)
    files.write(tmp_path / "next/pki/cluster/ca.key", "newer")
    restore_backup(tmp_path / "next", tmp_path / "file", KEY, "192.0.2.2")
    assert (tmp_path / "next/pki/cluster/ca.key.replaced").read_text() == "newer"


def test_an_imported_key_does_not_destroy_the_one_in_its_place(former: Coordinator) -> None:
    old = former.pki.secret("pki/sa.key")
    former.pki.import_secret("pki/sa.key", "imported")
    assert (former.pki.secret("pki/sa.key"), former.pki.secret("pki/sa.key.replaced")) == (b"imported", old)


def held(coordinator: Coordinator, **changes: object) -> NodeSpec:
    return msgspec.structs.replace(coordinator.publisher.spec("cp1"), **changes)


def test_a_host_that_only_has_newer_snapshots_follows_and_keeps_them(next_: Coordinator) -> None:
    copies = (Artifact("snapshot", "s", "0" * 64, 1),)
    next_.publisher.publish()
    next_.fencing.handshake("cp1", 0, 50, held(next_, generation=50, snapshots=copies, term=0))
    assert next_.fencing.may_send_spec("cp1")
    assert next_.publisher.spec("cp1").generation > 50
    assert next_.publisher.spec("cp1").snapshots == copies


@pytest.mark.parametrize("generation", [2, 50])  # the backup has 1
def test_a_host_that_was_changed_since_is_not_led_back_unasked(next_: Coordinator, generation: int) -> None:
    next_.publisher.publish()
    newer = Cluster("v1.37.0")
    theirs = held(next_, generation=generation, cluster=newer, term=0)
    next_.fencing.handshake("cp1", 0, generation, theirs)
    assert not next_.fencing.may_send_spec("cp1")
    assert (
        "(cluster), and keeps what it has; `kfctl coordinator force-sync cp1`" in next_.records.events()[-1][1].message
    )
    next_.publisher.update_cluster(cluster=newer)
    assert next_.fencing.may_send_spec("cp1"), "the record says the same now"

    next_.fencing.handshake("cp1", 0, generation, msgspec.structs.replace(theirs, cluster=Cluster("v1.38.0")))
    next_.fencing.force_sync("cp1")
    assert next_.fencing.may_send_spec("cp1")
    assert next_.publisher.spec("cp1").generation > generation


def test_the_former_coordinator_is_told_that_it_was_replaced(former: Coordinator, next_: Coordinator) -> None:
    next_.publisher.publish()
    with pytest.raises(Refused, match="restored from a backup of this one"):
        former.fencing.handshake("cp1", next_.publisher.spec("cp1").term, 3, next_.publisher.spec("cp1"))
