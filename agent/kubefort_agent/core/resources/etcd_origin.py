"""Track which etcd membership the data on this host belongs to."""

import asyncio
import hashlib
import os
import shutil
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.model.hosts.spec import EtcdRestore
from kubefort.system import file_status, files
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
            marked_token = host.path(MARK).read_text()
        except FileNotFoundError:
            marked_token = ""
        if marked_token != self.token:
            return (f"{MEMBER}: does not belong to etcd membership {self.token}",)
        return ()

    async def apply(self, host: Host) -> None:
        """Replace the data of an earlier membership, then write the marker. Safe to interrupt and repeat.

        A missing marker alone proves nothing: data that already belongs to this membership stays in place.
        """
        if not self._is_current(host):
            await self._replace_data(host)
        await asyncio.to_thread(shutil.rmtree, host.path(ETCD_DATA / old_etcd_data.SCRATCH), ignore_errors=True)
        files.sync_directory(host.path(ETCD_DATA))
        files.write(host.path(MARK), self.token, 0o600)
        if self.restore is not None and self.restore.snapshot is not None:
            host.source.forget(self.restore.snapshot)

    def _is_current(self, host: Host) -> bool:
        """Return whether the directory `member` holds the data of this membership."""
        id_in_wal = member_id(host.path(MEMBER))
        if id_in_wal is None:
            # Without a readable WAL, the data counts as current if the earlier data was already renamed.
            return file_status.exists(host.path(MEMBER)) and file_status.exists(host.path(self.aside))
        # For a member that joined, the token is its ID.
        if f"{id_in_wal:x}" == self.token:
            return True
        # For a restored member, etcd derives the ID from the peer URL and the token (membership.NewMember).
        digest = hashlib.sha1(f"{self.peer_url}{self.token}".encode(), usedforsecurity=False).digest()
        return id_in_wal == int.from_bytes(digest[:8], "big")

    async def _replace_data(self, host: Host) -> None:
        """Rename the data of the earlier membership, and put the restored data, if any, in its place."""
        data_flag = f"--data-dir={host.path(ETCD_DATA)}"
        # An etcd pod may still run without its manifest. kubelet would stop it only after reaching the local API
        # server, which needs the new member.
        await static_pod_control.stop_orphan(host, "etcd", data_flag, ETCD_DATA)
        if etcd_pids := processes.masters("etcd", data_flag, host.root):
            raise KubefortError(
                f"cannot replace the etcd data: etcd (process {etcd_pids[0]}) is still using it",
                "wait for the agent to stop etcd; if etcd keeps running, stop the service that starts it",
            )
        member = host.path(MEMBER)
        aside = host.path(self.aside)
        # An interrupted attempt may have renamed the earlier data already.
        earlier_data = aside if file_status.exists(aside) else member
        restored = await self._restore_to_scratch(host, earlier_data)
        old_etcd_data.set_aside(host.path(ETCD_DATA), aside.name)
        if restored is not None:
            os.replace(restored / "member", member)

    async def _restore_to_scratch(self, host: Host, earlier_data: Path) -> Path | None:
        """Restore the member's initial data into a scratch directory. Return it, or None if the member starts empty."""
        if self.restore is None or self.tool is None:
            return None
        scratch = host.path(ETCD_DATA / old_etcd_data.SCRATCH)
        await asyncio.to_thread(shutil.rmtree, scratch, ignore_errors=True)
        source = await self._restore_source(host, earlier_data)
        await restore(
            host.path(self.tool),
            source,
            scratch,
            name=self.name,
            peer_url=self.peer_url,
            token=self.token,
            copied=self.restore.snapshot is None,
            bump=BUMP + self.restore.behind,
        )
        return scratch

    async def _restore_source(self, host: Host, earlier_data: Path) -> Path:
        """Return the file to restore from: the downloaded snapshot, or else the database of the earlier data."""
        if self.restore is not None and self.restore.snapshot is not None:
            return await host.source.artifact(self.restore.snapshot)
        if not file_status.exists(earlier_data / "snap/db"):
            raise KubefortError(
                f"cannot restore the cluster from {self.name}: it has no etcd data",
                "restore from a snapshot instead; run `kfctl etcd snapshot list` to find one",
            )
        return earlier_data / "snap/db"
