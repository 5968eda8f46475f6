"""The coordinator's etcd snapshots. Each is verified by a test restore, then compressed, encrypted and recorded."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import tempfile
from collections.abc import AsyncIterator, Iterable
from pathlib import Path

import msgspec
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.model.hosts.spec import Artifact
from kubefort.system import files
from kubefort.system.paths import SNAPSHOTS

from kubefort_coordinator.core.checks.etcd_members import list_members, member_health
from kubefort_coordinator.core.clients.etcd.client import EtcdClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired import version_overrides
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.core.util.disk_space import require_disk_space
from kubefort_coordinator.features.backups import backup_file, etcd_data, retention, snapshot_contents
from kubefort_coordinator.features.backups.records import SNAPSHOT_SUFFIX, SNAPSHOT_TABLE, SnapshotRecord
from kubefort_coordinator.features.backups.snapshot_files import check, save

WORK = ".work"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
COMPRESSION_RATIO = 5
"""Approximate compression ratio of a Kubernetes cluster's etcd data."""
TEST_SIZE = 64 << 20
"""Size in bytes of the write-ahead log that etcd preallocates for a restored member."""


def restore_tool(coordinator: Coordinator) -> Path:
    """Return the path of the binary that restores this cluster's etcd snapshots. Raises Refused if no bundle has it."""
    record = coordinator.records.require_cluster()
    version = version_overrides.source(coordinator.bundles, record.cluster.kubernetes_version, record.overrides, "etcd")
    return coordinator.bundles.restore_tool(version)


def directory(coordinator: Coordinator) -> Path:
    return coordinator.directory / "snapshots"


def path(coordinator: Coordinator, record: SnapshotRecord) -> Path:
    """Return the path of a snapshot's encrypted file: the local agent's copy if another coordinator saved it."""
    return _path(coordinator.directory, record)


def _path(state: Path, record: SnapshotRecord) -> Path:
    own = state / "snapshots" / record.artifact.name
    agents = SNAPSHOTS / record.artifact.name
    return agents if not os.path.exists(own) and os.path.exists(agents) else own


def listed(state: Path, records: Records) -> list[SnapshotRecord]:
    """Return all snapshots, oldest first. One counts as verified only while its file is on this host.

    A restored coordinator has the records but not the files. `state` is the coordinator's directory.
    """
    return [
        each if _path(state, each).exists() else msgspec.structs.replace(each, verified=0.0)
        for each in SNAPSHOT_TABLE.all(records)
    ]


def usable(coordinator: Coordinator) -> list[SnapshotRecord]:
    """Return the snapshots that are verified and at hand, oldest first."""
    return [each for each in listed(coordinator.directory, coordinator.records) if each.verified]


def expired(coordinator: Coordinator, names: Iterable[str], newer: Iterable[SnapshotRecord]) -> set[str]:
    """Return those of `names` that the snapshots `newer` expire. An import expires none: its name proves no age."""
    record = coordinator.records.require_cluster()
    if record.data_problem:  # any of them may have the data that the operator will choose
        return set()
    verified = retention.current((each.name for each in newer if not each.imported), coordinator.clock())
    return retention.expired(names, verified, record.cluster.etcd_snapshots.retention)


def check_syntax(name: str) -> None:
    """Raise InvalidInput if no snapshot can have this name."""
    if not _NAME.fullmatch(name):
        raise InvalidInput(f"invalid snapshot name {name!r}", "use at most 63 letters, digits, dots and dashes")


def check_name(name: str, coordinator: Coordinator) -> None:
    """Raise InvalidInput if a new snapshot cannot have this name, or Refused if it is taken or one too many."""
    check_syntax(name)
    if retention.series_of(name):
        raise InvalidInput(f"the name {name} is reserved for snapshots that expire", "choose another name, or omit it")
    if any(record.name == name for record in SNAPSHOT_TABLE.all(coordinator.records)):
        raise Refused(f"snapshot {name} already exists", "choose another name; see `kfctl etcd snapshot list`")
    named = [
        each
        for each in SNAPSHOT_TABLE.all(coordinator.records)
        if not each.imported and not retention.series_of(each.name)
    ]
    if len(named) >= retention.MAX_NAMED:
        raise Refused(
            f"cannot save snapshot {name}: {len(named)} named snapshots exist (the limit is {retention.MAX_NAMED})",
            f"omit the name, or delete one first, such as the oldest: `kfctl etcd snapshot delete {named[0].name}`",
        )


