"""The state that builds before format 1 wrote opens whole, or is refused untouched.

tests/data/formats/unreleased/README.md describes the data.
"""

import base64
import contextlib
import json
import math
import sqlite3
import tarfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
from kubefort.errors import InvalidInput, Refused
from kubefort.migrations import v1
from kubefort.migrations.documents import edit
from kubefort.model.hosts.spec import decode_stored
from kubefort.system import files
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.feature import operation_types
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.store.sqlite import SqliteStore
from kubefort_coordinator.features.reboot.records import REBOOT
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE
from kubefort_coordinator.lifecycle.backups import backup_coverage, backup_file, snapshots
from kubefort_coordinator.lifecycle.replication.etcd_store import EtcdStore
from kubefort_coordinator.lifecycle.rollout import records as rollout_records
from kubefort_coordinator.main import restore_backup
from kubefort_coordinator.registry import FEATURES

from tests.support import formats

WITHOUT_SNAPSHOTS = "d3b8c8b4-without-snapshots"
READABLE = ("59e3aacb", "28b4e52f", WITHOUT_SNAPSHOTS)
REFUSED = ("d3b8c8b4", "18a3d78")
HOSTS = ["cp1", "cp2", "cp3", "w1", "w2"]

_EARLY_LIFE = [
    *("bootstrap-1", "upgrade-2", "configure-3", "configure-4", "label-5", "rotate-6", "reboot-7", "drain-8"),
    "etcd-snapshot-9",
]
SUCCEEDED = {
    "59e3aacb": [
        *("bootstrap-1", "etcd-snapshot-2", "upgrade-3", "configure-4", "label-5", "reboot-6", "rotate-7", "drain-8"),
        "etcd-snapshot-9",
    ],
    "28b4e52f": _EARLY_LIFE,
    WITHOUT_SNAPSHOTS: [*_EARLY_LIFE, "etcd-snapshot-delete-10", "etcd-snapshot-delete-11", "rotate-12"],
}
UNFINISHED = {"59e3aacb": "upgrade-10", "28b4e52f": "upgrade-10", WITHOUT_SNAPSHOTS: "reboot-13"}
SNAPSHOTS = {
    "59e3aacb": [
        "etcd-20270110T121610Z",
        "before-upgrade-20270110T121610Z",
        "before-holidays",
        "before-upgrade-20270110T134705Z",
    ],
    "28b4e52f": ["before-upgrade-20270108T151845Z", "before-holidays", "before-upgrade-20270108T151847Z"],
}
CA_CERT_HASHES = {
    "59e3aacb": "sha256:17faf9c994e1d3dbab0711e9f738effd3316cfe59a83e53b46a62ffffc0b0844",
    "28b4e52f": "sha256:16f765c7b3100ec2783d6249f8bfe3b5164e30b12a9f4c852217fb76ac698b18",
    WITHOUT_SNAPSHOTS: "sha256:b059229e0b3d64d3f0d5de6e15f6f73f81202f256e4053c3b1883b6efe660c91",
}
ALICE_KEY_HASHES = {
    "59e3aacb": "sha256:b7adafefa408824676c99742ce3a9f4865a1627ebd1af6b30281b403a2e49267",
    "28b4e52f": "sha256:8c10b55bab5fcfadf7773ff1b0f7d48aec43c52b3033d59de2d0d4744add0921",
    WITHOUT_SNAPSHOTS: "sha256:54f2d31223b4e565ab256a5584965dd089748f6271685dc2cd0bca93cf82246f",
}


def unpack(build: str, directory: Path) -> Path:
    """Write the files of a build to `directory`, and return the coordinator's state directory."""
    with tarfile.open(formats.DIRECTORY / f"unreleased/{build}.tar.xz") as tar:
        tar.extractall(directory, filter="data")
    return directory / "state"


@contextlib.contextmanager
def opened(build: str, directory: Path) -> Iterator[Coordinator]:
    with contextlib.closing(Coordinator(unpack(build, directory))) as coordinator:
        yield coordinator


def digests(directory: Path) -> dict[Path, str]:
    return {path: files.sha256(path) for path in directory.rglob("*") if path.is_file()}


