"""Copies of etcd's data in an S3-compatible store, encrypted as they are: for the day on which all hosts are lost."""

from __future__ import annotations

import os

import msgspec
from kubefort.errors import Refused

from kubefort_coordinator import snapshots
from kubefort_coordinator.coordinator import Coordinator
from kubefort_coordinator.records import SNAPSHOT_SUFFIX, SnapshotRecord
from kubefort_coordinator.s3 import Bucket, Stored


def bucket(coordinator: Coordinator) -> Bucket:
    """The cluster's own folder: clusters that share a bucket, and a name, remove nothing of each other's. Raises
    Refused where there is no store."""
    cluster = coordinator.records.need_cluster().cluster
    if cluster.etcd_snapshots.s3 is None:
        raise Refused("this cluster has no S3 store", "name one as etcdSnapshots.s3: `kfctl apply -f cluster.yaml`")
    folder = f"{cluster.name}-{coordinator.pki.pin[-12:]}"
    return Bucket(cluster.etcd_snapshots.s3, folder, coordinator.folder / "s3-credentials")


async def stored(coordinator: Coordinator) -> dict[str, Stored]:
    """The copies that the store has, by name, the oldest first."""
    found = (each for each in await bucket(coordinator).contents() if each.name.endswith(SNAPSHOT_SUFFIX))
    return {each.name.removesuffix(SNAPSHOT_SUFFIX): each for each in found}


async def upload(coordinator: Coordinator) -> None:
    """Bring there what counts and is missing, then drop the oldest.

    The store's own list says which these are: a record that came from a backup does not know the newest.
    """
    store, there = bucket(coordinator), await stored(coordinator)
    for record in coordinator.records.snapshots():
        file = snapshots.path(coordinator, record)
        if record.checked and file.exists() and not (record.uploaded and record.name in there):
            await store.put(file)
            _note(coordinator, record)
    retention = coordinator.records.need_cluster().cluster.etcd_snapshots.retention
    known = {record.name for record in coordinator.records.snapshots()}
    for name, each in [*(await stored(coordinator)).items()][:-retention]:
        if name not in known:
            await store.remove(each.name)


async def fetch(coordinator: Coordinator, name: str = "") -> SnapshotRecord:
    """Take a copy ("": the newest) back, restored in a test like any other. Raises Refused where there is none."""
    store, there = bucket(coordinator), await stored(coordinator)
    name = name or next(reversed(there), "")
    if name not in there:
        raise Refused(f"{store} has no snapshot {name}".strip(), f"it has {', '.join(there) or 'none'}")
    snapshots.need_room_for(coordinator, there[name].size)
    async with snapshots.workspace(coordinator) as work:
        file = work / "fetched"
        await store.get(there[name].name, file)
        os.utime(file, (there[name].time, there[name].time))
        record = await snapshots.add(coordinator, file, name, sealed_only=True)
    _note(coordinator, record)
    return record


def _note(coordinator: Coordinator, record: SnapshotRecord) -> None:
    if record in coordinator.records.snapshots():  # and was not dropped, or found damaged, meanwhile
        coordinator.records.put_snapshot(msgspec.structs.replace(record, uploaded=True))
