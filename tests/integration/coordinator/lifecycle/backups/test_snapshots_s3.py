"""Uploading etcd snapshots to an S3 server on loopback (moto), and downloading them."""

import socket

import msgspec
import pytest
from kubefort import findings
from kubefort.errors import Refused
from kubefort.model import document
from kubefort.model.operations.etcd_operation import DeleteSnapshotArguments, FetchSnapshotArguments, SnapshotArguments
from kubefort.model.operations.operation import ConfigureArguments
from kubefort.model.settings import host_files
from kubefort.model.settings.cluster import S3, EtcdSnapshots, Proxy
from kubefort.redaction import sources
from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.engine.phase import Done
from kubefort_coordinator.lifecycle.backups import backup_file, snapshots, snapshots_s3
from kubefort_coordinator.lifecycle.backups.feature import Backups
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_TABLE, require_snapshot
from minio import Minio

from tests.explore import callers
from tests.support.servers import s3
from tests.support.servers.registry import Reply, serving


@pytest.fixture(scope="module")
def server():
    with s3.serving() as settings:
        yield settings


@pytest.fixture
def store(server):
    """Yield an empty store. All copies of a simulated cluster have the same directory in it."""
    yield server
    s3.empty(server)


@pytest.fixture
def store_that_is_down():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        yield S3("backups", f"http://127.0.0.1:{closed.getsockname()[1]}")


def use(cluster, store, keys=s3.CREDENTIALS):
    (cluster.coordinator.directory / "s3-credentials").write_text(keys)
    change = ConfigureArguments(fields={"etcd_snapshots": EtcdSnapshots(retention=2, s3=store)})
    assert cluster.run("configure", change).status == "succeeded"


def save(cluster, name):
    """Save a snapshot and return the operation's warnings."""
    state = cluster.run("etcd-snapshot", SnapshotArguments(name))
    assert state.status == "succeeded", state.error
    return state.phases[-1].warnings


def test_latest_snapshots_are_kept_and_can_be_fetched_without_a_record(cluster, store):
    use(cluster, store)
    coordinator = cluster.coordinator
    assert [save(cluster, "") for _ in range(3)] == [""] * 3
    older, newest = SNAPSHOT_TABLE.all(coordinator.records)
    for record in SNAPSHOT_TABLE.all(coordinator.records):
        snapshots.path(coordinator, record).unlink()
        SNAPSHOT_TABLE.delete(coordinator.records, record.name)
    cluster.do(snapshots_s3.upload(coordinator))
    listed = cluster.start("etcd-snapshot-fetch", FetchSnapshotArguments(), dry_run=True)
    assert listed.warnings[0].endswith(f"has {older.name}, {newest.name}")
    assert cluster.run("etcd-snapshot-fetch", FetchSnapshotArguments()).status == "succeeded"
    (back,) = SNAPSHOT_TABLE.all(coordinator.records)
    assert (back.name, back.data_sha256, back.uploaded) == (newest.name, newest.data_sha256, True)
    assert cluster.run("etcd-snapshot-fetch", FetchSnapshotArguments("a")).status == "failed"


def failure(cluster, name):
    """Save a snapshot that cannot be uploaded, check that the cluster keeps it, and return the error."""
    state = cluster.run("etcd-snapshot", SnapshotArguments(name))
    newest = snapshots.usable(cluster.coordinator)[-1]
    assert (state.status, state.phases[-1].status, newest.uploaded) == ("failed", "failed", False)
    assert newest.name in state.error
    return f"{state.error}; {state.hint}"


def reasons(cluster):
    overview = callers.overview(cluster)
    return {finding.reason for finding in overview.findings} & {"OperationFailed", "SnapshotNotUploaded"}


def test_a_save_fails_if_its_upload_does_and_the_next_one_catches_up(cluster, store, store_that_is_down):
    use(cluster, store_that_is_down)
    assert "Connection refused" in failure(cluster, "a")
    use(cluster, S3("nothing", store.endpoint))
    assert "NoSuchBucket" in failure(cluster, "")
    use(cluster, store, keys="very-secret")
    error = failure(cluster, "c")
    assert ("has no keys" in error, "very-secret" in error) == (True, False)
    (cluster.coordinator.directory / "s3-credentials").unlink()  # as if it were on a host that does not lead
    assert "credentialsFile" in failure(cluster, "d")
    assert reasons(cluster) == {"OperationFailed", "SnapshotNotUploaded"}

    use(cluster, store)
    assert save(cluster, "d") == "", "the same command finishes the upload"
    assert len(cluster.do(snapshots_s3.stored(cluster.coordinator))) == 4
    assert save(cluster, "") == ""
    assert reasons(cluster) == set()


