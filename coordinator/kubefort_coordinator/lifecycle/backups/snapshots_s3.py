"""Encrypted etcd snapshots in an S3-compatible store, for recovery after all hosts are lost.

A writer to the store can replace, rename and add objects, so neither a name nor an upload time is evidence. A
snapshot cannot be forged, because the public key that encrypts it never leaves the coordinator. For backups, see
`backup_origin`.
"""

import asyncio
import contextlib
import os
import re
import tarfile
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import msgspec
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model import document
from kubefort.model.settings.cluster import S3
from kubefort.model.text import format_names, one_line
from kubefort.system import file_status, files, log

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.core.util.disk_space import require_disk_space
from kubefort_coordinator.lifecycle.backups import backup_file, backup_origin, etcd_data, s3_keys, snapshots
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_SUFFIX, SNAPSHOT_TABLE, SnapshotRecord
from kubefort_coordinator.lifecycle.backups.s3 import Bucket, S3Object
from kubefort_coordinator.lifecycle.hosts.stored_files import proxy_variables

LOG = log.get("snapshots")

_RESTORED_SUFFIX = re.compile(r"-restored-[0-9]{8}T[0-9]{6}Z$")
"""Ends the directory name of a cluster that was restored on a new host; see `bucket`."""
LAST_UPLOAD = "last-upload.age"
MAX_LAST_UPLOAD_BYTES = 4096
SKEW_S = 900.0
"""Seconds by which the clocks of a client and of S3 may differ before S3 refuses a request."""
UNFINISHED_KEPT_S = 86400.0
"""An upload that is unfinished after this many seconds is that of a coordinator that was killed or cut off."""


class LastUpload(document.Document, frozen=True):
    """The newest `snapshot` that the cluster `data_id` has uploaded, and the `count` of uploads that etcd had then."""

    data_id: str = ""
    count: int = 0
    snapshot: str = ""


class UploadWatch(Controller):
    """Compare the store with etcd's data between uploads too, which can be hours apart."""

    name = "uploaded-snapshots"
    interval_s = 300.0

    async def check(self) -> None:
        record = self._coordinator.records.cluster()
        if record is None or not record.bootstrapped or record.unconfirmed or not record.cluster.etcd_snapshots.s3:
            return
        with contextlib.suppress(KubefortError):  # the next upload reports a store that fails
            await compare(self._coordinator)


async def compare(coordinator: Coordinator) -> LastUpload:
    """Report it if the store has a snapshot of later data than etcd's, and return the cluster's last upload.

    Raises KubefortError if the store or etcd cannot be read.
    """
    last_upload = await _read_last_upload(coordinator)
    await etcd_data.compare_uploads(coordinator, last_upload.count, last_upload.snapshot)
    return last_upload


async def _read_last_upload(coordinator: Coordinator) -> LastUpload:
    """Return the store's record of this cluster's last upload, or one with the count 0 if it has no valid record."""
    store = bucket(coordinator)
    objects = {s3_object.name: s3_object for s3_object in await store.contents()}
    if LAST_UPLOAD not in objects:
        return LastUpload()
    encrypted = await store.read(objects[LAST_UPLOAD], MAX_LAST_UPLOAD_BYTES)
    try:
        content = encryption.decrypt(encrypted, _oldest_snapshot_key(coordinator))
        last_upload = document.decode(content, LastUpload, LAST_UPLOAD)
    except InvalidInput:  # someone else wrote it
        return LastUpload()
    if last_upload.data_id != coordinator.records.require_cluster().data_id:
        return LastUpload()
    return last_upload


async def _record_upload(coordinator: Coordinator, name: str) -> None:
    """Count an upload in etcd, and only then in the store, which is therefore never ahead unless etcd rolls back."""
    count = await etcd_data.count_upload(coordinator)
    content = document.encode(LastUpload(coordinator.records.require_cluster().data_id, count, name))
    async with snapshots.workspace(coordinator) as work:
        files.write(
            work / LAST_UPLOAD, encryption.encrypt(content, encryption.public_key(_oldest_snapshot_key(coordinator)))
        )
        await bucket(coordinator).put(work / LAST_UPLOAD)


