"""Encrypted etcd snapshots in an S3-compatible store, for recovery after all hosts are lost.

A writer to the store can replace, rename and add objects, so neither a name nor an upload time is evidence. A
snapshot cannot be forged, because the public key that encrypts it never leaves the coordinator. For backups, see
`backup_origin`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import tarfile
import time
from collections.abc import Collection, Sequence
from pathlib import Path

import msgspec
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model import document
from kubefort.model.settings.cluster import S3
from kubefort.model.text import format_names, one_line
from kubefort.system import files

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.operations.stored_files import proxy_variables
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.core.util.disk_space import require_disk_space
from kubefort_coordinator.features.backups import backup_file, backup_origin, etcd_data, snapshots
from kubefort_coordinator.features.backups.records import SNAPSHOT_SUFFIX, SNAPSHOT_TABLE, SnapshotRecord
from kubefort_coordinator.features.backups.s3 import Bucket, Stored

_COPY = re.compile(r"-restored-[0-9]{8}T[0-9]{6}Z$")
LAST_UPLOAD = "last-upload.age"
MAX_LAST_UPLOAD_BYTES = 4096
SKEW_S = 900.0
"""Seconds by which the clocks of a client and of S3 may differ before S3 refuses a request."""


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
        if record and record.bootstrapped and record.cluster.etcd_snapshots.s3 and not record.unconfirmed:
            with contextlib.suppress(KubefortError):  # the next upload reports a store that fails
                await compare(self._coordinator)


async def compare(coordinator: Coordinator) -> LastUpload:
    """Report it if the store has a snapshot of later data than etcd's, and return the cluster's last upload.

    Raises KubefortError if the store or etcd cannot be read.
    """
    store = bucket(coordinator)
    last = LastUpload()
    if found := next((each for each in await store.contents() if each.name == LAST_UPLOAD), None):
        content = await store.read(found, MAX_LAST_UPLOAD_BYTES)
        with contextlib.suppress(InvalidInput):  # someone else wrote it
            last = document.decode(encryption.decrypt(content, _first_key(coordinator)), LastUpload, LAST_UPLOAD)
    last = last if last.data_id == coordinator.records.require_cluster().data_id else LastUpload()
    await etcd_data.compare_uploads(coordinator, last.count, last.snapshot)
    return last


async def _record_upload(coordinator: Coordinator, name: str) -> None:
    """Count an upload in etcd, and only then in the store, which is therefore never ahead unless etcd rolls back."""
    count = await etcd_data.count_upload(coordinator)
    content = document.encode(LastUpload(coordinator.records.require_cluster().data_id, count, name))
    async with snapshots.workspace(coordinator) as work:
        files.write(work / LAST_UPLOAD, encryption.encrypt(content, encryption.public_key(_first_key(coordinator))))
        await bucket(coordinator).put(work / LAST_UPLOAD)


def _first_key(coordinator: Coordinator) -> str:
    """Return the oldest snapshot key, which a coordinator still has after it was rolled back to before a rotation."""
    return coordinator.pki.snapshot_key.split()[-1]


def bucket(coordinator: Coordinator, *, original: bool = False) -> Bucket:
    """Return this cluster's directory in the bucket. Raises Refused if no S3 store is configured.

    The directory includes the ID of the fleet, so clusters with the same name can share a bucket without
    deleting each other's snapshots. A cluster that was restored on a new host has a directory of its own, because the
    `original` may still run.
    """
    record = coordinator.records.require_cluster()
    cluster = record.cluster
    if cluster.etcd_snapshots.s3 is None:
        raise Refused("this cluster has no S3 store", "set etcdSnapshots.s3 and run `kfctl apply -f cluster.yaml`")
    directory = f"{re.sub(r'[^A-Za-z0-9_.-]', '-', cluster.name)}-{coordinator.pki.fleet_id}"
    if record.reverted_term and not original:
        directory += time.strftime("-restored-%Y%m%dT%H%M%SZ", time.gmtime(record.reverted_term))
    credentials = coordinator.directory / "s3-credentials"
    return Bucket(cluster.etcd_snapshots.s3, directory, credentials, proxy_variables(coordinator, cluster))


async def stored(coordinator: Coordinator, *, original: bool = False) -> dict[str, Stored]:
    """Return the snapshots in the store by name, oldest first."""
    found = (
        each for each in await bucket(coordinator, original=original).contents() if each.name.endswith(SNAPSHOT_SUFFIX)
    )
    return {each.name.removesuffix(SNAPSHOT_SUFFIX): each for each in found}


async def upload(coordinator: Coordinator) -> None:
    """Upload the verified snapshots that the store lacks, then delete the expired ones from it.

    Imported snapshots are left out, because `fetch` would take the last upload for the latest snapshot.
    No object is overwritten. Raises Refused, after the rest is done, if a different snapshot there has a local name,
    and at once if the store has a snapshot of later data than etcd's.
    """
    last = await compare(coordinator)
    if coordinator.records.require_cluster().newer_snapshot:
        raise Refused(coordinator.records.require_cluster().data_problem, "run `kfctl doctor` to see how to continue")
    store = bucket(coordinator)
    remote = await stored(coordinator)
    conflicts = []
    for record in snapshots.usable(coordinator):
        file = snapshots.path(coordinator, record)
        if record.imported or not file.exists() or (record.uploaded and record.name in remote):
            continue
        if record.name not in remote:
            await store.put(file)
        elif not await _is_same(coordinator, record, remote[record.name]):
            conflicts.append(record.name)
            continue
        _mark_uploaded(coordinator, record)
    records = SNAPSHOT_TABLE.all(coordinator.records)
    remote = await stored(coordinator)
    own = [record.name for record in records if record.uploaded and not record.imported]
    if own and own[-1] != last.snapshot and not coordinator.records.require_cluster().data_problem:
        await _record_upload(coordinator, own[-1])
    safe = (record for record in records if record.verified and record.name in remote)
    for name in sorted(snapshots.expired(coordinator, remote, safe) - {record.name for record in records}):
        await coordinator.records.store.durable()
        await store.remove(remote[name].name)
    if conflicts:
        raise Refused(
            f"{store} already has a different snapshot named {', '.join(conflicts)}",
            "rename that object in the store, or save the snapshot under another name",
        )


async def delete(coordinator: Coordinator, name: str) -> bool:
    """Delete a snapshot from the store, and return whether it was there. Raises KubefortError if the store fails."""
    found = (await stored(coordinator)).get(name)
    if found is not None:
        await coordinator.records.store.durable()
        await bucket(coordinator).remove(found.name)
    return found is not None


async def _is_same(coordinator: Coordinator, record: SnapshotRecord, found: Stored) -> bool:
    if found.size != record.size:
        return False
    snapshots.require_space_for(coordinator, found.size)
    async with snapshots.workspace(coordinator) as work:
        await bucket(coordinator).get(found.name, work / "fetched")
        return await asyncio.to_thread(files.sha256, work / "fetched") == record.sha256


async def fetch(coordinator: Coordinator, name: str = "") -> SnapshotRecord:
    """Download and verify a snapshot, the latest if `name` is "". Raises Refused if it does not exist.

    A restored cluster can also fetch a snapshot of its original, by name.
    """
    store = bucket(coordinator)
    remote = await stored(coordinator)
    name = name or next(reversed(remote), "")
    if name not in remote:
        if name not in (earlier := await stored(coordinator, original=True)):
            hint = f"available snapshots: {', '.join(earlier | remote) or 'none'}"
            raise Refused(f"{store} has no snapshot {name}".strip(), hint)
        store = bucket(coordinator, original=True)
        remote = earlier
    snapshots.require_space_for(coordinator, remote[name].size)
    async with snapshots.workspace(coordinator) as work:
        file = work / "fetched"
        await store.get(remote[name].name, file)
        os.utime(file, (remote[name].time, remote[name].time))
        record = await snapshots.add(coordinator, file, name, encrypted_only=True)
    if store == bucket(coordinator):
        _mark_uploaded(coordinator, record)
    return record


class Found(document.Document, frozen=True):
    """A backup: its path on this host, its name for messages, and what to know before it is restored."""

    file: str
    name: str
    notes: tuple[str, ...] = ()


async def download_backup(url: str, endpoint: str, directory: Path, secret: str, trusted: Collection[str]) -> Found:
    """Download the object s3://BUCKET/KEY, or the newest one below s3://BUCKET/PREFIX, unless `directory` has it.

    Raises Refused if there is none. Only the operator can tell a test from a real restore, so it also does if several
    clusters have backups below the prefix, or only a restored one that the URL does not name. `secret` decrypts the
    backups, and `trusted` has the CA certificate hashes that verify them.
    """
    receipt = directory / "found.json"
    target = directory / "backup"
    if receipt.exists():
        return document.decode(receipt.read_bytes(), Found, receipt.name)
    name, _, prefix = url.removeprefix("s3://").strip("/").partition("/")
    store = Bucket(S3(name, endpoint, os.environ.get("AWS_REGION", "")), "", None, os.environ)
    listed = await store.contents(prefix)
    newest = {each.name.rpartition("/")[0]: each for each in listed if each.name.endswith(SNAPSHOT_SUFFIX)}
    below = [each for each in newest if f"/{each}/".startswith(f"/{prefix}/" if prefix else "/")]

    def describe(place: str) -> str:
        whose = "a restored cluster or a test" if _COPY.search(place) else "an original cluster"
        uploaded = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(newest[place].time))
        return f"s3://{name}/{place} ({whose}, last upload at {uploaded})"

    files.make_directory(directory, 0o700)
    notes: tuple[str, ...] = ()
    found = next((each for each in listed if each.name == prefix), None)
    if found is None or (below and not prefix.endswith(SNAPSHOT_SUFFIX)):  # an object can have a directory's name
        if not below:
            raise Refused(f"there is no backup at {url}", "pass the bucket and the prefix from etcdSnapshots.s3")
        if len(below) > 1 or (below != [prefix] and _COPY.search(below[0])):
            whose = "several clusters" if len(below) > 1 else "only a restored cluster"
            choices = format_names(list(map(describe, sorted(below))), 20)
            raise Refused(f"{url} has the backups of {whose}", f"pass one of {choices}")
        inside = [each for each in listed if each.name.rpartition("/")[0] == below[0]]
        found, notes = await _newest_backup(store, inside, target, secret, trusted)
    require_disk_space(directory, found.size, "downloading the backup")
    await store.get(found.name, target)
    later = (each for each in newest if _COPY.sub("", each) == prefix and newest[each].time > found.time)
    notes += tuple(f"a newer one is in {describe(each)}" for each in later)
    result = Found(str(target), f"s3://{name}/{found.name}", notes)
    files.write(receipt, document.encode(result), 0o600)
    return result


async def _newest_backup(
    store: Bucket, objects: Sequence[Stored], scratch: Path, secret: str, trusted: Collection[str]
) -> tuple[Stored, tuple[str, ...]]:
    """Return the verified backup that was saved last, and a note about later uploads. Only their states are read.

    Raises the error of the last upload if none is usable. Raises Refused if nothing tells which writer is the cluster,
    or if the store does not return a later upload.
    """
    saved = dict[Stored, float]()
    writers = dict[str, str]()
    errors = dict[Stored, KubefortError]()
    for each in (each for each in objects if each.name.endswith(SNAPSHOT_SUFFIX)):
        url = f"s3://{store.settings.bucket}/{one_line(each.name, 300)}"
        try:
            size = min(backup_file.state_end(await store.read(each, tarfile.BLOCKSIZE), url), each.size)
            require_disk_space(scratch.parent, size, "reading the backups")
            files.write(scratch, await store.read(each, size), 0o600)
            state = backup_file.read_state(scratch, secret)
            is_unverified = backup_origin.verify(state, url, secret, trusted)
            saved[each] = min(backup_origin.created(state), each.time + SKEW_S)  # the clock may have been ahead
            writers |= {backup_origin.ca_cert_hashes(state)[0]: url} if is_unverified else {}
        except KubefortError as error:
            errors[each] = type(error)(error.message.replace(str(scratch), url), error.hint)
    if not saved:
        raise list(errors.values())[-1]
    if len(writers) > 1:
        choices = format_names([f"{url} ({writer})" for writer, url in writers.items()], 20)
        raise Refused(
            "the backups have different fleet CAs, so some are forged or from another cluster",
            f"pass your cluster's --ca-cert-hash, or the URL of a backup that you trust; the last of each: {choices}",
        )
    best = max(saved, key=saved.__getitem__)  # of two with the same state, the later upload is a copy
    later = [each for each in objects[objects.index(best) + 1 :] if each in saved or each in errors]
    for each in later:
        if each in errors and not isinstance(errors[each], InvalidInput | Refused):
            raise Refused(
                f"cannot read {one_line(each.name, 300)}, which may be the newest backup: {errors[each].message}",
                f"try again, or pass s3://{store.settings.bucket}/{one_line(best.name, 300)}",
            )
    whys = [errors[each].message if each in errors else f"{one_line(each.name, 300)} is not newer" for each in later]
    return best, (f"later uploads were skipped: {format_names(whys, 5)}",) if whys else ()


def _mark_uploaded(coordinator: Coordinator, record: SnapshotRecord) -> None:
    if record in SNAPSHOT_TABLE.all(coordinator.records):  # it may have been deleted or found corrupt in the meantime
        SNAPSHOT_TABLE.put(coordinator.records, msgspec.structs.replace(record, uploaded=True))