def test_a_save_fails_if_the_store_lists_its_objects_but_takes_none(cluster, store, monkeypatch):
    def refuse(*_, **__):
        raise OSError("quota exceeded")

    use(cluster, store)
    monkeypatch.setattr(Minio, "put_object", refuse)
    assert "quota exceeded" in failure(cluster, "a")
    assert reasons(cluster) == {"OperationFailed", "SnapshotNotUploaded"}


def test_a_store_that_is_down_is_only_a_finding_for_the_schedule_and_an_upgrade(cluster, store_that_is_down):
    coordinator = cluster.coordinator
    use(cluster, store_that_is_down)
    state = cluster.run("etcd-snapshot", SnapshotArguments(scheduled=True))
    assert (state.status, reasons(cluster)) == ("succeeded", {"SnapshotNotUploaded"})
    *_, upload = Backups().phases(coordinator, hooks.BeforeUpgrade())
    outcome = cluster.do(upload.run(coordinator))
    assert isinstance(outcome, Done)
    assert "Connection refused" in outcome.warnings


def test_the_keys_from_cluster_yaml_stay_with_the_coordinators(cluster, store):
    def use_stored(content):
        reference = coordinator.pki.store_file(content.encode())
        use(cluster, msgspec.structs.replace(store, credentials_file=reference), keys="not used")
        return host_files.secret_name(reference)

    coordinator = cluster.coordinator
    use_stored(s3.CREDENTIALS.replace("very-secret", "replaced"))
    name = use_stored(f"{s3.CREDENTIALS}aws_session_token = a-temporary-token\n")
    assert save(cluster, "a") == ""
    assert coordinator.pki.stored_files() == {name}
    assert {b"very-secret", b"a-temporary-token"} <= set(sources.of_coordinator(coordinator.directory))
    assert f"secrets/{name}" in backup_file.contents(coordinator.directory)
    for host in cluster.hosts:
        assert b"credentialsFile" not in document.encode(coordinator.publisher.spec(host.name))
        with pytest.raises(Refused):
            cluster.call("FetchSecret", host, name=name)


def test_a_new_cluster_of_the_same_coordinator_leaves_the_snapshots_of_the_old_one(cluster, store):
    use(cluster, store)
    coordinator = cluster.coordinator
    created = coordinator.records.require_cluster()
    coordinator.records.put_cluster(msgspec.structs.replace(created, id=""))  # 0.1.0 has created the old one
    save(cluster, "")
    old_directory = snapshots_s3.bucket(coordinator)
    old_objects = cluster.do(old_directory.contents())
    assert old_directory.directory == f"{created.cluster.name}-{coordinator.pki.fleet_id}"

    coordinator.records.put_cluster(msgspec.structs.replace(coordinator.records.require_cluster(), id=created.id))
    for _ in range(3):
        save(cluster, "")
    assert cluster.do(old_directory.contents()) == old_objects


def test_only_the_clusters_old_unfinished_uploads_are_aborted(cluster, store):
    def unfinished_keys():
        return {upload.object_name for upload in client._list_multipart_uploads(store.bucket).uploads}

    use(cluster, store)
    bucket = snapshots_s3.bucket(cluster.coordinator)
    client = Minio(store.endpoint.removeprefix("http://"), "kubefort", "very-secret", secure=False)
    own_key = f"prod/{bucket.directory}/killed.tar"
    foreign_key = f"prod/{bucket.directory}-restored-20270101T000000Z/killed.tar"
    for key in (own_key, foreign_key):
        client._create_multipart_upload(store.bucket, key, {})

    cluster.do(bucket.abort_uploads(begun_before=0.0))
    assert unfinished_keys() == {own_key, foreign_key}
    assert save(cluster, "a") == ""  # moto dates every upload in 2010
    assert unfinished_keys() == {foreign_key}