def _oldest_snapshot_key(coordinator: Coordinator) -> str:
    """Return the oldest snapshot key, which a coordinator still has after it was rolled back to before a rotation."""
    return coordinator.pki.snapshot_key.split()[-1]


def bucket(coordinator: Coordinator, *, original: bool = False) -> Bucket:
    """Return this cluster's directory in the bucket. Raises Refused if no S3 store is configured.

    The directory includes the cluster's ID, so clusters with the same name can share a bucket without deleting each
    other's snapshots. A cluster that was restored on a new host has a directory of its own, because the `original` may
    still run.
    """
    record = coordinator.records.require_cluster()
    cluster = record.cluster
    if cluster.etcd_snapshots.s3 is None:
        raise Refused("this cluster has no S3 store", "set etcdSnapshots.s3 and run `kfctl apply -f cluster.yaml`")
    directory = f"{re.sub(r'[^A-Za-z0-9_.-]', '-', cluster.name)}-{snapshots.cluster_id(coordinator)}"
    if record.reverted_term and not original:
        directory += time.strftime("-restored-%Y%m%dT%H%M%SZ", time.gmtime(record.reverted_term))
    keys = s3_keys.of_cluster(coordinator, cluster.etcd_snapshots.s3)
    return Bucket(cluster.etcd_snapshots.s3, directory, keys, proxy_variables(coordinator, cluster))


async def stored(coordinator: Coordinator, *, original: bool = False) -> dict[str, S3Object]:
    """Return the snapshots in the store by name, oldest first."""
    objects = await bucket(coordinator, original=original).contents()
    return {
        s3_object.name.removesuffix(SNAPSHOT_SUFFIX): s3_object
        for s3_object in objects
        if s3_object.name.endswith(SNAPSHOT_SUFFIX)
    }


async def upload(coordinator: Coordinator) -> None:
    """Upload the verified snapshots that the store lacks, then delete the expired ones from it.

    No object is overwritten. Raises Refused, after the rest is done, if a different snapshot there has a local name,
    and at once if the store has a snapshot of later data than etcd's.
    """
    last_upload = await compare(coordinator)
    cluster_record = coordinator.records.require_cluster()
    if cluster_record.newer_snapshot:
        raise Refused(cluster_record.data_problem, "run `kfctl doctor` to see how to continue")
    store = bucket(coordinator)
    conflicts = await _upload_missing(coordinator, store)

    records = SNAPSHOT_TABLE.all(coordinator.records)
    in_store = await stored(coordinator)
    # The store's record of the last upload lets a later `compare` detect that etcd was rolled back.
    uploaded_names = [record.name for record in records if record.uploaded and not record.imported]
    has_new_upload = bool(uploaded_names) and uploaded_names[-1] != last_upload.snapshot
    if has_new_upload and not coordinator.records.require_cluster().data_problem:
        await _record_upload(coordinator, uploaded_names[-1])

    verified_in_store = [record for record in records if record.verified and record.name in in_store]
    recorded_names = {record.name for record in records}
    # An object is deleted only if it has no record, and only once the deletion of that record is durable.
    for name in sorted(snapshots.expired(coordinator, in_store, verified_in_store) - recorded_names):
        await coordinator.records.store.durable()
        await store.remove(in_store[name].name)
    try:
        await store.abort_uploads(begun_before=coordinator.clock() - UNFINISHED_KEPT_S)
    except KubefortError as error:  # the credentials may lack the permission, and the snapshots are stored anyway
        LOG.warning("cannot abort unfinished uploads", error=error.message)
    if conflicts:
        raise Refused(
            f"{store} already has a different snapshot named {', '.join(conflicts)}",
            "rename that object in the store, or save the snapshot under another name",
        )


async def _upload_missing(coordinator: Coordinator, store: Bucket) -> list[str]:
    """Upload the verified snapshots that the store lacks. Return the names under which it has different content."""
    in_store = await stored(coordinator)
    conflicts = []
    for record in snapshots.usable(coordinator):
        file = snapshots.path(coordinator, record)
        # An imported snapshot is left out, because `fetch` would take the last upload for the latest snapshot.
        if record.imported or not file_status.exists(file):
            continue
        if record.name not in in_store:
            await store.put(file)
            _mark_uploaded(coordinator, record)
        elif not record.uploaded:
            if await _has_same_content(coordinator, record, in_store[record.name]):
                _mark_uploaded(coordinator, record)
            else:
                conflicts.append(record.name)
    return conflicts