def ensure_key(coordinator: Coordinator) -> None:
    """Create the snapshot encryption key if it is missing.

    A key that recorded snapshots depend on is never replaced: the operator has to restore it from a backup.
    """
    if not SNAPSHOT_TABLE.all(coordinator.records):
        coordinator.pki.ensure_snapshot_key()


async def create(coordinator: Coordinator, name: str = "", series: str = retention.MANUAL) -> SnapshotRecord:
    """Save a snapshot as `name`, or as the next of a series, and delete the expired ones.

    Raises Unavailable if no member is healthy, and Refused if etcd has unexpected data.
    """
    async with workspace(coordinator) as work:
        record = await take(coordinator, work / "snapshot.db", name, series)
        record = await _store(coordinator, work / "snapshot.db", record)
    await _drop_expired(coordinator)
    return record


async def take(coordinator: Coordinator, plain: Path, name: str = "", series: str = retention.MANUAL) -> SnapshotRecord:
    """Write a new snapshot to `plain` in a workspace, verify it, and return a record that is not stored yet."""
    version = coordinator.records.require_cluster().cluster.kubernetes_version
    async with coordinator.etcd() as etcd:
        source = await _healthy_endpoint(coordinator, etcd)
        await etcd_data.require_expected(coordinator, etcd)
        require_space_for(coordinator, (await etcd.status(source)).db_size)
        await save(etcd.snapshot(source), plain)
    found = await _examine(coordinator, plain)
    name = name or _free_name(coordinator, series)
    return msgspec.structs.replace(found, name=name, created=found.verified, kubernetes_version=version)


async def add(coordinator: Coordinator, file: Path, name: str = "", *, encrypted_only: bool = False) -> SnapshotRecord:
    """Import a snapshot file from this host: a snapshot or backup of this cluster, or one from `etcdctl snapshot save`.

    Without `name`, it gets the name of the snapshot with the same digest, or else the name in Kubefort's file name.

    Args:
        encrypted_only: Reject unencrypted files, which anyone with write access to their source could have forged.
    """
    try:
        size, created = file.stat().st_size, file.stat().st_mtime
        is_encrypted = backup_file.is_own(file) or encrypted_only
    except OSError as error:
        raise InvalidInput(f"{file}: {error.strerror}", "check the path of the file") from error
    require_space_for(coordinator, size * (COMPRESSION_RATIO if is_encrypted else 1))
    async with workspace(coordinator) as work:
        plain = work / "snapshot.db"
        encrypted = work / "snapshot.encrypted"
        if is_encrypted:  # kept byte for byte, so that the copies on the hosts and in S3 still match
            await asyncio.to_thread(_copy, file, encrypted)
            key = coordinator.pki.snapshot_key
            try:  # decrypt the copy, because the original may still be growing
                await asyncio.to_thread(backup_file.decrypt_snapshot, encrypted, plain, key)
            except KubefortError as error:
                raise KubefortError(
                    f"{file} cannot be decrypted: {error.__cause__ or error.message}", error.hint
                ) from error
        else:
            await asyncio.to_thread(_copy, file, plain)
        found = await _examine(coordinator, plain)
        name = name or _import_name(coordinator, file, found.data_sha256)
        found = msgspec.structs.replace(found, name=name, created=found.created or created, imported=True)
        return await _store(coordinator, plain, found)


def _import_name(coordinator: Coordinator, file: Path, data_sha256: str) -> str:
    records = SNAPSHOT_TABLE.all(coordinator.records)
    own = file.name.removesuffix(SNAPSHOT_SUFFIX) if file.name.endswith(SNAPSHOT_SUFFIX) else ""
    if same := [record.name for record in records if record.data_sha256 == data_sha256]:
        return own if own in same else same[0]
    is_free = _NAME.fullmatch(own) and all(record.name != own for record in records)
    return own if is_free else _free_name(coordinator, "added")


