"""An encrypted copy of etcd's data, kept for the coordinator, which may lose its own."""

from __future__ import annotations

import asyncio
import os
import shutil
import time
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from kubefort.errors import KubefortError, Refused
from kubefort.model.spec import Artifact
from kubefort.system import files
from kubefort.system.files import sha256
from kubefort.system.paths import ARTIFACTS, SNAPSHOTS

from kubefort_agent.host import Host
from kubefort_agent.host.digest import fingerprint
from kubefort_agent.resources.base import Resource
from kubefort_agent.resources.undo import RestoreFile, Undo

RETRY_INTERVAL_S = 3600.0
SPARE = 1 << 30
"""Bytes that stay free: etcd ends when it cannot write."""


@dataclass(frozen=True)
class Snapshot(Resource):
    """The file lies below SNAPSHOTS. Older ones go when the newest is there.

    One that the coordinator has not got keeps nothing up: it died with the one before. It is asked for again later.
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
        again = host.check_cache.get(f"{self.key} is lost")
        if isinstance(again, float) and time.monotonic() < again:
            return ()
        mark = (fingerprint(host.path(self.path)), self.artifact.sha256)
        return await host.cached_check(self.key, mark, lambda: self._look(host.path(self.path)))

    async def _look(self, place: Path) -> tuple[str, ...]:
        if not place.exists():
            return (f"{self.path}: is missing",)
        right = await asyncio.to_thread(sha256, place) == self.artifact.sha256
        return () if right else (f"{self.path}: is damaged",)

    async def apply(self, host: Host) -> None:
        directory = host.path(SNAPSHOTS)
        files.make_directory(directory, 0o700)
        free = shutil.disk_usage(directory).free
        if free < self.artifact.size + SPARE:
            raise KubefortError(
                f"{free >> 20} MiB are free in {SNAPSHOTS}, and a copy of etcd's data needs "
                f"{(self.artifact.size + SPARE) >> 20} MiB",
                f"make room: `df -h {SNAPSHOTS}`; it goes on by itself",
            )
        try:
            os.replace(await host.source.artifact(self.artifact), host.path(self.path))
        except Refused:
            host.check_cache[f"{self.key} is lost"] = time.monotonic() + RETRY_INTERVAL_S
            return
        host.path(self.path).chmod(0o600)
        files.sync_directory(directory)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return RestoreFile(str(self.path)), RestoreFile(str(ARTIFACTS / self.artifact.sha256))