async def delete(coordinator: Coordinator, name: str) -> bool:
    """Delete a snapshot from the store, and return whether it was there. Raises KubefortError if the store fails."""
    in_store = await stored(coordinator)
    if name not in in_store:
        return False
    await coordinator.records.store.durable()
    await bucket(coordinator).remove(in_store[name].name)
    return True


async def _has_same_content(coordinator: Coordinator, record: SnapshotRecord, s3_object: S3Object) -> bool:
    if s3_object.size != record.size:
        return False
    snapshots.require_space_for(coordinator, s3_object.size)
    async with snapshots.workspace(coordinator) as work:
        await bucket(coordinator).get(s3_object.name, work / "fetched")
        return await asyncio.to_thread(files.sha256, work / "fetched") == record.sha256


async def fetch(coordinator: Coordinator, name: str | None = None) -> SnapshotRecord:
    """Download and verify a snapshot, by default the last upload. Raises Refused if it does not exist.

    A restored cluster can also fetch a snapshot of its original, by name.
    """
    store = bucket(coordinator)
    in_store = await stored(coordinator)
    if name is None and in_store:
        name = list(in_store)[-1]  # `stored` returns the oldest first
    if name is None or name not in in_store:
        in_original = await stored(coordinator, original=True)
        if name is None or name not in in_original:
            message = f"{store} has no snapshot {name}" if name else f"{store} has no snapshot"
            raise Refused(message, f"available snapshots: {', '.join(in_original | in_store) or 'none'}")
        store = bucket(coordinator, original=True)
        in_store = in_original

    s3_object = in_store[name]
    snapshots.require_space_for(coordinator, s3_object.size)
    async with snapshots.workspace(coordinator) as work:
        file = work / "fetched"
        await store.get(s3_object.name, file)
        # `add` dates a snapshot by its file if the data has no time.
        os.utime(file, (s3_object.time, s3_object.time))
        record = await snapshots.add(coordinator, file, name, encrypted_only=True)
    if store == bucket(coordinator):  # not if it came from the original cluster's directory
        _mark_uploaded(coordinator, record)
    return record


class LocalBackup(document.Document, frozen=True):
    """A backup: its path on this host, its name for messages, and what to know before it is restored."""

    file: str
    name: str
    notes: tuple[str, ...] = ()


class _Selection(NamedTuple):
    """The object to restore, and what to tell the operator about that choice."""

    backup: S3Object
    notes: tuple[str, ...] = ()


async def download_backup(
    url: str, endpoint: str, directory: Path, secret: str, trusted: Collection[str]
) -> LocalBackup:
    """Download the object s3://BUCKET/KEY, or the newest backup below s3://BUCKET/PREFIX, unless `directory` has it.

    `secret` decrypts the backups, and `trusted` has the CA certificate hashes that verify them.
    Raises Refused if there is no backup, or if the URL does not identify one cluster.
    """
    # The receipt is written last, so it shows that an earlier call has finished the download.
    receipt = directory / "found.json"
    target = directory / "backup"
    if file_status.exists(receipt):
        return document.decode(receipt.read_bytes(), LocalBackup, receipt.name)

    bucket_name, _, url_path = url.removeprefix("s3://").strip("/").partition("/")
    settings = S3(bucket_name, endpoint, os.environ.get("AWS_REGION") or os.environ.get("AWS_DEFAULT_REGION", ""))
    store = Bucket(settings, directory="", keys=s3_keys.of_user(), environment=os.environ)
    # This lists every key that starts with the path, so also those in the sibling directories PATH-restored-TIME.
    objects = await store.contents(url_path)
    last_uploads = _last_upload_by_directory(objects)
    cluster_directories = [name for name in last_uploads if _is_within(name, url_path)]
    files.make_directory(directory, 0o700)

    # The path is the key of one backup, the directory of a cluster, or a parent of that directory.
    named_object = next((s3_object for s3_object in objects if s3_object.name == url_path), None)
    # If an object and a directory have the same name, the URL means the object only if it ends like a backup.
    prefers_object = not cluster_directories or url_path.endswith(SNAPSHOT_SUFFIX)
    if named_object is not None and prefers_object:
        selection = _Selection(named_object)
    else:
        cluster_directory = _require_one_cluster(url, bucket_name, url_path, cluster_directories, last_uploads)
        candidates = [s3_object for s3_object in objects if _directory_of(s3_object) == cluster_directory]
        # Until the download overwrites it, `target` is the scratch file in which each candidate is examined.
        selection = await _select_newest_backup(store, candidates, scratch=target, secret=secret, trusted=trusted)
    require_disk_space(directory, selection.backup.size, "downloading the backup")
    await store.get(selection.backup.name, target)

    notes = (*selection.notes, *_notes_on_newer_uploads(bucket_name, url_path, selection.backup, last_uploads))
    backup = LocalBackup(file=str(target), name=f"s3://{bucket_name}/{selection.backup.name}", notes=notes)
    files.write(receipt, document.encode(backup), 0o600)
    return backup


