"""The coordinator's etcd snapshots. Each is verified by a test restore, then compressed, encrypted and recorded."""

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
from kubefort.system import backup_archive, file_status, files
from kubefort.system.paths import SNAPSHOTS

from kubefort_coordinator.core.clients.etcd.client import EtcdClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired import version_overrides
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.core.util.disk_space import require_disk_space
from kubefort_coordinator.lifecycle.backups import backup_file, etcd_data, retention, snapshot_contents
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_SUFFIX, SNAPSHOT_TABLE, SnapshotRecord
from kubefort_coordinator.lifecycle.backups.snapshot_files import check, save
from kubefort_coordinator.lifecycle.hosts.etcd_members import list_members, member_health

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


def cluster_id(coordinator: Coordinator) -> str:
    """Return the ID that tells this cluster's backups from those of any other. A restore keeps it.

    A cluster that 0.1.0 created has the ID of its fleet, which is in the name of its directory in S3.
    """
    record = coordinator.records.cluster()
    if record is not None and record.id:
        return record.id
    return coordinator.pki.fleet_id


def directory(coordinator: Coordinator) -> Path:
    return coordinator.directory / "snapshots"


def path(coordinator: Coordinator, record: SnapshotRecord) -> Path:
    """Return the path of a snapshot's encrypted file: the local agent's copy if another coordinator saved it."""
    return _path(coordinator.directory, record)


def _path(state_directory: Path, record: SnapshotRecord) -> Path:
    coordinator_copy = state_directory / "snapshots" / record.artifact.name
    if not file_status.exists(coordinator_copy) and _has_agent_copy(record.artifact.name):
        return SNAPSHOTS / record.artifact.name
    return coordinator_copy


def _has_agent_copy(file_name: str) -> bool:
    return file_status.exists(SNAPSHOTS / file_name)


def listed(state_directory: Path, records: Records) -> list[SnapshotRecord]:
    """Return all snapshots, oldest first. One counts as verified only while its file is on this host.

    A restored coordinator has the records but not the files.
    """
    snapshots = []
    for record in SNAPSHOT_TABLE.all(records):
        if file_status.exists(_path(state_directory, record)):
            snapshots.append(record)
        else:
            snapshots.append(_as_unverified(record))
    return snapshots


def _as_unverified(record: SnapshotRecord) -> SnapshotRecord:
    return msgspec.structs.replace(record, verified=0.0)


def usable(coordinator: Coordinator) -> list[SnapshotRecord]:
    """Return the snapshots that are verified and at hand, oldest first."""
    return [record for record in listed(coordinator.directory, coordinator.records) if record.verified]


def expired(coordinator: Coordinator, names: Iterable[str], verified: Iterable[SnapshotRecord]) -> set[str]:
    """Return those of `names` that have expired, because enough of the `verified` snapshots are newer."""
    record = coordinator.records.require_cluster()
    if record.data_problem:  # any of them may have the data that the operator will choose
        return set()
    # An imported snapshot does not count, because its name does not prove its age.
    saved_names = [snapshot.name for snapshot in verified if not snapshot.imported]
    counted_names = retention.without_future(saved_names, coordinator.clock())
    return retention.expired(names, counted_names, record.cluster.etcd_snapshots.retention)


def never_expiring(coordinator: Coordinator) -> dict[str, int]:
    """Return name → bytes for the snapshots that only an operator deletes, including those without a record."""
    sizes: dict[str, int] = {}
    for file in directory(coordinator).glob(f"*{SNAPSHOT_SUFFIX}"):
        with contextlib.suppress(FileNotFoundError):
            sizes[file.name.removesuffix(SNAPSHOT_SUFFIX)] = file.stat().st_size
    for host in coordinator.records.control_plane_hosts():
        for artifact in host.snapshots:
            sizes[artifact.name.removesuffix(SNAPSHOT_SUFFIX)] = artifact.size
    imported = {record.name for record in SNAPSHOT_TABLE.all(coordinator.records) if record.imported}
    return {name: size for name, size in sizes.items() if name in imported or retention.series_of(name) is None}


def check_syntax(name: str) -> None:
    """Raise InvalidInput if no snapshot can have this name."""
    if not _NAME.fullmatch(name):
        raise InvalidInput(f"invalid snapshot name {name!r}", "use at most 63 letters, digits, dots and dashes")


