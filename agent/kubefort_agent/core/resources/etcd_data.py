"""The data of this host's etcd member."""

import asyncio
import contextlib
import os
import signal
import time
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.system.paths import ETCD_DATA
from kubefort.system.process import run

from kubefort_agent.core.resources import old_etcd_data
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.old_etcd_data import LIMIT
from kubefort_agent.system import Host, processes
from kubefort_agent.system.etcd_wal import FIRST, is_uncommitted

MEMBER = ETCD_DATA / "member"
FIRST_WAL = MEMBER / "wal" / FIRST
_WAS_RESET_KEY = "etcd-data was reset"


@dataclass(frozen=True)
class EtcdData(Resource):
    """Resets a member that lost power before its first vote or acknowledged entry. etcd cannot recover from that.

    Data with a vote or an acknowledged entry is never changed, however damaged it is. An agent resets the member once:
    if the log is empty again without a power failure, etcd is crashing because it lost its data, and needs a rebuild.
    """

    key = "etcd-data"

    async def diff(self, host: Host) -> tuple[str, ...]:
        if host.check_cache.get(_WAS_RESET_KEY):
            return ()
        # A committed WAL stays committed. The cache has the inode of such a file, so that it is not read again.
        wal_inode = _inode(host.path(FIRST_WAL))
        if self.key in host.check_cache and host.check_cache[self.key] == wal_inode:
            return ()
        if not await asyncio.to_thread(is_uncommitted, host.path(MEMBER)):
            host.check_cache[self.key] = wal_inode
            return ()
        if await _wal_predates_running_etcd(host):
            return (f"{MEMBER}: the WAL is truncated before its first entry",)
        return ()

    async def apply(self, host: Host) -> None:
        """Suspend etcd, check the WAL again, rename the data and kill etcd. Its supervisor restarts it."""
        torn_copies = list(host.path(ETCD_DATA).glob(f"{old_etcd_data.TORN}*"))
        if len(torn_copies) >= LIMIT:
            raise KubefortError(
                f"etcd's WAL is truncated before its first entry again, and {LIMIT} such copies already exist",
                f"check the disk with `journalctl -k`, then run `rm -r {ETCD_DATA / old_etcd_data.TORN}*`",
            )
        suspended_pids = _etcd_pids(host)
        _send_signal(suspended_pids, signal.SIGSTOP)
        try:
            if is_uncommitted(host.path(MEMBER)):
                old_etcd_data.set_aside(host.path(ETCD_DATA), old_etcd_data.TORN)
                host.check_cache[_WAS_RESET_KEY] = True
                _send_signal(_etcd_pids(host), signal.SIGKILL)
        finally:
            _send_signal(suspended_pids, signal.SIGCONT)


def _inode(path: Path) -> int | None:
    """Return the inode number of a file, or None if the file is missing."""
    try:
        return path.stat().st_ino
    except OSError:
        return None


def _etcd_pids(host: Host) -> list[int]:
    """Return the etcd processes that use this data directory. The host may also run an unrelated etcd."""
    return processes.masters("etcd", f"--data-dir={host.path(ETCD_DATA)}", host.root)


async def _wal_predates_running_etcd(host: Host) -> bool:
    """Return whether the WAL predates every running etcd. If not, etcd is about to write its first entry."""
    output = await run("stat", "--format=%W", str(host.path(FIRST_WAL)))
    created_at = int(output.stdout)  # 0 if the file system does not store the birth time
    wal_age = time.time() - created_at if created_at else 0.0
    try:
        # Allow one second, because the birth time is in whole seconds.
        return all(processes.age(pid, host.root) < wal_age - 1 for pid in _etcd_pids(host))
    except OSError:
        return False


def _send_signal(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
