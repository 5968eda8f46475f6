"""Copies of etcd's data as the coordinator keeps them: restored in a test, then packed, encrypted and recorded."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
from kubefort import files
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.paths import SNAPSHOTS

from kubefort_coordinator import sealing
from kubefort_coordinator.coordinator import Coordinator
from kubefort_coordinator.etcd.client import EtcdClient
from kubefort_coordinator.etcd.snapshots import check, save
from kubefort_coordinator.keys import versions
from kubefort_coordinator.membership import views
from kubefort_coordinator.records import SnapshotRecord
from kubefort_coordinator.room import need_room

WORK = ".work"
PACKED = 5
"""How much smaller etcd's data of a Kubernetes cluster are when they are packed, roughly."""
TEST_SIZE = 64 << 20
"""Bytes of the log that every restored member begins with."""


def folder(coordinator: Coordinator) -> Path:
    return coordinator.folder / "snapshots"


def path(coordinator: Coordinator, record: SnapshotRecord) -> Path:
    """The file of a copy, packed and encrypted; of one that another coordinator made, that of this host's agent."""
    own, agents = folder(coordinator) / record.artifact.name, SNAPSHOTS / record.artifact.name
    return agents if not own.exists() and agents.exists() else own


def check_name(name: str, coordinator: Coordinator) -> None:
    """Raises InvalidInput where a copy cannot have that name, Refused where one has it."""
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}", name):
        raise InvalidInput(f"{name!r} cannot be a snapshot's name", "use letters, digits, dots and dashes, at most 63")
    if any(record.name == name for record in coordinator.records.snapshots()):
        raise Refused(f"there is a snapshot {name} already", "choose another name; see `kfctl etcd snapshot list`")


async def take(coordinator: Coordinator, name: str = "") -> SnapshotRecord:
    """Copy the data of a healthy member, and drop the oldest copies; raises Unavailable where no member is healthy."""
    async with coordinator.etcd() as etcd:
        source = await _healthy(etcd)
        need_room_for(coordinator, (await etcd.status(source)).db_size)
        async with workspace(coordinator) as work:
            plain = work / "snapshot.db"
            await save(etcd.snapshot(source), plain)
            return await keep(coordinator, plain, name)


async def add(coordinator: Coordinator, file: Path, name: str = "", *, sealed_only: bool = False) -> SnapshotRecord:
    """Take a snapshot from this host's disk: one of ours, or one that `etcdctl snapshot save` made.

    sealed_only   not the latter: whoever can write to where it came from could have made that up
    """
    try:
        size, taken = file.stat().st_size, file.stat().st_mtime
        with file.open("rb") as reader:
            ours = sealed_only or reader.read(len(sealing.MAGIC)) == sealing.MAGIC
    except OSError as error:
        raise InvalidInput(f"{file}: {error.strerror}", "name a file on the coordinator's host") from error
    need_room_for(coordinator, size * (PACKED if ours else 1))
    async with workspace(coordinator) as work:
        plain = work / "snapshot.db"
        if ours:
            await asyncio.to_thread(sealing.unseal, file, plain, coordinator.pki.snapshot_key)
        else:
            await asyncio.to_thread(shutil.copyfile, file, plain)
        return await keep(coordinator, plain, name, taken)