async def _examine(coordinator: Coordinator, plain: Path) -> SnapshotRecord:
    """Verify a snapshot in the workspace, and return a record of what the file itself says. It has no name yet."""
    found = await check(restore_tool(coordinator), plain)
    contents = await asyncio.to_thread(snapshot_contents.read, plain)
    return SnapshotRecord(
        name="",
        created=contents.taken,
        verified=coordinator.clock(),
        size=0,
        revision=found.revision,
        keys=found.keys,
        kubernetes_version=contents.kubernetes_version,
        sha256="",
        data_size=plain.stat().st_size,
        data_sha256=await asyncio.to_thread(files.sha256, plain),
        encryption_keys=contents.encryption_keys,
        cas=contents.cas,
    )


async def _store(coordinator: Coordinator, plain: Path, record: SnapshotRecord) -> SnapshotRecord:
    """Encrypt a verified snapshot unless an encrypted copy is next to it, and record it with that file's checksum.

    If the cluster has recipients, a new snapshot gets the coordinator's state, which makes it a backup.
    Raises Refused if a different snapshot has its name.
    """
    ensure_key(coordinator)
    encrypted = plain.with_suffix(".encrypted")
    recipients = " ".join(coordinator.records.require_cluster().cluster.etcd_snapshots.recipients)
    state: dict[str, bytes] = {}
    if recipients and not record.imported:
        record = msgspec.structs.replace(record, backup=True)
        await coordinator.records.store.durable()
        state = await asyncio.to_thread(backup_file.contents, coordinator.directory, record)
    if not encrypted.exists():
        await asyncio.to_thread(_pack, plain, encrypted, coordinator.pki.snapshot_key, state, recipients)
    size = encrypted.stat().st_size
    sha256 = await asyncio.to_thread(files.sha256, encrypted)
    record = msgspec.structs.replace(record, size=size, sha256=sha256)
    for known in SNAPSHOT_TABLE.all(coordinator.records):
        if (known.name, known.data_sha256) == (record.name, record.data_sha256):
            record = msgspec.structs.replace(record, created=known.created, uploaded=known.uploaded)
            record = msgspec.structs.replace(record, backup=known.backup) if known.sha256 == sha256 else record
    await _protect_existing(coordinator, record)
    os.replace(encrypted, directory(coordinator) / record.artifact.name)
    files.sync_directory(directory(coordinator))
    SNAPSHOT_TABLE.put(coordinator.records, record)
    if state:
        backup_file.keep_receipt(coordinator.directory, state)
    coordinator.events.record(
        "", "SnapshotSaved", f"saved and verified etcd snapshot {record.name} ({record.size >> 10} KiB)"
    )
    return record


def _pack(plain: Path, target: Path, key: str, state: dict[str, bytes], recipients: str) -> None:
    member = plain.with_name(backup_file.SNAPSHOT)
    encryption.encrypt_file(plain, member, key)
    backup_file.write(target, member, encryption.encrypt(backup_file.archive(state), recipients) if state else b"")


async def require_intact(coordinator: Coordinator, record: SnapshotRecord) -> None:
    """Mark a snapshot bad and raise Refused if its file is missing or its checksum has changed."""
    source = path(coordinator, record)
    found = await asyncio.to_thread(files.sha256, source) if source.exists() else ""
    if found == record.sha256:
        return
    current = SNAPSHOT_TABLE.get(coordinator.records, record.name)
    if current is not None and current.verified == record.verified:  # else it was deleted or added again meanwhile
        SNAPSHOT_TABLE.put(coordinator.records, msgspec.structs.replace(current, verified=0.0))
    raise Refused(f"{source} is {'damaged: its checksum has changed' if found else 'missing'}", how_to_recover(record))


async def verify(coordinator: Coordinator, record: SnapshotRecord) -> None:
    """Test-restore a snapshot; raises KubefortError if that fails.

    The snapshot is marked bad only if its file is missing or its checksum has changed. An unchanged file was restored
    before, so any other failure (a killed tool, a timeout, a full disk, a missing key) says nothing about it.
    """
    tool = restore_tool(coordinator)
    await require_intact(coordinator, record)
    require_space_for(coordinator, record.data_size)
    try:
        async with decrypted(coordinator, record) as plain:
            if await asyncio.to_thread(files.sha256, plain) != record.data_sha256:
                raise KubefortError("it has other etcd data than was saved")
            await check(tool, plain)
    except (KubefortError, OSError) as error:
        why = error.message if isinstance(error, KubefortError) else str(error)
        raise KubefortError(
            f"the file of {record.name} is intact, but the test restore did not finish: {why}",
            f"check disk space, memory and the snapshot key, then run `kfctl etcd snapshot verify {record.name}`",
        ) from error
    SNAPSHOT_TABLE.put(coordinator.records, msgspec.structs.replace(record, verified=coordinator.clock()))