def dump(database: Path) -> list[str]:
    with contextlib.closing(sqlite3.connect(database)) as connection:
        return list(connection.iterdump())


class FrozenKeyspace:
    """The keys that a build wrote to etcd, with the methods of Keyspace that a store calls."""

    prefix = "/kubefort/test/"

    def __init__(self, file: Path) -> None:
        self.values = {name: base64.b64decode(value) for name, value in json.loads(file.read_text()).items()}

    def get(self, name: str) -> bytes:
        return self.values.get(name, b"")

    def write(self, only_if: Mapping[str, bytes], put: Mapping[str, bytes], delete: object = None) -> bool:
        self.values.update(put)
        return True

    async def in_thread[T](self, work: Callable[[], T]) -> T:
        return work()


@contextlib.contextmanager
def leader(keys: FrozenKeyspace, file: Path) -> Iterator[EtcdStore]:
    """Yield a new replica that has read the log, and may write."""
    with contextlib.closing(EtcdStore(file, cast(Any, keys), b"k" * 32)) as store:
        store.catch_up()
        store.leadership = cast(Any, SimpleNamespace(is_held=True, fence={}))
        yield store


def check_records(build: str, records: Records) -> None:
    """Check what a restore keeps too: settings, hosts, operators and history."""
    record = records.require_cluster()
    assert record.cluster.component("kube-apiserver").extra_args == {"event-ttl": "2h"}
    assert record.cluster.etcd_snapshots.retention == 2
    assert record.cluster.store == "sqlite"
    assert record.key_versions == {"service-account": 2}

    assert [host.name for host in records.hosts()] == HOSTS
    assert [host.role for host in records.hosts()] == 3 * ["control-plane"] + 2 * ["worker"]
    worker = records.require_host("w1")
    assert (worker.address, worker.labels, REBOOT.of(worker).step) == ("192.0.2.4", {"team": "blue"}, "done")
    assert all(records.spec(name) for name in HOSTS)

    operators = {operator.name: operator for operator in records.operators()}
    assert {name: operator.role for name, operator in operators.items()} == {"admin": "admin", "alice": "operator"}
    assert operators["alice"].key_hashes == (ALICE_KEY_HASHES[build],)

    operations = records.operations()
    assert [operation.state.id for operation in operations] == [*SUCCEEDED[build], UNFINISHED[build]]
    assert {operation.state.status for operation in operations[:-1]} == {"succeeded"}
    kinds = operation_types(FEATURES)
    for operation in operations:
        journal.arguments_of(operation, kinds[operation.state.kind].arguments)
    assert [event.host for _, event in records.events() if event.reason == "HostEnrolled"] == HOSTS


@pytest.mark.parametrize("build", READABLE)
async def test_the_state_in_sqlite_opens(build: str, tmp_path: Path) -> None:
    with opened(build, tmp_path) as coordinator:
        check_records(build, coordinator.records)
        assert [token.role for token in coordinator.records.tokens() if token.uses_left] == ["worker"]
        assert coordinator.pki.ca_cert_hash == CA_CERT_HASHES[build]
        assert coordinator.pki.has_key("service-account", 2)
        entries = await coordinator.audit.read("operator/admin", 0.0, (math.inf, ""), 100)
        assert [entry.details["name"] for entry in entries if entry.action == "CreateOperator"] == ["alice"]
        assert backup_coverage.last_backup(coordinator.directory, coordinator.records) is not None


@pytest.mark.parametrize("build", READABLE)
async def test_the_state_in_etcd_opens_and_followers_get_the_result(build: str, tmp_path: Path) -> None:
    state = unpack(build, tmp_path)
    keys = FrozenKeyspace(tmp_path / "etcd.json")
    with leader(keys, tmp_path / "leader.db") as store, contextlib.closing(Coordinator(state, store)):
        await store.durable()
    with leader(keys, tmp_path / "follower.db") as store:
        check_records(build, Records(store))


