"""Copies of etcd's data go to an S3 server on loopback (moto's), and come back."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from kubefort.model.cluster import S3, EtcdSnapshots
from kubefort.model.operation import ConfigureArguments, FetchSnapshotArguments, OperationState, SnapshotArguments
from kubefort_coordinator import offsite, snapshots
from minio import Minio
from moto.moto_server.threaded_moto_server import ThreadedMotoServer

from tests.integration.coordinator.running import ENTRIES, Running, running

__all__ = ["running"]

KEYS = "[default]\naws_access_key_id = kubefort\naws_secret_access_key = very-secret\n"


@pytest.fixture(scope="module")
def store() -> Iterator[S3]:
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    address = f"127.0.0.1:{server.get_host_and_port()[1]}"
    Minio(address, "kubefort", "very-secret", secure=False).make_bucket("backups")
    yield S3("backups", f"http://{address}", prefix="prod/")
    server.stop()


async def do(running: Running, kind: str, arguments: object) -> OperationState:
    return await running.end((await running.start(kind, arguments)).id)


async def use(running: Running, store: S3, keys: str = KEYS) -> None:
    (running.world.coordinator.folder / "s3-credentials").write_text(keys)
    change = ConfigureArguments(tuple(each.name for each in ENTRIES), snapshots=EtcdSnapshots(retention=2, s3=store))
    assert (await do(running, "configure", change)).status == "succeeded"


async def save(running: Running, name: str) -> str:
    """What it warns of."""
    state = await do(running, "etcd-snapshot", SnapshotArguments(name))
    assert state.status == "succeeded"
    return state.phases[-1].warnings


async def test_the_newest_are_kept_and_come_back_to_a_coordinator_that_knows_none(running: Running, store: S3) -> None:
    await running.bootstrap()
    await use(running, store)
    coordinator = running.world.coordinator
    assert [await save(running, name) for name in "abc"] == [""] * 3
    newest = coordinator.records.need_snapshot("c")
    for record in coordinator.records.snapshots():
        snapshots.path(coordinator, record).unlink()
        coordinator.records.delete_snapshot(record.name)
    await offsite.upload(coordinator)
    listed = await running.start("etcd-snapshot-fetch", FetchSnapshotArguments(), dry_run=True)
    assert listed.warnings[0].endswith("has b, c")
    assert (await do(running, "etcd-snapshot-fetch", FetchSnapshotArguments())).status == "succeeded"
    (back,) = coordinator.records.snapshots()
    assert (back.name, back.data_sha256, back.uploaded) == ("c", newest.data_sha256, True)
    assert (await do(running, "etcd-snapshot-fetch", FetchSnapshotArguments("a"))).hint == "it has b, c"


async def test_a_store_that_fails_stops_nothing_and_is_made_up_for(running: Running, store: S3) -> None:
    await running.bootstrap()
    await use(running, S3("backups", "http://127.0.0.1:1"))
    assert "Connection refused" in await save(running, "a")
    await use(running, S3("nothing", store.endpoint))
    assert "NoSuchBucket" in await save(running, "b")
    await use(running, store, keys="very-secret")
    said = await save(running, "c")
    assert ("has no keys" in said, "very-secret" in said) == (True, False)
    await use(running, store)
    assert await save(running, "d") == ""
    assert [*await offsite.stored(running.world.coordinator)] == ["c", "d"]


async def test_what_somebody_else_put_there_is_not_taken(running: Running, store: S3, tmp_path: Path) -> None:
    await running.bootstrap()
    await use(running, store)
    await save(running, "a")
    forged = tmp_path / "forged.db.gz.age"
    forged.write_bytes(b"etcd" * 256)
    await offsite.bucket(running.world.coordinator).put(forged)
    state = await do(running, "etcd-snapshot-fetch", FetchSnapshotArguments("forged"))
    assert (state.status, "cannot be decrypted" in state.error) == ("failed", True)