def test_doctor_reports_large_snapshots_that_never_expire(cluster, monkeypatch):
    coordinator = cluster.coordinator
    for name in ("", "named"):
        save(cluster, name)
    assert not cluster.do(Backups().findings(coordinator, ()))
    size = require_snapshot(coordinator.records, "named").size
    monkeypatch.setattr(findings, "LARGE_BYTES", size + 1)
    assert not cluster.do(Backups().findings(coordinator, ())), "a snapshot that expires does not count"
    monkeypatch.setattr(findings, "LARGE_BYTES", size)
    (finding,) = cluster.do(Backups().findings(coordinator, ()))
    assert finding.reason == "SnapshotsLarge"
    assert "named" in finding.message

    # A coordinator that was restored from an older backup has no record, but the hosts keep their copies.
    snapshots.path(coordinator, require_snapshot(coordinator.records, "named")).unlink()
    SNAPSHOT_TABLE.delete(coordinator.records, "named")
    assert cluster.do(Backups().findings(coordinator, ())) == [finding]


def test_named_snapshots_stay_in_the_store_even_without_a_record(cluster, store):
    use(cluster, store)
    coordinator = cluster.coordinator
    save(cluster, "before-migration")
    SNAPSHOT_TABLE.delete(coordinator.records, "before-migration")  # as after a restore from an older backup
    for name in ("a", "b", "", "", ""):
        save(cluster, name)
    stored = cluster.do(snapshots_s3.stored(coordinator))
    assert ({"before-migration", "a", "b"} <= {*stored}, len(stored)) == (True, 5)


def test_an_object_in_the_store_is_not_overwritten(cluster, store, tmp_path):
    use(cluster, store)
    coordinator, earlier = cluster.coordinator, tmp_path / "a.tar"
    earlier.write_bytes(b"an earlier snapshot")
    cluster.do(snapshots_s3.bucket(coordinator).put(earlier))
    failure(cluster, "a")
    assert cluster.do(snapshots_s3.stored(coordinator))["a"].size == earlier.stat().st_size
    assert save(cluster, "b"), "the conflict is only a warning for a snapshot that is uploaded"


def test_an_upload_that_was_not_recorded_is_recognised(cluster, store):
    use(cluster, store)
    save(cluster, "a")
    records = cluster.coordinator.records
    SNAPSHOT_TABLE.put(records, msgspec.structs.replace(require_snapshot(records, "a"), uploaded=False))
    cluster.do(snapshots_s3.upload(cluster.coordinator))
    assert require_snapshot(records, "a").uploaded


def test_delete_removes_one_snapshot_everywhere(cluster, store):
    use(cluster, store)
    coordinator = cluster.coordinator
    for name in "ab":
        save(cluster, name)
    assert cluster.run("etcd-snapshot-delete", DeleteSnapshotArguments("a")).status == "succeeded"
    (left,) = SNAPSHOT_TABLE.all(coordinator.records)
    assert [*cluster.do(snapshots_s3.stored(coordinator))] == ["b"]
    assert [*snapshots.directory(coordinator).glob("*.tar")] == [snapshots.path(coordinator, left)]
    assert {coordinator.publisher.spec(host.name).snapshots for host in coordinator.hosts.control_planes()} == {
        (left.artifact,)
    }


def test_foreign_object_in_the_store_is_rejected(cluster, store, tmp_path):
    use(cluster, store)
    save(cluster, "a")
    forged = tmp_path / "forged.tar"
    forged.write_bytes(b"etcd" * 256)
    cluster.do(snapshots_s3.bucket(cluster.coordinator).put(forged))
    state = cluster.run("etcd-snapshot-fetch", FetchSnapshotArguments("forged"))
    assert (state.status, "decrypted" in state.error) == ("failed", True)


def test_store_is_reached_through_the_clusters_proxy(cluster):
    coordinator, empty = cluster.coordinator, b"<ListBucketResult><Name>backups</Name></ListBucketResult>"
    with serving(lambda _: Reply(body=empty)) as proxy:
        change = ConfigureArguments(fields={"proxy": Proxy(http_proxy=proxy.url)})
        assert cluster.run("configure", change).status == "succeeded"
        use(cluster, S3("backups", "http://store.invalid", "a"))
        assert cluster.do(snapshots_s3.stored(coordinator)) == {}
    assert proxy.requests[-1].path.startswith("http://store.invalid/backups")
