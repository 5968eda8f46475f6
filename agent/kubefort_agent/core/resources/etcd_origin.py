"""Track which etcd membership the data on this host belongs to."""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.model.hosts.spec import EtcdRestore
from kubefort.system import files
from kubefort.system.etcdutl import BUMP, restore
from kubefort.system.paths import ETCD_DATA

from kubefort_agent.core.resources import old_etcd_data, static_pod_control
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.system import Host, processes
from kubefort_agent.system.etcd_wal import member_id

MEMBER = ETCD_DATA / "member"
MARK = ETCD_DATA / old_etcd_data.MARKER


@dataclass(frozen=True)
class EtcdOrigin(Resource):
    """Ensures that the etcd data belongs to the membership with this token. Data of an earlier membership is renamed.

    Attributes:
        restore: The source that `tool` restores the data from. If None, the member starts empty and catches up.
    """

    token: str
    name: str
    peer_url: str
    restore: EtcdRestore | None = None
    tool: Path | None = None
    key = "etcd-origin"

    @property
    def aside(self) -> Path:
        return ETCD_DATA / f"{old_etcd_data.BEFORE}{self.token}"

    async def diff(self, host: Host) -> tuple[str, ...]:
        try:
            found = host.path(MARK).read_text()
        except FileNotFoundError:
            found = ""
        return () if found == self.token else (f"{MEMBER}: does not belong to etcd membership {self.token}",)

    async def apply(self, host: Host) -> None:
        """Replace the data of an earlier membership, then write the marker. Safe to interrupt and repeat.

        A missing marker alone proves nothing: data that already belongs to this membership stays in place.
        """
        if not self._is_current(host):
            await self._replace(host)
        await asyncio.to_thread(shutil.rmtree, host.path(ETCD_DATA / old_etcd_data.SCRATCH), ignore_errors=True)
        files.sync_directory(host.path(ETCD_DATA))
        files.write(host.path(MARK), self.token, 0o600)
        if self.restore is not None and self.restore.snapshot is not None:
            host.source.forget(self.restore.snapshot)

    def _is_current(self, host: Host) -> bool:
        """Return whether `member` holds the data of this membership.

        The token of a member that joined is its ID. The ID of a restored member is a hash of its peer URL and the token
        (etcd: membership.NewMember). Without a readable log, data is current if the earlier data was already renamed.
        """
        found = member_id(host.path(MEMBER))
        if found is None:
            return host.path(MEMBER).exists() and host.path(self.aside).exists()
        restored = hashlib.sha1(f"{self.peer_url}{self.token}".encode(), usedforsecurity=False).digest()[:8]
        return f"{found:x}" == self.token or found == int.from_bytes(restored, "big")

    async def _replace(self, host: Host) -> None:
        data = f"--data-dir={host.path(ETCD_DATA)}"
        # kubelet stops such a pod only after it reaches the local API server, which needs the new member.
        await static_pod_control.stop_orphan(host, "etcd", data, ETCD_DATA)
        if running := processes.masters("etcd", data, host.root):
            raise KubefortError(
                f"cannot replace the etcd data: etcd (process {running[0]}) is still using it",
                "wait for the agent to stop etcd; if etcd keeps running, stop the service that starts it",
            )
        member = host.path(MEMBER)
        aside = host.path(self.aside)
        restored = await self._restored(host, aside if aside.exists() else member)
        old_etcd_data.set_aside(host.path(ETCD_DATA), aside.name)
        if restored is not None:
            os.replace(restored / "member", member)

    async def _restored(self, host: Host, own: Path) -> Path | None:
        """Restore the member's initial data into a scratch directory. Return it, or None if the member starts empty."""
        if self.restore is None or self.tool is None:
            return None
        fresh = host.path(ETCD_DATA / old_etcd_data.SCRATCH)
        await asyncio.to_thread(shutil.rmtree, fresh, ignore_errors=True)
        source = await self._source(host, own)
        copied = self.restore.snapshot is None
        tool = host.path(self.tool)
        bump = BUMP + self.restore.behind
        await restore(
            tool, source, fresh, name=self.name, peer_url=self.peer_url, token=self.token, copied=copied, bump=bump
        )
        return fresh

    async def _source(self, host: Host, own: Path) -> Path:
        if self.restore is not None and self.restore.snapshot is not None:
            return await host.source.artifact(self.restore.snapshot)
        if not (own / "snap/db").exists():
            raise KubefortError(
                f"cannot restore the cluster from {self.name}: it has no etcd data",
                "restore from a snapshot instead; run `kfctl etcd snapshot list` to find one",
            )
        return own / "snap/db"
