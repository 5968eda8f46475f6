"""Encrypted etcd snapshots in an S3-compatible store, for recovery after all hosts are lost."""

from __future__ import annotations

import asyncio
import os
import re
from pathlib import Path

import msgspec
from kubefort.errors import Refused
from kubefort.model.cluster import S3
from kubefort.system import files

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util.disk_space import require_disk_space
from kubefort_coordinator.core.util.text import format_names
from kubefort_coordinator.features.backups import snapshots
from kubefort_coordinator.features.backups.records import SNAPSHOT_SUFFIX, SNAPSHOT_TABLE, SnapshotRecord
from kubefort_coordinator.features.backups.s3 import Bucket, Stored


def bucket(coordinator: Coordinator) -> Bucket:
    """Return this cluster's directory in the bucket. Raises Refused if no S3 store is configured.

    The directory includes the ID of the fleet, so clusters with the same name can share a bucket without
    deleting each other's snapshots.
    """
    cluster = coordinator.records.require_cluster().cluster
    if cluster.etcd_snapshots.s3 is None:
        raise Refused("this cluster has no S3 store", "set etcdSnapshots.s3 and run `kfctl apply -f cluster.yaml`")
    directory = f"{re.sub(r'[^A-Za-z0-9_.-]', '-', cluster.name)}-{coordinator.pki.fleet_id}"
    return Bucket(cluster.etcd_snapshots.s3, directory, coordinator.directory / "s3-credentials")


async def stored(coordinator: Coordinator) -> dict[str, Stored]:
    """Return the snapshots in the store by name, oldest first."""
    found = (each for each in await bucket(coordinator).contents() if each.name.endswith(SNAPSHOT_SUFFIX))
    return {each.name.removesuffix(SNAPSHOT_SUFFIX): each for each in found}


async def upload(coordinator: Coordinator) -> None:
    """Upload the verified snapshots that the store lacks, then delete the expired ones from it.

    Imported snapshots are left out, because `fetch` would take the last upload for the latest snapshot.
    No object is overwritten. Raises Refused, after the rest is done, if a different snapshot there has a local name.
    """
    store, remote, conflicts = bucket(coordinator), await stored(coordinator), []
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
    records, remote = SNAPSHOT_TABLE.all(coordinator.records), await stored(coordinator)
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
    """Download and verify a snapshot, the latest if `name` is "". Raises Refused if it does not exist."""
    store, remote = bucket(coordinator), await stored(coordinator)
    name = name or next(reversed(remote), "")
    if name not in remote:
        raise Refused(f"{store} has no snapshot {name}".strip(), f"available snapshots: {', '.join(remote) or 'none'}")
    snapshots.require_space_for(coordinator, remote[name].size)
    async with snapshots.workspace(coordinator) as work:
        file = work / "fetched"
        await store.get(remote[name].name, file)
        os.utime(file, (remote[name].time, remote[name].time))
        record = await snapshots.add(coordinator, file, name, encrypted_only=True)
    _mark_uploaded(coordinator, record)
    return record


async def download_backup(url: str, endpoint: str, target: Path) -> str:
    """Download the object s3://BUCKET/KEY, or the newest one below s3://BUCKET/PREFIX, and return its URL.

    Raises Refused if there is none, or if several clusters have theirs below the prefix.
    """
    name, _, prefix = url.removeprefix("s3://").strip("/").partition("/")
    store = Bucket(S3(name, endpoint, os.environ.get("AWS_REGION", "")), "", None)
    listed = await store.contents(prefix)
    below = (each for each in listed if f"/{each.name}".startswith(f"/{prefix}/" if prefix else "/"))
    found = [each for each in listed if each.name == prefix] or [
        each for each in below if each.name.endswith(SNAPSHOT_SUFFIX)
    ]
    if not found:
        raise Refused(f"there is no backup at {url}", "pass the bucket and the prefix from etcdSnapshots.s3")
    if len(clusters := sorted({f"s3://{name}/{each.name}".rpartition("/")[0] for each in found})) > 1:
        raise Refused(f"{url} has the backups of several clusters", f"pass one of {format_names(clusters, 20)}")
    require_disk_space(target.parent, found[-1].size, "downloading the backup")
    await store.get(found[-1].name, target)
    return f"s3://{name}/{found[-1].name}"


def _mark_uploaded(coordinator: Coordinator, record: SnapshotRecord) -> None:
    if record in SNAPSHOT_TABLE.all(coordinator.records):  # it may have been deleted or found corrupt in the meantime
        SNAPSHOT_TABLE.put(coordinator.records, msgspec.structs.replace(record, uploaded=True))
