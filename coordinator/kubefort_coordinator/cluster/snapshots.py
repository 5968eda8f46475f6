"""Copies of etcd's data as the coordinator keeps them: restored in a test, then packed, encrypted and recorded."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.model.spec import Artifact
from kubefort.system import files
from kubefort.system.paths import SNAPSHOTS

from kubefort_coordinator.clients.etcd.client import EtcdClient
from kubefort_coordinator.clients.etcd.snapshots import check, save
from kubefort_coordinator.cluster.etcd_members import member_health
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired import version_overrides
from kubefort_coordinator.desired.key_versions import versions
from kubefort_coordinator.state import retention
from kubefort_coordinator.state.records import SNAPSHOT_SUFFIX, HostRecord, SnapshotRecord
from kubefort_coordinator.util import encryption
from kubefort_coordinator.util.disk_space import require_disk_space

WORK = ".work"
PACKED = 5
"""How much smaller etcd's data of a Kubernetes cluster are when they are packed, roughly."""
TEST_SIZE = 64 << 20
"""Bytes of the log that every restored member begins with."""


def restore_tool(coordinator: Coordinator) -> Path:
    """Return the path of the binary that restores this cluster's etcd snapshots. Raises Refused if no bundle has it."""
    record = coordinator.records.require_cluster()
    version = version_overrides.source(coordinator.bundles, record.cluster.kubernetes_version, record.overrides, "etcd")
    return coordinator.bundles.restore_tool(version)


def directory(coordinator: Coordinator) -> Path:
    return coordinator.directory / "snapshots"


def path(coordinator: Coordinator, record: SnapshotRecord) -> Path:
    """The file of a copy, packed and encrypted; of one that another coordinator made, that of this host's agent."""
    own, agents = directory(coordinator) / record.artifact.name, SNAPSHOTS / record.artifact.name
    return agents if not own.exists() and agents.exists() else own


def check_syntax(name: str) -> None:
    """Raise InvalidInput if no snapshot can have this name."""
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}", name):
        raise InvalidInput(f"{name!r} cannot be a snapshot's name", "use letters, digits, dots and dashes, at most 63")


def check_name(name: str, coordinator: Coordinator) -> None:
    """Raises InvalidInput where a copy cannot have that name, Refused where one has it."""
    check_syntax(name)
    if retention.is_automatic(name):
        raise InvalidInput(f"{name} is a name for automatic snapshots, which expire", "choose another name, or none")
    if any(record.name == name for record in coordinator.records.snapshots()):
        raise Refused(f"there is a snapshot {name} already", "choose another name; see `kfctl etcd snapshot list`")


def ensure_key(coordinator: Coordinator) -> bool:
    """Create the snapshot encryption key if it is missing, and return whether it was created.

    A key that recorded snapshots depend on is never replaced: the operator has to restore it from a backup.
    """
    return not coordinator.records.snapshots() and coordinator.pki.ensure_snapshot_key()


async def create(coordinator: Coordinator, name: str = "") -> SnapshotRecord:
    """Copy the data of a healthy member, and drop the oldest copies; raises Unavailable where no member is healthy."""
    async with coordinator.etcd() as etcd:
        source = await _healthy(etcd)
        require_space_for(coordinator, (await etcd.status(source)).db_size)
        async with workspace(coordinator) as work:
            plain = work / "snapshot.db"
            await save(etcd.snapshot(source), plain)
            record = await store(coordinator, plain, name or _free_name(coordinator, "etcd"))
    _drop_expired(coordinator)
    return record


async def add(coordinator: Coordinator, file: Path, name: str = "", *, sealed_only: bool = False) -> SnapshotRecord:
    """Take a snapshot from this host's disk: one of ours, or one that `etcdctl snapshot save` made.

    sealed_only   not the latter: whoever can write to where it came from could have made that up
    """
    try:
        size, taken = file.stat().st_size, file.stat().st_mtime
        with file.open("rb") as reader:
            ours = sealed_only or reader.read(len(encryption.MAGIC)) == encryption.MAGIC
    except OSError as error:
        raise InvalidInput(f"{file}: {error.strerror}", "name a file on the coordinator's host") from error
    require_space_for(coordinator, size * (PACKED if ours else 1))
    async with workspace(coordinator) as work:
        plain, sealed = work / "snapshot.db", work / "snapshot.sealed"
        if ours:  # kept byte for byte, so that the copies on the hosts and in S3 still match
            await asyncio.to_thread(_copy, file, sealed)
            key = coordinator.pki.snapshot_key
            try:  # the copy, because the original may still be growing
                await asyncio.to_thread(encryption.decrypt_file, sealed, plain, key)
            except KubefortError as error:
                raise KubefortError(f"{file} cannot be decrypted: {error.__cause__}", error.hint) from error
        else:
            await asyncio.to_thread(shutil.copyfile, file, plain)
        return await store(coordinator, plain, name or _free_name(coordinator, "added"), taken)


