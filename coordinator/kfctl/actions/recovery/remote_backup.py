"""Save a backup that the leading coordinator sends to this machine."""

import contextlib
import os
import tempfile
from collections.abc import Callable
from pathlib import Path

from kubefort.errors import KubefortError, describe
from kubefort.system import backup_archive, files
from kubefort.v1 import control_pb2 as wire

from kfctl.api.client import REQUEST_TIMEOUT_S, connect


async def require_replaceable(config: Path, file: Path) -> None:
    """Raise Refused unless the operator is an admin, and `file` is missing, empty, or a backup of the cluster."""
    summary = await _receive(config, wire.SaveBackupRequest(dry_run=True), REQUEST_TIMEOUT_S, lambda _: None)
    backup_archive.require_replaceable(file, summary.cluster_id)


async def download(
    config: Path, file: Path, secret: str, timeout: float, *, allow_missing_etcd_data: bool
) -> wire.BackupSummary:
    """Write a new backup to `file`, which changes only once all of it is verified. Raises KubefortError.

    `secret` is a passphrase, or age public keys separated by spaces.
    """
    request = wire.SaveBackupRequest(
        secret=secret, replaces=backup_archive.is_occupied(file), allow_missing_etcd_data=allow_missing_etcd_data
    )
    directory = file.absolute().parent
    try:
        files.make_directory(directory)
        descriptor, name = tempfile.mkstemp(dir=directory, prefix=f".{file.name}.", suffix=".tmp")
        temporary = Path(name)
        try:
            with os.fdopen(descriptor, "wb") as writer:
                summary = await _receive(config, request, timeout, writer.write)
                writer.flush()
                os.fsync(writer.fileno())
            if files.sha256(temporary) != summary.sha256:
                raise KubefortError(f"cannot save {file}: the download has the wrong checksum", "re-run the command")
            backup_archive.require_replaceable(file, summary.cluster_id)  # the download may have taken minutes
            temporary.replace(file)
        finally:
            temporary.unlink(missing_ok=True)
        files.sync_directory(directory)
    except OSError as error:
        hint = f"check the permissions and the free space of {directory}"
        raise KubefortError(f"cannot write {file}: {describe(error)}", hint) from error
    return summary


async def _receive(
    config: Path, request: wire.SaveBackupRequest, timeout: float, write: Callable[[bytes], object]
) -> wire.BackupSummary:
    """Pass each part of the backup to `write`, and return the summary."""
    summary = None
    async with connect(config) as client, contextlib.aclosing(client.backup(request, timeout)) as answers:
        # Read to the end, because the coordinator writes the outcome to its audit log after the summary.
        async for answer in answers:
            write(answer.data)
            if answer.HasField("summary"):
                summary = answer.summary
    if summary is None:
        raise KubefortError("the coordinator has not sent the whole backup", "re-run the command")
    return summary
