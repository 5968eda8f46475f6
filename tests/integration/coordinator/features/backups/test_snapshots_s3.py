"""Uploading etcd snapshots to an S3 server on loopback (moto), and downloading them."""

from collections.abc import Iterator
from pathlib import Path

import grpc
import msgspec
import pytest
from kubefort import findings
from kubefort.diagnosis.cluster import diagnose
from kubefort.model import document
from kubefort.model.operations.etcd_operation import FetchSnapshotArguments, SnapshotArguments
from kubefort.model.operations.operation import ConfigureArguments, OperationState
from kubefort.model.settings import host_files
from kubefort.model.settings.cluster import S3, EtcdSnapshots, Proxy
from kubefort.redaction import sources
from kubefort.v1 import fleet_pb2
from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.api.overview import Overviews
from kubefort_coordinator.core.engine.phase import Done
from kubefort_coordinator.features.backups import backup_file, snapshots, snapshots_s3
from kubefort_coordinator.features.backups.feature import Backups
from kubefort_coordinator.features.backups.records import SNAPSHOT_TABLE, require_snapshot
from minio import Minio

from tests.support.coordinator.operators import status_of
from tests.support.coordinator.running import Running
from tests.support.servers import s3
from tests.support.servers.registry import Reply, serving


@pytest.fixture(scope="module")
def store() -> Iterator[S3]:
    with s3.serving() as settings:
        yield settings


async def do(running: Running, kind: str, arguments: object) -> OperationState:
    return await running.end((await running.start(kind, arguments)).id)


async def use(running: Running, store: S3, keys: str = s3.CREDENTIALS) -> None:
    (running.world.coordinator.directory / "s3-credentials").write_text(keys)
    change = ConfigureArguments(fields={"etcd_snapshots": EtcdSnapshots(retention=2, s3=store)})
    assert (await do(running, "configure", change)).status == "succeeded"


async def save(running: Running, name: str) -> str:
    """Save a snapshot and return the operation's warnings."""
    state = await do(running, "etcd-snapshot", SnapshotArguments(name))
    assert state.status == "succeeded"
    return state.phases[-1].warnings


async def test_latest_snapshots_are_kept_and_can_be_fetched_without_a_record(running: Running, store: S3) -> None:
    await running.bootstrap()
    await use(running, store)
    coordinator = running.world.coordinator
    assert [await save(running, "") for _ in range(3)] == [""] * 3
    older, newest = SNAPSHOT_TABLE.all(coordinator.records)
    for record in SNAPSHOT_TABLE.all(coordinator.records):
        snapshots.path(coordinator, record).unlink()
        SNAPSHOT_TABLE.delete(coordinator.records, record.name)
    await snapshots_s3.upload(coordinator)
    listed = await running.start("etcd-snapshot-fetch", FetchSnapshotArguments(), dry_run=True)
    assert listed.warnings[0].endswith(f"has {older.name}, {newest.name}")
    assert (await do(running, "etcd-snapshot-fetch", FetchSnapshotArguments())).status == "succeeded"
    (back,) = SNAPSHOT_TABLE.all(coordinator.records)
    assert (back.name, back.data_sha256, back.uploaded) == (newest.name, newest.data_sha256, True)
    assert (await do(running, "etcd-snapshot-fetch", FetchSnapshotArguments("a"))).status == "failed"


async def failure(running: Running, name: str) -> str:
    """Save a snapshot that cannot be uploaded, check that the cluster keeps it, and return the error."""
    state = await do(running, "etcd-snapshot", SnapshotArguments(name))
    newest = snapshots.usable(running.world.coordinator)[-1]
    assert (state.status, state.phases[-1].status, newest.uploaded) == ("failed", "failed", False)
    assert newest.name in state.error
    return f"{state.error}; {state.hint}"


def reasons(running: Running) -> set[str]:
    overview = Overviews(running.world.coordinator, running.world.server.runner).overview()
    return {finding.reason for finding in diagnose(overview)} & {"OperationFailed", "SnapshotNotUploaded"}