def check_name(name: str, coordinator: Coordinator) -> None:
    """Raise InvalidInput if a new snapshot cannot have this name, or Refused if it is taken or one too many."""
    check_syntax(name)
    if retention.series_of(name):
        raise InvalidInput(f"the name {name} is reserved for snapshots that expire", "choose another name, or omit it")
    records = SNAPSHOT_TABLE.all(coordinator.records)
    if any(record.name == name for record in records):
        raise Refused(f"snapshot {name} already exists", "choose another name; see `kfctl etcd snapshot list`")
    named = [record for record in records if not record.imported and retention.series_of(record.name) is None]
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


async def create(coordinator: Coordinator, name: str | None = None, series: str = retention.MANUAL) -> SnapshotRecord:
    """Save a snapshot as `name` or, without one, as the next of `series`. Then delete the expired snapshots.

    Raises Unavailable if no member is healthy, and Refused if etcd has unexpected data.
    """
    async with workspace(coordinator) as work:
        plain = work / "snapshot.db"
        record = await take(coordinator, plain, name, series)
        record = await _encrypt_and_record(coordinator, plain, record)
    await _drop_expired(coordinator)
    return record


async def take(
    coordinator: Coordinator, plain: Path, name: str | None = None, series: str = retention.MANUAL
) -> SnapshotRecord:
    """Write a new snapshot to `plain` in a workspace, verify it, and return a record that is not stored yet."""
    version = coordinator.records.require_cluster().cluster.kubernetes_version
    async with coordinator.etcd() as etcd:
        endpoint = await _healthy_endpoint(coordinator, etcd)
        await etcd_data.require_expected(coordinator, etcd)
        require_space_for(coordinator, (await etcd.status(endpoint)).db_size)
        await save(etcd.snapshot(endpoint), plain)
    record = await _examine(coordinator, plain)
    name = name or _next_name(coordinator, series)
    return msgspec.structs.replace(record, name=name, created=record.verified, kubernetes_version=version)


async def add(
    coordinator: Coordinator, file: Path, name: str | None = None, *, encrypted_only: bool = False
) -> SnapshotRecord:
    """Import a snapshot file from this host: a snapshot or backup of this cluster, or one from `etcdctl snapshot save`.

    Args:
        name: The name of the snapshot. See `_import_name` for the default.
        encrypted_only: Reject unencrypted files, which anyone with write access to their source could have forged.
    """
    try:
        status = file.stat()
        is_encrypted = backup_archive.has_backup_format(file) or encrypted_only
    except OSError as error:
        raise InvalidInput(f"{file}: {error.strerror}", "check the path of the file") from error
    data_size = status.st_size * COMPRESSION_RATIO if is_encrypted else status.st_size
    require_space_for(coordinator, data_size)
    async with workspace(coordinator) as work:
        plain = work / "snapshot.db"
        if is_encrypted:
            await _copy_and_decrypt(coordinator, file, plain)
        else:
            await asyncio.to_thread(_copy_durably, file, plain)
        record = await _examine(coordinator, plain)
        record = msgspec.structs.replace(
            record,
            name=name or _import_name(coordinator, file, record.data_sha256),
            created=record.created or status.st_mtime,
            imported=True,
        )
        return await _encrypt_and_record(coordinator, plain, record)


def _encrypted_path(plain: Path) -> Path:
    """Return where the workspace has the encrypted file of the snapshot `plain`."""
    return plain.with_suffix(".encrypted")


async def _copy_and_decrypt(coordinator: Coordinator, file: Path, plain: Path) -> None:
    """Copy an encrypted snapshot into the workspace, and write its data to `plain`.

    The copy is the file that gets stored, so that it still matches the copies on the hosts and in S3 byte for byte.
    """
    encrypted = _encrypted_path(plain)
    await asyncio.to_thread(_copy_durably, file, encrypted)
    key = coordinator.pki.snapshot_key
    try:
        # Decrypt the copy, because the original may still be growing.
        await asyncio.to_thread(backup_file.decrypt_snapshot, encrypted, plain, key)
    except KubefortError as error:
        raise KubefortError(f"{file} cannot be decrypted: {error.__cause__ or error.message}", error.hint) from error