async def store(coordinator: Coordinator, plain: Path, name: str, taken: float = 0.0) -> SnapshotRecord:
    """Verify a snapshot in the workspace, encrypt it unless an encrypted copy is beside it, and record it.

    `taken` is in seconds since 1970 (0: now). Raises Refused if a different snapshot has that name.
    """
    cluster, now = coordinator.records.require_cluster().cluster, coordinator.clock()
    found = await check(restore_tool(coordinator), plain)
    ensure_key(coordinator)
    sealed = plain.with_suffix(".sealed")
    if not sealed.exists():
        await asyncio.to_thread(encryption.encrypt_file, plain, sealed, coordinator.pki.snapshot_key)
    record = SnapshotRecord(
        name=name,
        created=taken or now,
        verified=now,
        size=sealed.stat().st_size,
        revision=found.revision,
        keys=found.keys,
        kubernetes_version=cluster.kubernetes_version,
        data_size=plain.stat().st_size,
        data_sha256=await asyncio.to_thread(files.sha256, plain),
        sha256=await asyncio.to_thread(files.sha256, sealed),
        encryption=versions(coordinator.records.require_cluster(), "encryption")[0],
    )
    await _protect_existing(coordinator, record)
    os.replace(sealed, directory(coordinator) / record.artifact.name)
    files.sync_directory(directory(coordinator))
    coordinator.records.put_snapshot(record)
    coordinator.events.record(
        "", "SnapshotSaved", f"etcd's data are saved and checked: {record.name} ({record.size >> 10} KiB)"
    )
    return record


async def verify(coordinator: Coordinator, record: SnapshotRecord) -> None:
    """Test-restore a snapshot; raises KubefortError if that fails.

    The snapshot is marked bad only if its file is missing or its checksum has changed. An unchanged file was restored
    before, so any other failure (a killed tool, a timeout, a full disk, a missing key) says nothing about it.
    """
    tool, source = restore_tool(coordinator), path(coordinator, record)
    if not source.exists() or await asyncio.to_thread(files.sha256, source) != record.sha256:
        coordinator.records.put_snapshot(msgspec.structs.replace(record, verified=0.0))
        raise KubefortError(
            f"{source} is {'damaged: its checksum has changed' if source.exists() else 'missing'}",
            f"copy {SNAPSHOTS / source.name} from a control-plane host to {directory(coordinator)}, then verify it again",
        )
    require_space_for(coordinator, record.data_size)
    try:
        async with decrypted(coordinator, record) as plain:
            await check(tool, plain)
    except (KubefortError, OSError) as error:
        why = error.message if isinstance(error, KubefortError) else str(error)
        raise KubefortError(
            f"the file of {record.name} is intact, but the test restore did not finish: {why}",
            f"check disk space, memory and the snapshot key, then run `kfctl etcd snapshot verify {record.name}`",
        ) from error
    coordinator.records.put_snapshot(msgspec.structs.replace(record, verified=coordinator.clock()))


def delete(coordinator: Coordinator, name: str) -> bool:
    """Delete a snapshot from the coordinator and from the hosts' specs, and return whether there was one."""
    file, found = f"{name}{SNAPSHOT_SUFFIX}", False
    with coordinator.publisher.transaction():
        for host in coordinator.records.hosts():
            rest = tuple(each for each in host.snapshots if each.name != file)
            found |= rest != host.snapshots
            coordinator.publisher.update_host(host.name, snapshots=rest)
        found |= coordinator.records.delete_snapshot(name)
    return files.remove(directory(coordinator) / file) or found


async def collect(coordinator: Coordinator, host: HostRecord) -> None:
    """Copy the snapshots of `host` that the coordinator lacks from the local agent's directory into its own.

    A restored or newly elected coordinator reads them there (see `path`), and a reset deletes that directory.
    Raises KubefortError if there is not enough disk space.
    """
    for each in host.snapshots:
        source, target = SNAPSHOTS / each.name, directory(coordinator) / each.name
        if source.exists() and not target.exists():
            require_disk_space(directory(coordinator), each.size, f"keeping the snapshot {each.name}")
            async with workspace(coordinator) as work:
                await asyncio.to_thread(_copy, source, work / each.name)
                os.replace(work / each.name, target)
            files.sync_directory(target.parent)


def being_restored(coordinator: Coordinator) -> set[str]:
    """Return the names of the snapshots that an unfinished restore needs."""
    restores = [each for each in coordinator.records.operations() if each.state.kind == "etcd-restore"]
    unfinished = (each for each in restores[-1:] if each.state.status in ("running", "paused", "failed"))
    return {str(each.arguments.get("snapshot", "")) for each in unfinished}