@pytest.mark.parametrize("build", SNAPSHOTS)
def test_the_snapshots_decrypt(build: str, tmp_path: Path) -> None:
    with opened(build, tmp_path) as coordinator:
        usable = snapshots.usable(coordinator)
        assert [snapshot.name for snapshot in usable] == SNAPSHOTS[build]
        for snapshot in usable:
            plain = tmp_path / f"{snapshot.name}.db"
            backup_file.decrypt_snapshot(snapshots.path(coordinator, snapshot), plain, coordinator.pki.snapshot_key)
            assert files.sha256(plain) == snapshot.data_sha256


@pytest.mark.parametrize("build", ["59e3aacb", "28b4e52f"])
def test_the_backup_restores(build: str, tmp_path: Path) -> None:
    unpack(build, tmp_path)
    secret = (tmp_path / "backup-secret.txt").read_text()
    restored = tmp_path / "restored"
    assert restore_backup(restored, tmp_path / "backup.tar", secret, "192.0.2.99") == CA_CERT_HASHES[build]
    with contextlib.closing(Coordinator(restored)) as coordinator:
        check_records(build, coordinator.records)
        assert coordinator.records.require_operation("upgrade-10").state.status == "paused"
        backup_file.decrypt_snapshot(tmp_path / "backup.tar", tmp_path / "etcd.db", coordinator.pki.snapshot_key)


@pytest.mark.parametrize("build", [*READABLE, "d3b8c8b4"])
def test_the_spec_of_an_agent_opens(build: str, tmp_path: Path) -> None:
    unpack(build, tmp_path)
    spec = decode_stored((tmp_path / "spec.json").read_bytes(), "spec.json")
    assert (spec.node.name, spec.stage) == ("cp1", "node")
    assert spec.cluster.component("kube-apiserver").extra_args == {"event-ttl": "2h"}


@pytest.mark.parametrize("build", ["28b4e52f", WITHOUT_SNAPSHOTS])
def test_the_pod_network_stays_installed(build: str, tmp_path: Path) -> None:
    with opened(build, tmp_path) as coordinator:
        (addon,) = coordinator.records.require_cluster().cluster.addons
        (installed,) = ADDON_TABLE.all(coordinator.records)
        assert addon.name == installed.name == "pod-network"
        assert [(reference.kind, reference.name) for reference in installed.objects] == [("Namespace", "net")]
        (manifest,) = addon.manifests
        assert coordinator.pki.stored_file(manifest)


@pytest.mark.parametrize("build", ["28b4e52f", WITHOUT_SNAPSHOTS])
@pytest.mark.parametrize("has_addon_or_snapshot", [True, False])
def test_no_newer_default_is_turned_on(build: str, tmp_path: Path, *, has_addon_or_snapshot: bool) -> None:
    state = unpack(build, tmp_path)
    if not has_addon_or_snapshot:
        with contextlib.closing(sqlite3.connect(state / "kubefort.db")) as connection, connection:
            connection.execute("DELETE FROM documents WHERE kind IN ('addon', 'snapshot')")
    with contextlib.closing(Coordinator(state)) as coordinator:
        records = coordinator.records
        cluster = records.require_cluster().cluster
        assert (cluster.store, cluster.dead_host_seconds) == ("sqlite", 0)
        assert records.require_operation(UNFINISHED[build]).arguments["maxUnavailable"] == "1"
        bootstrap = records.require_operation("bootstrap-1")
        requested = journal.arguments_of(bootstrap, operation_types(FEATURES)["bootstrap"].arguments).cluster
        assert (requested.store, requested.dead_host_seconds) == ("sqlite", 0)


def test_a_default_that_the_build_had_stays_on(tmp_path: Path) -> None:
    with opened("59e3aacb", tmp_path) as coordinator:
        assert coordinator.records.require_cluster().cluster.dead_host_seconds == 3


def test_unfinished_work_keeps_its_progress(tmp_path: Path) -> None:
    with opened(WITHOUT_SNAPSHOTS, tmp_path) as coordinator:
        records = coordinator.records
        rotation = records.require_cluster().rotation
        assert rotation is not None
        assert (rotation.keys, rotation.done) == (("front-proxy",), "accept")
        assert records.require_operation("reboot-13").state.phases[0].status == "running"
        assert REBOOT.of(records.require_host("w1")).unresolved == ("/run/reboot-required exists",)
        assert records.require_operation("configure-4").arguments["fields"] == {"etcd_snapshots": {"retention": 2}}


