"""The first data of a member that founds an etcd cluster."""

import asyncio
import os
import shutil
import time
from dataclasses import dataclass
from pathlib import Path

from kubefort.disks import etcd_has_data
from kubefort.errors import TimedOut
from kubefort.system import file_status, files
from kubefort.system.paths import ETCD_DATA
from kubefort.system.process import run

from kubefort_agent.core.resources import old_etcd_data
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.starts import RECORDS, read_record, write_record
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host
from kubefort_agent.system.etcd_wal import FIRST, is_uncommitted

CONTAINER = "kubefort-etcd-founding"
RECORD = "etcd.founded"
TIMEOUT_S = 300.0
_POLL_INTERVAL_S = 0.05
_ANY_PORT = "http://127.0.0.1:0"


@dataclass(frozen=True)
class EtcdFounding(Resource):
    """Creates the data of a new cluster's member, once.

    etcd founds a cluster whenever it starts without data, unless it has --initial-cluster-state=existing. The etcd that
    a run mode restarts always has that flag. So the agent runs `image` without it and without a network, until etcd has
    logged the list of members. No flag has to change later, and there is no moment at which a restart could found.

    Attributes:
        flags: The flags that name the member and its cluster.
        founded: The cluster is known to exist, whatever this host remembers.
    """

    image: str
    flags: tuple[str, ...]
    founded: bool = False
    key = "etcd-founding"

    async def diff(self, host: Host) -> tuple[str, ...]:
        is_founded = self.founded or read_record(host, RECORD)
        return () if is_founded else (f"{ETCD_DATA}: has no data of the new cluster yet",)

    async def apply(self, host: Host) -> None:
        """Create the data in a scratch directory, move it into place, and then record that. Existing data is kept."""
        data_directory = host.path(ETCD_DATA)
        scratch = data_directory / old_etcd_data.SCRATCH
        if not etcd_has_data(host.root):
            if file_status.exists(scratch):  # an earlier attempt was interrupted
                await host.containerd.remove_container(CONTAINER)
                await asyncio.to_thread(shutil.rmtree, scratch)
            files.make_directory(scratch, 0o700)
            await self._run_etcd_until_first_commit(host, scratch / "member")
            await run("sync", *map(str, scratch.rglob("*")), timeout=TIMEOUT_S)
            old_etcd_data.set_aside(data_directory, old_etcd_data.TORN)
            os.replace(scratch / "member", data_directory / "member")
        await asyncio.to_thread(shutil.rmtree, scratch, ignore_errors=True)
        files.sync_directory(data_directory)
        write_record(host, RECORD, self.image)

    async def _run_etcd_until_first_commit(self, host: Host, member: Path) -> None:
        """Run etcd on the scratch directory until the WAL in `member` has a committed entry. Raises KubefortError."""
        directory = ETCD_DATA / old_etcd_data.SCRATCH
        listen_flags = (f"--listen-client-urls={_ANY_PORT}", f"--listen-peer-urls={_ANY_PORT}")
        command = ("etcd", f"--data-dir={directory}", *listen_flags, *self.flags)
        deadline = time.monotonic() + TIMEOUT_S
        async with host.containerd.running(CONTAINER, self.image, command, directory, 2 * TIMEOUT_S) as etcd_task:
            while not file_status.exists(member / "wal" / FIRST) or is_uncommitted(member):
                await asyncio.wait([etcd_task], timeout=_POLL_INTERVAL_S)
                if etcd_task.done():
                    etcd_task.result()  # raises the error with which etcd failed, if any
                if etcd_task.done() or time.monotonic() > deadline:
                    raise TimedOut(f"etcd did not write its first log to {directory}", "check the disk with `dmesg`")

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RestoreFile(str(RECORDS / RECORD)),)