def for_host(coordinator: Coordinator, host: HostRecord) -> tuple[Artifact, ...]:
    """Return the snapshots that a control-plane host keeps: all verified ones, and what it has until that expires.

    The host's copy may be the only good one: the coordinator's is damaged, or its state is older than the snapshot.
    """
    records = coordinator.records.snapshots()
    verified = {each.name: each.artifact for each in records if each.verified}
    held = {each.name.removesuffix(SNAPSHOT_SUFFIX): each for each in host.snapshots}
    gone = retention.expired(held, verified, _retention(coordinator)) - {each.name for each in records}
    return (*(each for name, each in held.items() if name not in {*gone, *verified}), *verified.values())


@contextlib.asynccontextmanager
async def decrypted(coordinator: Coordinator, record: SnapshotRecord) -> AsyncIterator[Path]:
    """The copy as etcd gave it, for as long as it is needed."""
    source = path(coordinator, record)
    if not source.exists():
        raise KubefortError(
            f"{source} is missing",
            f"put it back from /var/lib/kubefort/snapshots/{source.name} of a control-plane host, or take another copy",
        )
    async with workspace(coordinator) as work:
        await asyncio.to_thread(encryption.decrypt_file, source, work / "snapshot.db", coordinator.pki.snapshot_key)
        yield work / "snapshot.db"


def require_space_for(coordinator: Coordinator, size: int) -> None:
    """Raises KubefortError where so many bytes of data, and a restore of them, would fill the disk."""
    require_disk_space(directory(coordinator), 3 * size + TEST_SIZE, "a copy of etcd's data, restored in a test,")


@contextlib.asynccontextmanager
async def workspace(coordinator: Coordinator) -> AsyncIterator[Path]:
    """A folder for what is not encrypted, gone after its use; see `clear`."""
    files.make_directory(directory(coordinator) / WORK, 0o700)
    work = Path(tempfile.mkdtemp(dir=directory(coordinator) / WORK))
    try:
        yield work
    finally:
        await asyncio.to_thread(shutil.rmtree, work, ignore_errors=True)


def clear(coordinator: Coordinator) -> None:
    """Remove what a coordinator that was killed left unencrypted."""
    shutil.rmtree(directory(coordinator) / WORK, ignore_errors=True)


async def _healthy(etcd: EtcdClient) -> str:
    members = await etcd.members()
    well = {view.id for view in await member_health(etcd, members) if view.healthy and not view.learner}
    source = next((member for member in members if member.id in well and member.client_urls), None)
    if source is None:
        raise Unavailable("no etcd member is healthy enough to copy its data")
    return source.client_urls[0]


def _retention(coordinator: Coordinator) -> int:
    return coordinator.records.require_cluster().cluster.etcd_snapshots.retention


def _free_name(coordinator: Coordinator, prefix: str) -> str:
    return retention.next_name(prefix, (record.name for record in coordinator.records.snapshots()), coordinator.clock())


def _copy(source: Path, target: Path) -> None:
    with source.open("rb") as reader, target.open("wb") as writer:
        os.fchmod(writer.fileno(), 0o600)
        shutil.copyfileobj(reader, writer)
        writer.flush()
        os.fsync(writer.fileno())


async def _protect_existing(coordinator: Coordinator, new: SnapshotRecord) -> None:
    """Raise Refused if storing a snapshot would overwrite a different one; rename a file that has no record."""
    known = next((each for each in coordinator.records.snapshots() if each.name == new.name), None)
    held = (each for host in coordinator.records.hosts() for each in host.snapshots if each.name == new.artifact.name)
    if known.data_sha256 != new.data_sha256 if known else any(each.sha256 != new.sha256 for each in held):
        raise Refused(
            f"a different snapshot named {new.name} exists on the coordinator or on a control-plane host",
            f"choose another name, or run `kfctl etcd snapshot delete {new.name}` first",
        )
    file = directory(coordinator) / new.artifact.name
    if known is None and file.exists() and await asyncio.to_thread(files.sha256, file) != new.sha256:
        files.set_aside(file, f"{new.name}-replaced{SNAPSHOT_SUFFIX}")


def _drop_expired(coordinator: Coordinator) -> None:
    """Delete expired snapshots, including files without a record."""
    records = coordinator.records.snapshots()
    names = {file.name.removesuffix(SNAPSHOT_SUFFIX) for file in directory(coordinator).glob(f"*{SNAPSHOT_SUFFIX}")}
    names |= {each.name for each in records}
    gone = retention.expired(names, (each.name for each in records if each.verified), _retention(coordinator))
    for name in gone - being_restored(coordinator):
        coordinator.records.delete_snapshot(name)
        files.remove(directory(coordinator) / f"{name}{SNAPSHOT_SUFFIX}")