def how_to_recover(record: SnapshotRecord) -> str:
    """Return the hint for a snapshot whose file is missing or damaged."""
    fetch = f", or run `kfctl etcd snapshot add --from-s3 {record.name}`" if record.uploaded else ""
    file = SNAPSHOTS / record.artifact.name
    return f"copy {file} from a control-plane host and run `kfctl etcd snapshot add FILE`{fetch}"


async def delete(coordinator: Coordinator, name: str) -> bool:
    """Delete a snapshot from the coordinator and from the hosts' specs, and return whether there was one."""
    file = f"{name}{SNAPSHOT_SUFFIX}"
    found = False
    with coordinator.publisher.transaction():
        for host in coordinator.records.hosts():
            rest = tuple(snapshot for snapshot in host.snapshots if snapshot.name != file)
            found |= rest != host.snapshots
            coordinator.publisher.update_host(host.name, snapshots=rest)
        found |= SNAPSHOT_TABLE.delete(coordinator.records, name)
    return await _remove_file(coordinator, name) or found


async def collect(coordinator: Coordinator, host: HostRecord) -> None:
    """Copy the snapshots of `host` that the coordinator lacks from the local agent's directory into its own.

    A restored or newly elected coordinator reads them there (see `path`), and a reset deletes that directory.
    Raises KubefortError if there is not enough disk space.
    """
    for each in host.snapshots:
        source = SNAPSHOTS / each.name
        target = directory(coordinator) / each.name
        if source.exists() and not target.exists():
            require_disk_space(directory(coordinator), each.size, f"keeping the snapshot {each.name}")
            async with workspace(coordinator) as work:
                await asyncio.to_thread(_copy, source, work / each.name)
                os.replace(work / each.name, target)
            files.sync_directory(target.parent)


def only_on(coordinator: Coordinator, host: HostRecord) -> list[str]:
    """Return the snapshots of which `host` has the only copy, as after a coordinator was restored elsewhere."""
    others = (other for other in coordinator.records.control_plane_hosts() if other.name != host.name)
    elsewhere = {snapshot.name for other in others for snapshot in other.snapshots}
    elsewhere |= {each.artifact.name for each in SNAPSHOT_TABLE.all(coordinator.records) if each.uploaded}
    return [
        snapshot.name.removesuffix(SNAPSHOT_SUFFIX)
        for snapshot in host.snapshots
        if snapshot.name not in elsewhere
        and not any(os.path.exists(place / snapshot.name) for place in (directory(coordinator), SNAPSHOTS))
    ]


def being_restored(coordinator: Coordinator) -> dict[str, str]:
    """Return the IDs of unfinished restores, by the name of the snapshot that they need."""
    restores = [operation for operation in coordinator.records.operations() if operation.state.kind == "etcd-restore"]
    unfinished = (restore for restore in restores[-1:] if restore.state.status in ("running", "paused", "failed"))
    return {str(each.arguments.get("snapshot", "")): each.state.id for each in unfinished}


def for_host(coordinator: Coordinator, host: HostRecord) -> tuple[Artifact, ...]:
    """Return the snapshots that a control-plane host keeps: all verified ones, and what it has until that expires.

    The host's copy may be the only good one: the coordinator's is damaged, or its state is older than the snapshot.
    """
    records = SNAPSHOT_TABLE.all(coordinator.records)
    good = usable(coordinator)
    verified = {each.name: each.artifact for each in good}
    held = {snapshot.name.removesuffix(SNAPSHOT_SUFFIX): snapshot for snapshot in host.snapshots}
    gone = expired(coordinator, held, good) - {record.name for record in records}
    return (*(each for name, each in held.items() if name not in {*gone, *verified}), *verified.values())


@contextlib.asynccontextmanager
async def decrypted(coordinator: Coordinator, record: SnapshotRecord) -> AsyncIterator[Path]:
    """Yield the path of a temporary, decrypted copy of a snapshot."""
    source = path(coordinator, record)
    if not source.exists():
        raise KubefortError(f"{source} is missing", how_to_recover(record))
    async with workspace(coordinator) as work:
        key = coordinator.pki.snapshot_key
        await asyncio.to_thread(backup_file.decrypt_snapshot, source, work / "snapshot.db", key)
        yield work / "snapshot.db"


