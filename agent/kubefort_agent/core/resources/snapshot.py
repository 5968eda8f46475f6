"""An encrypted etcd snapshot, stored on this host in case the coordinator loses its copy."""

import asyncio
import os
import shutil
import time
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, cast

from kubefort.errors import KubefortError, Refused
from kubefort.model.hosts.spec import Artifact
from kubefort.system import file_status, files
from kubefort.system.files import sha256
from kubefort.system.paths import ARTIFACTS, SNAPSHOTS

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host
from kubefort_agent.system.fingerprint import fingerprint

RETRY_INTERVAL_S = 3600.0
_MIB = 1 << 20
RESERVED_BYTES = 1024 * _MIB
"""Bytes to keep free, because etcd exits if it cannot write."""


@dataclass(frozen=True)
class SnapshotCopy(Resource):
    """A file in SNAPSHOTS. Older snapshots are removed after the newest has arrived.

    If the coordinator does not have the snapshot (it was lost with the previous leader), that does not block
    convergence. The download is retried after RETRY_INTERVAL_S.
    """

    artifact: Artifact
    check_interval_s: ClassVar[float] = 60.0
    late = True

    @property
    def key(self) -> str:
        return f"snapshot {self.artifact.name}"

    @property
    def path(self) -> Path:
        return SNAPSHOTS / self.artifact.name

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        if self.artifact.name in _lost_snapshots(host):
            return ()
        token = (fingerprint(host.path(self.path)), self.artifact.sha256)
        return await host.cached_check(self.key, token, lambda: self._check(host.path(self.path)))

    async def _check(self, local: Path) -> tuple[str, ...]:
        if not file_status.exists(local):
            return (f"{self.path}: is missing",)
        matches = await asyncio.to_thread(sha256, local) == self.artifact.sha256
        return () if matches else (f"{self.path}: is corrupt",)

    async def apply(self, host: Host) -> None:
        directory = host.path(SNAPSHOTS)
        files.make_directory(directory, 0o700)
        free_bytes = shutil.disk_usage(directory).free
        required_bytes = self.artifact.size + RESERVED_BYTES
        if free_bytes < required_bytes:
            raise KubefortError(
                f"cannot store the etcd snapshot: {SNAPSHOTS} has {free_bytes // _MIB} MiB free "
                f"(requires {required_bytes // _MIB} MiB)",
                f"free up disk space (see `df -h {SNAPSHOTS}`); the agent retries automatically",
            )
        try:
            os.replace(await host.source.artifact(self.artifact), host.path(self.path))
        except Refused:  # the coordinator does not have this snapshot
            _lost_snapshots(host)[self.artifact.name] = time.monotonic() + RETRY_INTERVAL_S
            return
        host.path(self.path).chmod(0o600)
        files.sync_directory(directory)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        remove_snapshot = RestoreFile(str(self.path), created=(str(SNAPSHOTS),))
        return remove_snapshot, RestoreFile(str(ARTIFACTS / self.artifact.sha256))


def _lost_snapshots(host: Host) -> dict[str, float]:
    """Return the snapshots that the coordinator lacks, each with the monotonic time at which to ask for it again.

    Entries are dropped at that time, so those of expired snapshots do not pile up.
    """
    retry_times = cast("dict[str, float]", host.check_cache.setdefault("lost snapshots", {}))
    now = time.monotonic()
    for name in [name for name, retry_at in retry_times.items() if retry_at <= now]:
        del retry_times[name]
    return retry_times