async def test_a_save_fails_if_its_upload_does_and_the_next_one_catches_up(running: Running, store: S3) -> None:
    await running.bootstrap()
    await use(running, S3("backups", "http://127.0.0.1:1"))
    assert "Connection refused" in await failure(running, "a")
    await use(running, S3("nothing", store.endpoint))
    assert "NoSuchBucket" in await failure(running, "")
    await use(running, store, keys="very-secret")
    error = await failure(running, "c")
    assert ("has no keys" in error, "very-secret" in error) == (True, False)
    (running.world.coordinator.directory / "s3-credentials").unlink()  # as if it were on a host that does not lead
    assert "credentialsFile" in await failure(running, "d")
    assert reasons(running) == {"OperationFailed", "SnapshotNotUploaded"}

    await use(running, store)
    assert await save(running, "d") == "", "the same command finishes the upload"
    assert len(await snapshots_s3.stored(running.world.coordinator)) == 4
    assert await save(running, "") == ""
    assert reasons(running) == set()


async def test_a_store_that_is_down_is_only_a_finding_for_the_schedule_and_an_upgrade(running: Running) -> None:
    await running.bootstrap()
    coordinator = running.world.coordinator
    await use(running, S3("backups", "http://127.0.0.1:1"))
    state = await do(running, "etcd-snapshot", SnapshotArguments(scheduled=True))
    assert (state.status, reasons(running)) == ("succeeded", {"SnapshotNotUploaded"})
    *_, upload = Backups().phases(coordinator, hooks.BeforeUpgrade())
    outcome = await upload.run(coordinator)
    assert isinstance(outcome, Done)
    assert "Connection refused" in outcome.warnings


async def test_the_keys_from_cluster_yaml_stay_with_the_coordinators(running: Running, store: S3) -> None:
    async def use_stored(content: str) -> str:
        reference = coordinator.pki.store_file(content.encode())
        await use(running, msgspec.structs.replace(store, credentials_file=reference), keys="not used")
        return host_files.secret_name(reference)

    await running.bootstrap()
    coordinator = running.world.coordinator
    await use_stored(s3.CREDENTIALS.replace("very-secret", "replaced"))
    name = await use_stored(f"{s3.CREDENTIALS}aws_session_token = a-temporary-token\n")
    assert await save(running, "a") == ""
    assert coordinator.pki.stored_files() == {name}
    assert {b"very-secret", b"a-temporary-token"} <= set(sources.of_coordinator(coordinator.directory))
    assert f"secrets/{name}" in backup_file.contents(coordinator.directory)
    for host in running.world.hosts:
        assert b"credentialsFile" not in document.encode(coordinator.publisher.spec(host.name))
        async with host.stub() as stub:
            status = await status_of(stub.FetchSecret(fleet_pb2.FetchSecretRequest(name=name)))
        assert status is grpc.StatusCode.PERMISSION_DENIED


async def test_a_new_cluster_of_the_same_coordinator_leaves_the_snapshots_of_the_old_one(
    running: Running, store: S3
) -> None:
    await running.bootstrap()
    await use(running, store)
    coordinator = running.world.coordinator
    created = coordinator.records.require_cluster()
    coordinator.records.put_cluster(msgspec.structs.replace(created, id=""))  # 0.1.0 has created the old one
    await save(running, "")
    old_directory = snapshots_s3.bucket(coordinator)
    old_objects = await old_directory.contents()
    assert old_directory.directory == f"{created.cluster.name}-{coordinator.pki.fleet_id}"

    coordinator.records.put_cluster(msgspec.structs.replace(coordinator.records.require_cluster(), id=created.id))
    for _ in range(3):
        await save(running, "")
    assert await old_directory.contents() == old_objects


async def test_only_the_clusters_old_unfinished_uploads_are_aborted(running: Running, store: S3) -> None:
    def unfinished_keys() -> set[str]:
        return {upload.object_name for upload in client._list_multipart_uploads(store.bucket).uploads}

    await running.bootstrap()
    await use(running, store)
    bucket = snapshots_s3.bucket(running.world.coordinator)
    client = Minio(store.endpoint.removeprefix("http://"), "kubefort", "very-secret", secure=False)
    own_key = f"prod/{bucket.directory}/killed.tar"
    foreign_key = f"prod/{bucket.directory}-restored-20270101T000000Z/killed.tar"
    for key in (own_key, foreign_key):
        client._create_multipart_upload(store.bucket, key, {})

    await bucket.abort_uploads(begun_before=0.0)
    assert unfinished_keys() == {own_key, foreign_key}
    assert await save(running, "a") == ""  # moto dates every upload in 2010
    assert unfinished_keys() == {foreign_key}