def require_space_for(coordinator: Coordinator, size: int) -> None:
    """Raise KubefortError if there is not enough disk space for a snapshot of `size` bytes and its test restore."""
    require_disk_space(directory(coordinator), 3 * size + TEST_SIZE, "verifying an etcd snapshot")


@contextlib.asynccontextmanager
async def workspace(coordinator: Coordinator) -> AsyncIterator[Path]:
    """Yield a temporary directory for unencrypted data. See also `clear`."""
    files.make_directory(directory(coordinator) / WORK, 0o700)
    work = Path(tempfile.mkdtemp(dir=directory(coordinator) / WORK))
    try:
        yield work
    finally:
        await asyncio.to_thread(shutil.rmtree, work, ignore_errors=True)


def clear(coordinator: Coordinator) -> None:
    """Delete the unencrypted data that a killed coordinator left behind."""
    shutil.rmtree(directory(coordinator) / WORK, ignore_errors=True)


async def _healthy_endpoint(coordinator: Coordinator, etcd: EtcdClient) -> str:
    members = await list_members(etcd, coordinator.records)
    voters = {view.id for view in await member_health(etcd, members) if view.healthy and not view.learner}
    source = next((member for member in members if member.id in voters and member.client_urls), None)
    if source is None:
        raise Unavailable("cannot save a snapshot: no etcd member is healthy")
    return source.client_urls[0]


def _free_name(coordinator: Coordinator, prefix: str) -> str:
    names = (record.name for record in SNAPSHOT_TABLE.all(coordinator.records))
    now = coordinator.clock()
    return retention.next_name(prefix, retention.current(names, now), now)


def _copy(source: Path, target: Path) -> None:
    with source.open("rb") as reader, files.open_large(target) as writer:
        os.fchmod(writer.fileno(), 0o600)
        shutil.copyfileobj(reader, writer)
        writer.flush()
        os.fsync(writer.fileno())


async def _protect_existing(coordinator: Coordinator, new: SnapshotRecord) -> None:
    """Raise Refused if storing a snapshot would overwrite a different one; rename a file that has no record."""
    known = next((each for each in SNAPSHOT_TABLE.all(coordinator.records) if each.name == new.name), None)
    held = (
        snapshot
        for host in coordinator.records.hosts()
        for snapshot in host.snapshots
        if snapshot.name == new.artifact.name
    )
    if known.data_sha256 != new.data_sha256 if known else any(each.sha256 != new.sha256 for each in held):
        raise Refused(
            f"a different snapshot named {new.name} exists on the coordinator or on a control-plane host",
            f"choose another name, or run `kfctl etcd snapshot delete {new.name}` first",
        )
    file = directory(coordinator) / new.artifact.name
    if known is None and file.exists() and await asyncio.to_thread(files.sha256, file) != new.sha256:
        files.set_aside(file, f"{new.name}-replaced{SNAPSHOT_SUFFIX}")


async def _drop_expired(coordinator: Coordinator) -> None:
    """Delete expired snapshots, including files without a record."""
    records = SNAPSHOT_TABLE.all(coordinator.records)
    names = {file.name.removesuffix(SNAPSHOT_SUFFIX) for file in directory(coordinator).glob(f"*{SNAPSHOT_SUFFIX}")}
    names |= {record.name for record in records}
    kept = {record.name for record in records if record.imported} | being_restored(coordinator).keys()
    if upgrade := coordinator.records.require_cluster().upgrade:  # the last resort if a rollback is impossible
        kept.add(upgrade.snapshot)
    gone = expired(coordinator, names, usable(coordinator)) - kept
    for name in gone:  # all before the first wait, during which a restore could choose one
        SNAPSHOT_TABLE.delete(coordinator.records, name)
    for name in gone:
        await _remove_file(coordinator, name)


async def _remove_file(coordinator: Coordinator, name: str) -> bool:
    """Delete a snapshot's file once its record cannot come back, and return whether it existed."""
    await coordinator.records.store.durable()
    return await asyncio.to_thread(files.remove, directory(coordinator) / f"{name}{SNAPSHOT_SUFFIX}")