def _import_name(coordinator: Coordinator, file: Path, data_sha256: str) -> str:
    """Name an imported snapshot after a recorded one with the same data, or after its file NAME.tar, or added-TIME."""
    records = SNAPSHOT_TABLE.all(coordinator.records)
    name_from_file = file.name.removesuffix(SNAPSHOT_SUFFIX) if file.name.endswith(SNAPSHOT_SUFFIX) else None
    names_with_same_data = [record.name for record in records if record.data_sha256 == data_sha256]
    if name_from_file is not None and name_from_file in names_with_same_data:
        return name_from_file
    if names_with_same_data:
        return names_with_same_data[0]
    is_taken = any(record.name == name_from_file for record in records)
    if name_from_file is not None and _NAME.fullmatch(name_from_file) and not is_taken:
        return name_from_file
    return _next_name(coordinator, "added")


async def _examine(coordinator: Coordinator, plain: Path) -> SnapshotRecord:
    """Verify a snapshot in the workspace, and return a record of what the file itself says.

    The record still lacks the name, and the size and checksum of the encrypted file.
    """
    summary = await check(restore_tool(coordinator), plain)
    contents = await asyncio.to_thread(snapshot_contents.read, plain)
    return SnapshotRecord(
        name="",
        created=contents.taken,
        verified=coordinator.clock(),
        size=0,
        revision=summary.revision,
        keys=summary.keys,
        kubernetes_version=contents.kubernetes_version,
        sha256="",
        data_size=plain.stat().st_size,
        data_sha256=await asyncio.to_thread(files.sha256, plain),
        encryption_keys=contents.encryption_keys,
        cas=contents.cas,
    )


async def _encrypt_and_record(coordinator: Coordinator, plain: Path, record: SnapshotRecord) -> SnapshotRecord:
    """Move the encrypted file of a verified snapshot out of the workspace, and store and return its complete record.

    If the cluster has recipients, a new snapshot gets the coordinator's state, which makes it a backup.
    Raises Refused if a different snapshot has its name.
    """
    ensure_key(coordinator)
    recipients = " ".join(coordinator.records.require_cluster().cluster.etcd_snapshots.recipients)
    state_files = None
    if recipients and not record.imported:
        record = msgspec.structs.replace(record, backup=True)
        await coordinator.records.store.durable()
        state_files = await asyncio.to_thread(backup_file.contents, coordinator.directory, record)

    encrypted = _encrypted_path(plain)
    if not file_status.exists(encrypted):  # the import of an encrypted file has put it there
        key = coordinator.pki.snapshot_key
        await asyncio.to_thread(_write_encrypted, plain, encrypted, key, state_files, recipients)
    size = encrypted.stat().st_size
    sha256 = await asyncio.to_thread(files.sha256, encrypted)
    record = msgspec.structs.replace(record, size=size, sha256=sha256)
    record = _with_earlier_history(coordinator, record)

    await _protect_existing(coordinator, record)
    os.replace(encrypted, directory(coordinator) / record.artifact.name)
    files.sync_directory(directory(coordinator))
    SNAPSHOT_TABLE.put(coordinator.records, record)
    if state_files is not None:
        backup_file.keep_receipt(coordinator.directory, state_files)
    coordinator.events.record(
        "", "SnapshotSaved", f"saved and verified etcd snapshot {record.name} ({record.size >> 10} KiB)"
    )
    return record


def _with_earlier_history(coordinator: Coordinator, record: SnapshotRecord) -> SnapshotRecord:
    """If a recorded snapshot is imported again, return `record` with what only its earlier record knows."""
    earlier = SNAPSHOT_TABLE.get(coordinator.records, record.name)
    if earlier is None or earlier.data_sha256 != record.data_sha256:
        return record
    is_same_file = earlier.sha256 == record.sha256
    is_backup = earlier.backup if is_same_file else record.backup
    return msgspec.structs.replace(record, created=earlier.created, uploaded=earlier.uploaded, backup=is_backup)


def _write_encrypted(
    plain: Path, target: Path, key: str, state_files: dict[str, bytes] | None, recipients: str
) -> None:
    """Write `plain`, encrypted with `key`, and any `state_files`, encrypted for `recipients`, to `target`. Blocks."""
    encrypted_data = plain.with_name(backup_file.SNAPSHOT)
    encryption.encrypt_file(plain, encrypted_data, key)
    encrypted_state = None
    if state_files is not None:
        encrypted_state = encryption.encrypt(backup_file.archive(state_files), recipients)
    backup_file.write(target, encrypted_data, encrypted_state)


