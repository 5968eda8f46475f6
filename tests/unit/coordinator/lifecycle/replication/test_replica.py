"""Which key files a coordinator replica copies and deletes."""

import contextlib
from pathlib import Path

from kubefort.model.settings.cluster import Cluster, HostFile
from kubefort.pki import fleet_ca
from kubefort_coordinator.core.pki.keystore import Pki
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import ClusterRecord, FleetCARecord
from kubefort_coordinator.core.state.store.sqlite import SqliteStore
from kubefort_coordinator.lifecycle.replication.replica import Replica


def test_pruned_file_leaves_every_replica_but_a_lost_one_is_restored(tmp_path: Path) -> None:
    used, replaced = (f"secrets/file-{each * 32}" for each in "ab")
    with contextlib.closing(SqliteStore(tmp_path / "store.db")) as store:
        cluster = Cluster("v1.36.2", files=(HostFile("/etc/a", "stored:" + "a" * 32),))
        Records(store).put_cluster(ClusterRecord(cluster, "cp-1"))
        leader, follower = Replica.__new__(Replica), Replica.__new__(Replica)  # without a connection to etcd
        vars(leader).update(_directory=tmp_path / "leader", _replicated=None)
        vars(follower).update(_directory=tmp_path / "follower", store=store)
        for name in (used, replaced, "pki/ca.key"):
            store.put("file", name, b"secret")
        follower._write_key_files()
        leader._store_key_files(store)
        follower._write_key_files()
        assert follower._on_disk().keys() == {used, "pki/ca.key"}


def test_follower_can_lead_at_each_step_of_a_fleet_ca_rotation(tmp_path: Path) -> None:
    with contextlib.closing(SqliteStore(tmp_path / "store.db")) as store:
        records = Records(store)
        leader, follower = Replica.__new__(Replica), Replica.__new__(Replica)
        vars(leader).update(_directory=tmp_path / "leader", _replicated=None)
        vars(follower).update(_directory=tmp_path / "follower", store=store)
        pki, copy = Pki(tmp_path / "leader", records.fleet_ca), Pki(tmp_path / "follower", records.fleet_ca)
        pki.ensure_fleet_ca()
        pki.ensure_next_fleet_ca()
        for record in (FleetCARecord(1, "use"), FleetCARecord(2, "drop")):
            records.put_fleet_ca(record)
            leader._store_key_files(store)
            follower._write_key_files()
            assert (copy.fleet_ca, copy.fleet_bundle) == (pki.fleet_ca, pki.fleet_bundle)
            assert copy.server("192.0.2.1")[1].endswith(fleet_ca.certificates(pki.fleet_bundle)[0])
            assert pki.ca_cert_hash in Pki(tmp_path / "follower").all_ca_cert_hashes()