def test_a_phase_of_a_rewritten_operation_does_not_count(tmp_path: Path) -> None:
    state = unpack(WITHOUT_SNAPSHOTS, tmp_path)
    with contextlib.closing(SqliteStore(state / "kubefort.db")) as store:
        for _, phase in edit(store, "phase"):
            phase["base"] += 1
    with contextlib.closing(Coordinator(state)) as coordinator:
        assert coordinator.records.require_operation("reboot-13").state.phases[0].status == "pending"


def test_a_baseline_with_unready_workloads_opens(tmp_path: Path) -> None:
    state = unpack("59e3aacb", tmp_path)
    baseline = {"readyPods": {"Deployment default/web": 1}, "nodes": ["w2"]}
    with contextlib.closing(SqliteStore(state / "kubefort.db")) as store:
        for _, cluster in edit(store, "cluster"):
            cluster["healthBaseline"] = baseline
        for _, operation in edit(store, "operation", "upgrade-10"):
            operation["toleratedProblems"] = baseline
    with contextlib.closing(Coordinator(state)) as coordinator:
        records = coordinator.records
        for kept in (
            records.require_cluster().health_baseline,
            rollout_records.of(records, "upgrade-10").tolerated_problems,
        ):
            assert msgspec.to_builtins(kept) == {"nodes": ("w2",)}


@pytest.mark.parametrize("build", REFUSED)
def test_state_that_cannot_be_converted_is_refused_untouched(build: str, tmp_path: Path) -> None:
    state = unpack(build, tmp_path)
    before = digests(state)
    with pytest.raises(Refused) as refusal:
        Coordinator(state)
    assert build in refusal.value.hint
    assert digests(state) == before


@pytest.mark.parametrize("build", REFUSED)
async def test_such_state_in_etcd_is_refused_untouched(build: str, tmp_path: Path) -> None:
    state = unpack(build, tmp_path)
    keys = FrozenKeyspace(tmp_path / "etcd.json")
    before = dict(keys.values)
    with pytest.raises(Refused) as refusal, leader(keys, tmp_path / "leader.db") as store:
        Coordinator(state, store)
    assert build in refusal.value.hint
    assert keys.values == before


@pytest.mark.parametrize("forgotten", ["copies", "records"])
def test_either_trace_of_a_snapshot_in_the_old_file_format_is_refused(forgotten: str, tmp_path: Path) -> None:
    with contextlib.closing(SqliteStore(unpack("d3b8c8b4", tmp_path) / "kubefort.db")) as store:
        if forgotten == "copies":
            for _, host in edit(store, "host"):
                host.pop("snapshots", None)
        else:
            for name, _ in store.items("snapshot"):
                store.delete("snapshot", name)
        with pytest.raises(Refused):
            v1.migrate_store(store)


@pytest.mark.parametrize("build", REFUSED)
def test_a_backup_in_the_old_file_format_is_refused(build: str, tmp_path: Path) -> None:
    unpack(build, tmp_path)
    secret = (tmp_path / "backup-secret.txt").read_text()
    with pytest.raises(InvalidInput):
        restore_backup(tmp_path / "restored", tmp_path / "backup.age", secret, "192.0.2.99")
    assert not (tmp_path / "restored").exists()


@pytest.mark.parametrize("number", [1, 2])
@pytest.mark.parametrize("name", ["sqlite", "etcd", "self-upgrade"])
def test_the_later_formats_with_the_same_label_do_not_change(number: int, name: str, tmp_path: Path) -> None:
    formats.FrozenCluster(number, name).unpack(tmp_path)
    databases = list(tmp_path.rglob("*.db"))
    assert databases
    for database in databases:
        before = dump(database)
        with contextlib.closing(SqliteStore(database)) as store:
            v1.migrate_store(store)
        assert dump(database) == before
