"""Send a backup to an admin's machine. It is encrypted before it leaves the coordinator."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

from kubefort.errors import InvalidInput, KubefortError, describe
from kubefort.system import files
from kubefort.v1 import control_pb2 as wire

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.lifecycle.backups import backup, backup_coverage, backup_file, passphrase, snapshots

CHUNK_BYTES = 1 << 20


@dataclass
class _RemoteBackups:
    """One backup is prepared at a time, because each fills the disk that etcd uses with copies of its data."""

    preparing: asyncio.Lock = field(default_factory=asyncio.Lock)


async def send(coordinator: Coordinator, request: wire.SaveBackupRequest) -> AsyncIterator[wire.SaveBackupResponse]:
    """Yield the parts of a new backup, and then its summary. A dry run yields a summary with only the cluster's ID.

    The backup is not recorded here, because it exists only once kfctl has stored it.
    """
    if request.dry_run:
        yield wire.SaveBackupResponse(summary=wire.BackupSummary(cluster_id=snapshots.cluster_id(coordinator)))
        return
    _require_valid_secret(request.secret)
    async with snapshots.workspace(coordinator) as work:
        file = work / "backup.tar"
        try:
            async with coordinator.memory(_RemoteBackups).preparing:
                summary = await _write(coordinator, file, request)
            with file.open("rb") as reader:
                while chunk := await asyncio.to_thread(reader.read, CHUNK_BYTES):
                    yield wire.SaveBackupResponse(data=chunk)
        except OSError as error:
            message = f"cannot prepare the backup on the coordinator's host: {describe(error)}"
            raise KubefortError(message, f"check `df -h {coordinator.directory}` there") from error
    yield wire.SaveBackupResponse(summary=summary)


def _require_valid_secret(secret: str) -> None:
    if not secret or "\n" in secret:
        raise InvalidInput("expected a passphrase of one line, or age public keys")
    if not encryption.is_passphrase(secret):
        encryption.encrypt(b"", secret)  # refuses an invalid key before the snapshot is taken


async def _write(coordinator: Coordinator, file: Path, request: wire.SaveBackupRequest) -> wire.BackupSummary:
    """Write a backup to `file`, which is in a workspace."""
    snapshot, warning = await backup.etcd_data_for(
        coordinator, file.parent, replaces=request.replaces, allow_missing=request.allow_missing_etcd_data
    )
    await coordinator.records.store.durable()
    record = snapshot.record if snapshot else None
    state_files = await asyncio.to_thread(backup_file.contents, coordinator.directory, record)
    state = await asyncio.to_thread(backup_file.archive, state_files)
    if encryption.is_passphrase(request.secret):
        encrypted_state = await passphrase.encrypt(state, request.secret, file.with_name(backup_file.STATE))
    else:
        encrypted_state = await asyncio.to_thread(encryption.encrypt, state, request.secret)

    cluster_id = snapshots.cluster_id(coordinator)
    await asyncio.to_thread(backup_file.write, file, snapshot.file if snapshot else None, encrypted_state, cluster_id)
    return wire.BackupSummary(
        cluster_id=cluster_id,
        sha256=await asyncio.to_thread(files.sha256, file),
        ca_cert_hash=coordinator.pki.all_ca_cert_hashes()[-1],
        warning=warning or "",
        receipt=state_files[backup_coverage.RECEIPT],
    )
