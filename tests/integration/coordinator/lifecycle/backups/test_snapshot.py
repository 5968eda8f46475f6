"""etcd snapshots: saved from a real member, verified with a real etcdutl, and replicated to hosts."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from kubefort.errors import InvalidInput, KubefortError, Unavailable
from kubefort.model.operations.etcd_operation import SnapshotArguments, VerifySnapshotArguments
from kubefort.model.settings.cluster import Cluster, EtcdSnapshots
from kubefort.system import etcdutl
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import ClusterRecord
from kubefort_coordinator.lifecycle.backups import backup_file, schedule, snapshot_contents, snapshots
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_TABLE, require_snapshot
from kubefort_coordinator.registry import with_features

from tests.explore.bundles import bundle
from tests.support.servers import binaries
from tests.support.servers.etcd import Members
from tests.support.servers.processes import eventually


@pytest.fixture
async def real(tmp_path: Path) -> AsyncIterator[Coordinator]:
    """Provide a coordinator whose only etcd member is a real one on loopback."""
    coordinator, members = with_features(Coordinator(tmp_path / "state")), Members(tmp_path)
    settings = EtcdSnapshots(retention=2)
    record = ClusterRecord(Cluster("v1.36.2", etcd_snapshots=settings), first="cp1", bootstrapped=True)
    coordinator.records.put_cluster(record)
    coordinator.bundles.add(bundle(tmp_path / "bundle", etcdutl=binaries.etcd_restore_tool().read_bytes()))
    coordinator.etcd = lambda *_: members.client(0)  # type: ignore[method-assign]
    process = members.start(0)
    try:
        async with members.client(0) as client:
            await eventually(client.members, process, but=Unavailable)
            for number in range(5):
                await client.put(f"/registry/{number}", b"x" * 5000)
        yield coordinator
    finally:
        process.kill()
        coordinator.close()


def files(coordinator: Coordinator) -> list[str]:
    """Return every file in the snapshot directory, which reveals any unencrypted leftovers."""
    return sorted(path.name for path in snapshots.directory(coordinator).rglob("*") if path.is_file())


async def test_snapshot_of_a_real_member_is_verified_and_encrypted(real: Coordinator) -> None:
    record = await snapshots.create(real)
    assert record.keys >= 5  # etcdutl before 3.6 also counts its own metadata
    assert (record.revision, record.verified > 0) == (6, True)
    assert record.size < record.data_size
    assert b"/registry" not in snapshots.path(real, record).read_bytes()
    await snapshots.verify(real, record)
    assert files(real) == [record.artifact.name]


async def test_a_plain_file_is_recognised_by_its_digest(real: Coordinator, tmp_path: Path) -> None:
    own = await snapshots.create(real, "a")
    backup_file.decrypt_snapshot(snapshots.path(real, own), tmp_path / "plain.db", real.pki.snapshot_key)
    snapshots.path(real, own).unlink()
    added = await snapshots.add(real, tmp_path / "plain.db")
    assert (added.name, added.created, snapshots.usable(real)) == ("a", own.created, [added])


async def test_an_import_is_described_by_the_latest_values_in_the_file(real: Coordinator, tmp_path: Path) -> None:
    config = "/registry/configmaps/kube-system/kubeadm-config"
    async with real.etcd() as etcd:
        for number in range(300):  # enough for branch pages
            await etcd.put(
                f"/registry/secrets/default/{number % 100}", b"k8s:enc:secretbox:v1:key%d:" % (number // 100)
            )
        await etcd.put("/registry/secrets/deleted/a", b"k8s:enc:secretbox:v1:deleted:")
        await etcd.delete_prefix("/registry/secrets/deleted/")
        await etcd.put(config, b"\nkubernetesVersion: v1.31.0\n")
        await etcd.put(config, b"\nkubernetesVersion: v1.32.1\n")
        await etcd.put("/registry/configmaps/default/a", b"k8s:enc:secretbox:v1:forged:\nkubernetesVersion: v1.9.0\n")
    own = await snapshots.create(real, "a")
    backup_file.decrypt_snapshot(snapshots.path(real, own), tmp_path / "plain.db", real.pki.snapshot_key)
    await snapshots.delete(real, "a")
    added = await snapshots.add(real, tmp_path / "plain.db")
    assert (added.kubernetes_version, added.encryption_keys) == ("v1.32.1", ("secretbox:key2",))
    content = (tmp_path / "plain.db").read_bytes()
    for size in (0, 20, 5000, 8192):
        (tmp_path / "plain.db").write_bytes(content[:size])
        assert snapshot_contents.read(tmp_path / "plain.db") == snapshot_contents.SnapshotContents()


async def test_a_damaged_snapshot_is_marked_bad_and_kept_until_it_expires(real: Coordinator) -> None:
    _, second, third = [await snapshots.create(real) for _ in range(3)]
    assert SNAPSHOT_TABLE.all(real.records) == [second, third]
    file = snapshots.path(real, third)
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    file.write_bytes(content)
    with pytest.raises(KubefortError):
        await snapshots.verify(real, third)
    assert require_snapshot(real.records, third.name).verified == 0
    fourth = await snapshots.create(real)
    assert files(real) == [each.artifact.name for each in (second, third, fourth)]
    fifth = await snapshots.create(real)
    assert files(real) == [fourth.artifact.name, fifth.artifact.name]


async def test_a_failing_verifier_does_not_mark_an_intact_snapshot_bad(real, tmp_path, monkeypatch):
    record, tool = await snapshots.create(real), tmp_path / "failing-etcdutl"
    monkeypatch.setattr(snapshots, "restore_tool", lambda _: tool)
    monkeypatch.setattr(etcdutl, "TIMEOUT_S", 0.3)
    no_space = "echo no space left on device >&2; exit 1"
    for script in ("kill -KILL $$", "kill -TERM $$", no_space, "sleep 60", "echo garbage"):
        tool.write_text(f"#!/bin/sh\n{script}\n")
        tool.chmod(0o755)
        with pytest.raises(KubefortError):
            await snapshots.verify(real, record)
        assert require_snapshot(real.records, record.name) == record, script


def test_snapshots_are_replicated_to_every_control_plane_host(simulate):
    cluster = simulate(3, 2)
    cluster.use_real("kubefort_coordinator.lifecycle.backups.snapshots.check")
    coordinator = cluster.coordinator
    assert not schedule.snapshot_due(coordinator)
    cluster.wait(schedule.FIRST_AFTER_S)
    assert schedule.snapshot_due(coordinator)
    state = cluster.run("etcd-snapshot", SnapshotArguments("before"))
    assert (state.status, state.error, state.requested_by) == ("succeeded", "", "operator/admin")
    assert not schedule.snapshot_due(coordinator)
    (record,) = SNAPSHOT_TABLE.all(coordinator.records)
    assert [host.spec.snapshots for host in cluster.hosts] == [(record.artifact,)] * 3 + [()] * 2
    assert cluster.run("etcd-snapshot-verify", VerifySnapshotArguments("before")).status == "succeeded"
    snapshots.path(coordinator, record).unlink()
    state = cluster.run("etcd-snapshot-verify", VerifySnapshotArguments("before"))
    assert (state.status, "is missing" in state.error) == ("failed", True)
    assert schedule.snapshot_due(coordinator)


def test_argument_of_one_operator_cannot_control_the_terminal_of_another(cluster):
    state = cluster.run("etcd-snapshot", SnapshotArguments(file="/\x1b[2J"))
    assert "\\x1b[2J" in state.error
    assert "".join((state.title, state.error, *(phase.title for phase in state.phases))).isprintable()
    with pytest.raises(InvalidInput, match="null byte"):
        cluster.start("etcd-snapshot", SnapshotArguments(file="/\0"))