def _notes_on_newer_uploads(
    bucket_name: str, url_path: str, selected: S3Object, last_uploads: Mapping[str, S3Object]
) -> list[str]:
    """Return a note for each directory of the cluster at `url_path`, or of a restored copy, that has a later upload.

    Only the path of a cluster's directory gets notes. The key of a backup leaves no choice, and below a parent
    directory, `_require_one_cluster` has already refused if there is a restored copy.
    """
    notes = []
    for directory, last_upload in last_uploads.items():
        original_directory = _RESTORED_SUFFIX.sub("", directory)
        if original_directory == url_path and last_upload.time > selected.time:
            notes.append(f"a newer one is in {_describe_directory(bucket_name, last_upload)}")
    return notes


def _directory_of(s3_object: S3Object) -> str:
    return s3_object.name.rpartition("/")[0]


def _is_within(directory: str, prefix: str) -> bool:
    """Return whether `directory` is `prefix` or is below it. An empty prefix is the whole bucket."""
    return not prefix or directory == prefix or directory.startswith(f"{prefix}/")


def _last_upload_by_directory(oldest_first: Sequence[S3Object]) -> dict[str, S3Object]:
    last_uploads = {}
    for s3_object in oldest_first:
        if s3_object.name.endswith(SNAPSHOT_SUFFIX):
            last_uploads[_directory_of(s3_object)] = s3_object
    return last_uploads


def _describe_directory(bucket_name: str, last_upload: S3Object) -> str:
    """Describe the directory of a cluster, given its last upload."""
    directory = _directory_of(last_upload)
    owner = "a restored cluster or a test" if _RESTORED_SUFFIX.search(directory) else "an original cluster"
    uploaded = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(last_upload.time))
    return f"s3://{bucket_name}/{directory} ({owner}, last upload at {uploaded})"


def _require_one_cluster(
    url: str, bucket_name: str, prefix: str, directories: Sequence[str], last_uploads: Mapping[str, S3Object]
) -> str:
    """Return the only one of the `directories` with backups below `url`. Raises Refused if there is not exactly one.

    The URL must name the directory of a restored cluster in full: only the operator can tell a test from a real
    restore.
    """
    if not directories:
        raise Refused(f"there is no backup at {url}", "pass the bucket and the prefix from etcdSnapshots.s3")
    if len(directories) > 1:
        owners = "several clusters"
    elif _RESTORED_SUFFIX.search(directories[0]) and directories[0] != prefix:
        owners = "only a restored cluster"
    else:
        return directories[0]
    choices = [_describe_directory(bucket_name, last_uploads[directory]) for directory in sorted(directories)]
    raise Refused(f"{url} has the backups of {owners}", f"pass one of {format_names(choices, 20)}")


@dataclass
class _ExaminedBackups:
    """The result of reading the coordinator state in each backup of a directory.

    Attributes:
        saved_at: When each usable backup was saved, in seconds since 1970, by its writer's clock.
        errors: Why each of the other backups is not usable.
        unverified_writers: For the backups that nothing verifies: hash of the first fleet CA → URL of its last backup.
    """

    saved_at: dict[S3Object, float] = field(default_factory=dict)
    errors: dict[S3Object, KubefortError] = field(default_factory=dict)
    unverified_writers: dict[str, str] = field(default_factory=dict)