async def require_intact(coordinator: Coordinator, record: SnapshotRecord) -> None:
    """Mark a snapshot bad and raise Refused if its file is missing or its checksum has changed."""
    file = path(coordinator, record)
    if not file_status.exists(file):
        problem = "missing"
    elif await asyncio.to_thread(files.sha256, file) != record.sha256:
        problem = "damaged: its checksum has changed"
    else:
        return
    # Leave the record alone if the snapshot was deleted or added again while the file was read.
    current = SNAPSHOT_TABLE.get(coordinator.records, record.name)
    if current is not None and current.verified == record.verified:
        SNAPSHOT_TABLE.put(coordinator.records, _as_unverified(current))
    raise Refused(f"{file} is {problem}", how_to_recover(record))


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
        reason = error.message if isinstance(error, KubefortError) else str(error)
        raise KubefortError(
            f"the file of {record.name} is intact, but the test restore did not finish: {reason}",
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
    file_name = f"{name}{SNAPSHOT_SUFFIX}"
    was_on_a_host = False
    with coordinator.publisher.transaction():
        for host in coordinator.records.hosts():
            remaining = tuple(snapshot for snapshot in host.snapshots if snapshot.name != file_name)
            if remaining != host.snapshots:
                was_on_a_host = True
            coordinator.publisher.update_host(host.name, snapshots=remaining)
        had_record = SNAPSHOT_TABLE.delete(coordinator.records, name)
    had_file = await _remove_file(coordinator, name)
    return was_on_a_host or had_record or had_file


async def collect(coordinator: Coordinator, host: HostRecord) -> None:
    """Copy the snapshots of `host` that the coordinator lacks from the local agent's directory into its own.

    A restored or newly elected coordinator reads them there (see `path`), and a reset deletes that directory.
    Raises KubefortError if there is not enough disk space.
    """
    for snapshot in host.snapshots:
        source = SNAPSHOTS / snapshot.name
        target = directory(coordinator) / snapshot.name
        if file_status.exists(source) and not file_status.exists(target):
            require_disk_space(directory(coordinator), snapshot.size, f"keeping the snapshot {snapshot.name}")
            async with workspace(coordinator) as work:
                await asyncio.to_thread(_copy_durably, source, work / snapshot.name)
                os.replace(work / snapshot.name, target)
            files.sync_directory(target.parent)


def only_on(coordinator: Coordinator, host: HostRecord) -> list[str]:
    """Return the snapshots of which `host` has the only copy, as after a coordinator was restored elsewhere."""
    files_elsewhere = {record.artifact.name for record in SNAPSHOT_TABLE.all(coordinator.records) if record.uploaded}
    for other_host in coordinator.records.control_plane_hosts():
        if other_host.name != host.name:
            files_elsewhere.update(snapshot.name for snapshot in other_host.snapshots)

    names = []
    for snapshot in host.snapshots:
        if snapshot.name in files_elsewhere:
            continue
        # The coordinator has a copy in its own directory, or in that of the agent on its host.
        if file_status.exists(directory(coordinator) / snapshot.name) or _has_agent_copy(snapshot.name):
            continue
        names.append(snapshot.name.removesuffix(SNAPSHOT_SUFFIX))
    return names


def being_restored(coordinator: Coordinator) -> dict[str, str]:
    """Return {snapshot name: operation ID} if the latest etcd restore is unfinished, and otherwise an empty dict."""
    restores = [operation for operation in coordinator.records.operations() if operation.state.kind == "etcd-restore"]
    if not restores:
        return {}
    latest = restores[-1]
    if latest.state.status not in ("running", "paused", "failed"):
        return {}
    return {str(latest.arguments.get("snapshot", "")): latest.state.id}


def for_host(coordinator: Coordinator, host: HostRecord) -> tuple[Artifact, ...]:
    """Return the snapshots that a control-plane host keeps: all verified ones, and what it has until that expires.

    The host's copy may be the only good one: the coordinator's is damaged, or its state is older than the snapshot.
    """
    recorded_names = {record.name for record in SNAPSHOT_TABLE.all(coordinator.records)}
    usable_records = usable(coordinator)
    verified = {record.name: record.artifact for record in usable_records}
    on_host = {snapshot.name.removesuffix(SNAPSHOT_SUFFIX): snapshot for snapshot in host.snapshots}
    # A snapshot that still has a record stays: `_drop_expired` decides about those.
    expired_names = expired(coordinator, on_host, usable_records) - recorded_names
    kept_on_host = [
        artifact for name, artifact in on_host.items() if name not in expired_names and name not in verified
    ]
    return (*kept_on_host, *verified.values())


@contextlib.asynccontextmanager
async def decrypted(coordinator: Coordinator, record: SnapshotRecord) -> AsyncIterator[Path]:
    """Yield the path of a temporary, decrypted copy of a snapshot."""
    source = path(coordinator, record)
    if not file_status.exists(source):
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


def clear(state_directory: Path) -> None:
    """Delete the unencrypted data that a killed coordinator left behind."""
    shutil.rmtree(state_directory / "snapshots" / WORK, ignore_errors=True)


async def _healthy_endpoint(coordinator: Coordinator, etcd: EtcdClient) -> str:
    members = await list_members(etcd, coordinator.records)
    healthy_voters = {
        health.id for health in await member_health(etcd, members) if health.healthy and not health.learner
    }
    for member in members:
        if member.id in healthy_voters and member.client_urls:
            return member.client_urls[0]
    raise Unavailable("cannot save a snapshot: no etcd member is healthy")


def _next_name(coordinator: Coordinator, prefix: str) -> str:
    names = (record.name for record in SNAPSHOT_TABLE.all(coordinator.records))
    now = coordinator.clock()
    return retention.next_name(prefix, retention.without_future(names, now), now)


def _copy_durably(source: Path, target: Path) -> None:
    with source.open("rb") as reader, files.open_large(target) as writer:
        os.fchmod(writer.fileno(), 0o600)
        shutil.copyfileobj(reader, writer)
        writer.flush()
        os.fsync(writer.fileno())


async def _protect_existing(coordinator: Coordinator, new: SnapshotRecord) -> None:
    """Raise Refused if storing a snapshot would overwrite a different one; rename a file that has no record."""
    existing = SNAPSHOT_TABLE.get(coordinator.records, new.name)
    if existing is not None:
        is_conflict = existing.data_sha256 != new.data_sha256
    else:
        is_conflict = _has_different_file_on_a_host(coordinator, new)
    if is_conflict:
        raise Refused(
            f"a different snapshot named {new.name} exists on the coordinator or on a control-plane host",
            f"choose another name, or run `kfctl etcd snapshot delete {new.name}` first",
        )
    file = directory(coordinator) / new.artifact.name
    is_file_without_record = existing is None and file_status.exists(file)
    if is_file_without_record and await asyncio.to_thread(files.sha256, file) != new.sha256:
        files.set_aside(file, f"{new.name}-replaced{SNAPSHOT_SUFFIX}")


def _has_different_file_on_a_host(coordinator: Coordinator, record: SnapshotRecord) -> bool:
    for host in coordinator.records.hosts():
        for snapshot in host.snapshots:
            if snapshot.name == record.artifact.name and snapshot.sha256 != record.sha256:
                return True
    return False


async def _drop_expired(coordinator: Coordinator) -> None:
    """Delete expired snapshots, including files without a record."""
    records = SNAPSHOT_TABLE.all(coordinator.records)
    names = {file.name.removesuffix(SNAPSHOT_SUFFIX) for file in directory(coordinator).glob(f"*{SNAPSHOT_SUFFIX}")}
    names |= {record.name for record in records}
    protected = {record.name for record in records if record.imported}
    protected.update(being_restored(coordinator).keys())
    if upgrade := coordinator.records.require_cluster().upgrade:
        protected.add(upgrade.snapshot)  # the last resort if a rollback is impossible
    expired_names = expired(coordinator, names, usable(coordinator)) - protected
    # Delete all records before the first await, during which a restore could choose one of them.
    for name in expired_names:
        SNAPSHOT_TABLE.delete(coordinator.records, name)
    for name in expired_names:
        await _remove_file(coordinator, name)


async def _remove_file(coordinator: Coordinator, name: str) -> bool:
    """Delete a snapshot's file once its record cannot come back, and return whether it existed."""
    await coordinator.records.store.durable()
    return await asyncio.to_thread(files.remove, directory(coordinator) / f"{name}{SNAPSHOT_SUFFIX}")