async def test_doctor_reports_large_snapshots_that_never_expire(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await running.bootstrap()
    coordinator = running.world.coordinator
    for name in ("", "named"):
        await save(running, name)
    assert not await Backups().findings(coordinator, ())
    size = require_snapshot(coordinator.records, "named").size
    monkeypatch.setattr(findings, "LARGE_BYTES", size + 1)
    assert not await Backups().findings(coordinator, ()), "a snapshot that expires does not count"
    monkeypatch.setattr(findings, "LARGE_BYTES", size)
    (finding,) = await Backups().findings(coordinator, ())
    assert finding.reason == "SnapshotsLarge"
    assert "named" in finding.message

    # A coordinator that was restored from an older backup has no record, but the hosts keep their copies.
    snapshots.path(coordinator, require_snapshot(coordinator.records, "named")).unlink()
    SNAPSHOT_TABLE.delete(coordinator.records, "named")
    assert await Backups().findings(coordinator, ()) == [finding]


async def test_named_snapshots_stay_in_the_store_even_without_a_record(running: Running, store: S3) -> None:
    await running.bootstrap()
    await use(running, store)
    coordinator = running.world.coordinator
    await save(running, "before-migration")
    SNAPSHOT_TABLE.delete(coordinator.records, "before-migration")  # as after a restore from an older backup
    for name in ("a", "b", "", "", ""):
        await save(running, name)
    stored = await snapshots_s3.stored(coordinator)
    assert ({"before-migration", "a", "b"} <= {*stored}, len(stored)) == (True, 5)


async def test_an_object_in_the_store_is_not_overwritten(running: Running, store: S3, tmp_path: Path) -> None:
    await running.bootstrap()
    await use(running, store)
    coordinator, earlier = running.world.coordinator, tmp_path / "a.tar"
    earlier.write_bytes(b"an earlier snapshot")
    await snapshots_s3.bucket(coordinator).put(earlier)
    await failure(running, "a")
    assert (await snapshots_s3.stored(coordinator))["a"].size == earlier.stat().st_size
    assert await save(running, "b"), "the conflict is only a warning for a snapshot that is uploaded"


async def test_an_upload_that_was_not_recorded_is_recognised(running: Running, store: S3) -> None:
    await running.bootstrap()
    await use(running, store)
    await save(running, "a")
    records = running.world.coordinator.records
    SNAPSHOT_TABLE.put(records, msgspec.structs.replace(require_snapshot(records, "a"), uploaded=False))
    await snapshots_s3.upload(running.world.coordinator)
    assert require_snapshot(records, "a").uploaded


async def test_delete_removes_one_snapshot_everywhere(running: Running, store: S3) -> None:
    await running.bootstrap()
    await use(running, store)
    coordinator = running.world.coordinator
    for name in "ab":
        await save(running, name)
    assert (await do(running, "etcd-snapshot-delete", {"name": "a"})).status == "succeeded"
    (left,) = SNAPSHOT_TABLE.all(coordinator.records)
    assert [*await snapshots_s3.stored(coordinator)] == ["b"]
    assert [*snapshots.directory(coordinator).glob("*.tar")] == [snapshots.path(coordinator, left)]
    assert {coordinator.publisher.spec(host.name).snapshots for host in coordinator.hosts.control_planes()} == {
        (left.artifact,)
    }


async def test_foreign_object_in_the_store_is_rejected(running: Running, store: S3, tmp_path: Path) -> None:
    await running.bootstrap()
    await use(running, store)
    await save(running, "a")
    forged = tmp_path / "forged.tar"
    forged.write_bytes(b"etcd" * 256)
    await snapshots_s3.bucket(running.world.coordinator).put(forged)
    state = await do(running, "etcd-snapshot-fetch", FetchSnapshotArguments("forged"))
    assert (state.status, "decrypted" in state.error) == ("failed", True)


async def test_store_is_reached_through_the_clusters_proxy(running: Running) -> None:
    await running.bootstrap()
    coordinator, empty = running.world.coordinator, b"<ListBucketResult><Name>backups</Name></ListBucketResult>"
    await use(running, S3("backups", "http://store.invalid", "a"))
    with serving(lambda _: Reply(body=empty)) as proxy:
        change = ConfigureArguments(fields={"proxy": Proxy(http_proxy=proxy.url)})
        assert (await do(running, "configure", change)).status == "succeeded"
        assert await snapshots_s3.stored(coordinator) == {}
    assert proxy.requests[-1].path.startswith("http://store.invalid/backups")