async def _select_newest_backup(
    store: Bucket, objects: Sequence[S3Object], scratch: Path, secret: str, trusted: Collection[str]
) -> _Selection:
    """Select the verified backup that was saved last among `objects`, which are in the order of their upload.

    Raises the error of the last upload if none is usable. Raises Refused if nothing tells which writer is the cluster,
    or if the store does not return a later upload.
    """
    backups = [s3_object for s3_object in objects if s3_object.name.endswith(SNAPSHOT_SUFFIX)]
    examined = await _examine_backups(store, backups, scratch, secret, trusted)
    if not examined.saved_at:  # no backup is usable
        raise examined.errors[backups[-1]]
    if len(examined.unverified_writers) > 1:
        choices = format_names([f"{url} ({ca_hash})" for ca_hash, url in examined.unverified_writers.items()], 20)
        raise Refused(
            "the backups have different fleet CAs, so some are forged or from another cluster",
            f"pass your cluster's --ca-cert-hash, or the URL of a backup that you trust; the last of each: {choices}",
        )
    newest = _saved_last(examined.saved_at)

    skip_reasons = []
    for later_upload in backups[backups.index(newest) + 1 :]:
        name = one_line(later_upload.name, 300)
        error = examined.errors.get(later_upload)
        if error is None:
            skip_reasons.append(f"{name} is not newer")
        elif isinstance(error, InvalidInput | Refused):  # it is damaged or forged
            skip_reasons.append(error.message)
        else:
            raise Refused(
                f"cannot read {name}, which may be the newest backup: {error.message}",
                f"try again, or pass {_printable_url(store, newest)}",
            )
    if not skip_reasons:
        return _Selection(newest)
    return _Selection(newest, notes=(f"later uploads were skipped: {format_names(skip_reasons, 5)}",))


def _saved_last(saved_at: Mapping[S3Object, float]) -> S3Object:
    """Return the backup that was saved last, given their writers' times in the order of their upload."""

    def lateness(backup: S3Object) -> tuple[float, float]:
        # No backup was saved after its upload, but the writer's clock may have been ahead. A store may count only
        # whole seconds, so that clock still orders the uploads of one second.
        return min(saved_at[backup], backup.time + SKEW_S), saved_at[backup]

    # Of two backups with the same time, `max` takes the earlier upload. The later one is a copy.
    return max(saved_at, key=lateness)


async def _examine_backups(
    store: Bucket, backups: Sequence[S3Object], scratch: Path, secret: str, trusted: Collection[str]
) -> _ExaminedBackups:
    """Download only the coordinator state of each backup to the file `scratch`, and decrypt and verify it."""
    examined = _ExaminedBackups()
    for backup in backups:
        url = _printable_url(store, backup)
        try:
            tar_header = await store.read(backup, tarfile.BLOCKSIZE)
            state_size = min(backup_file.state_end(tar_header, url), backup.size)
            require_disk_space(scratch.parent, state_size, "reading the backups")
            files.write(scratch, await store.read(backup, state_size), 0o600)
            state = backup_file.read_state(scratch, secret)
            unverified_warning = backup_origin.verify(state, url, secret, trusted)
            examined.saved_at[backup] = backup_origin.created(state)
            if unverified_warning is not None:
                first_ca_hash = backup_origin.ca_cert_hashes(state)[0]
                examined.unverified_writers[first_ca_hash] = url
        except KubefortError as error:
            # Name the object in the message, instead of the scratch file.
            examined.errors[backup] = type(error)(error.message.replace(str(scratch), url), error.hint)
    return examined


def _printable_url(store: Bucket, s3_object: S3Object) -> str:
    return f"s3://{store.settings.bucket}/{one_line(s3_object.name, 300)}"


def _mark_uploaded(coordinator: Coordinator, record: SnapshotRecord) -> None:
    if record in SNAPSHOT_TABLE.all(coordinator.records):  # it may have been deleted or found corrupt in the meantime
        SNAPSHOT_TABLE.put(coordinator.records, msgspec.structs.replace(record, uploaded=True))