async def keep(coordinator: Coordinator, plain: Path, name: str = "", taken: float = 0.0) -> SnapshotRecord:
    """Check a snapshot that lies in the workspace, encrypt and record it; `taken`: not now."""
    cluster, now = coordinator.records.need_cluster().cluster, coordinator.clock()
    found = await check(coordinator.restore_tool(), plain)
    if not coordinator.records.snapshots():
        coordinator.pki.make_snapshot_key()
    sealed = plain.with_suffix(".sealed")
    await asyncio.to_thread(sealing.seal, plain, sealed, coordinator.pki.snapshot_key)
    record = SnapshotRecord(
        name=name or time.strftime("etcd-%Y%m%dT%H%M%SZ", time.gmtime(now)),
        taken=taken or now,
        checked=now,
        size=sealed.stat().st_size,
        revision=found.revision,
        keys=found.keys,
        kubernetes_version=cluster.kubernetes_version,
        data_size=plain.stat().st_size,
        data_sha256=await asyncio.to_thread(files.sha256, plain),
        sha256=await asyncio.to_thread(files.sha256, sealed),
        encryption=versions(coordinator.records.need_cluster(), "encryption")[0],
    )
    os.replace(sealed, folder(coordinator) / record.artifact.name)
    files.sync_folder(folder(coordinator))
    coordinator.records.put_snapshot(record)
    _drop_oldest(coordinator, cluster.etcd_snapshots.retention, record)
    coordinator.event("", "EtcdSaved", f"etcd's data are saved and checked: {record.name} ({record.size >> 10} KiB)")
    return record


async def verify(coordinator: Coordinator, record: SnapshotRecord) -> None:
    """Restore a copy in a test; one that cannot be counts no more, and KubefortError says why."""
    tool = coordinator.restore_tool()
    need_room_for(coordinator, record.data_size)
    try:
        async with opened(coordinator, record) as plain:
            await check(tool, plain)
    except KubefortError:
        coordinator.records.put_snapshot(msgspec.structs.replace(record, checked=0.0))
        raise
    coordinator.records.put_snapshot(msgspec.structs.replace(record, checked=coordinator.clock()))


@contextlib.asynccontextmanager
async def opened(coordinator: Coordinator, record: SnapshotRecord) -> AsyncIterator[Path]:
    """The copy as etcd gave it, for as long as it is needed."""
    source = path(coordinator, record)
    if not source.exists():
        raise KubefortError(
            f"{source} is missing",
            f"put it back from /var/lib/kubefort/snapshots/{source.name} of a control-plane host, or take another copy",
        )
    async with workspace(coordinator) as work:
        await asyncio.to_thread(sealing.unseal, source, work / "snapshot.db", coordinator.pki.snapshot_key)
        yield work / "snapshot.db"


def need_room_for(coordinator: Coordinator, size: int) -> None:
    """Raises KubefortError where so many bytes of data, and a restore of them, would fill the disk."""
    need_room(folder(coordinator), 3 * size + TEST_SIZE, "a copy of etcd's data, restored in a test,")


@contextlib.asynccontextmanager
async def workspace(coordinator: Coordinator) -> AsyncIterator[Path]:
    """A folder for what is not encrypted, gone after its use; see `clear`."""
    files.make_folder(folder(coordinator) / WORK, 0o700)
    work = Path(tempfile.mkdtemp(dir=folder(coordinator) / WORK))
    try:
        yield work
    finally:
        await asyncio.to_thread(shutil.rmtree, work, ignore_errors=True)


def clear(coordinator: Coordinator) -> None:
    """Remove what a coordinator that was killed left unencrypted."""
    shutil.rmtree(folder(coordinator) / WORK, ignore_errors=True)


async def _healthy(etcd: EtcdClient) -> str:
    members = await etcd.members()
    well = {view.id for view in await views(etcd, members) if view.healthy and not view.learner}
    source = next((member for member in members if member.id in well and member.client_urls), None)
    if source is None:
        raise Unavailable("no etcd member is healthy enough to copy its data")
    return source.client_urls[0]


def _drop_oldest(coordinator: Coordinator, retention: int, wanted: SnapshotRecord) -> None:
    """Keep the newest ones that count, and the one that is wanted now; those that do not count are worth no room."""
    good = [record for record in coordinator.records.snapshots() if record.checked]
    for record in coordinator.records.snapshots():
        if record not in (*good[-retention:], wanted):
            coordinator.records.delete_snapshot(record.name)
    known = {record.artifact.name for record in coordinator.records.snapshots()}
    for file in folder(coordinator).glob("*.age"):  # also what a crash left without a record
        if file.name not in known:
            file.unlink()
