"""The data of this host's etcd member."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from dataclasses import dataclass

from kubefort.errors import KubefortError
from kubefort.system.paths import ETCD_DATA
from kubefort.system.process import run

from kubefort_agent.core.resources import old_etcd_data
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.old_etcd_data import LIMIT
from kubefort_agent.system import Host, processes
from kubefort_agent.system.etcd_wal import FIRST, is_uncommitted
from kubefort_agent.system.fingerprint import fingerprint

MEMBER = ETCD_DATA / "member"
LOG = MEMBER / "wal" / FIRST
_RESET = "etcd-data was reset"


@dataclass(frozen=True)
class EtcdData(Resource):
    """Resets a member that lost power before its first vote or acknowledged entry. etcd cannot recover from that.

    Data with a vote or an acknowledged entry is never changed, however damaged it is. An agent resets the member once:
    if the log is empty again without a power failure, etcd is crashing because it lost its data, and needs a rebuild.
    """

    key = "etcd-data"

    async def diff(self, host: Host) -> tuple[str, ...]:
        if host.check_cache.get(_RESET):
            return ()
        inode = (fingerprint(host.path(LOG)) or (0,))[0]
        if host.check_cache.get(self.key) == inode:  # a committed WAL stays committed
            return ()
        if not await asyncio.to_thread(is_uncommitted, host.path(MEMBER)):
            host.check_cache[self.key] = inode
            return ()
        return (f"{MEMBER}: the WAL is truncated before its first entry",) if await _is_left_over(host) else ()

    async def apply(self, host: Host) -> None:
        """Suspend etcd, check the WAL again, rename the data and kill etcd. Its supervisor restarts it."""
        if len(list(host.path(ETCD_DATA).glob(f"{old_etcd_data.TORN}*"))) >= LIMIT:
            raise KubefortError(
                f"etcd's WAL is truncated before its first entry again, and {LIMIT} such copies already exist",
                f"check the disk with `journalctl -k`, then run `rm -r {ETCD_DATA / old_etcd_data.TORN}*`",
            )
        running = _etcd_pids(host)
        _signal(running, signal.SIGSTOP)
        try:
            if is_uncommitted(host.path(MEMBER)):
                old_etcd_data.set_aside(host.path(ETCD_DATA), old_etcd_data.TORN)
                host.check_cache[_RESET] = True
                _signal(_etcd_pids(host), signal.SIGKILL)
        finally:
            _signal(running, signal.SIGCONT)


def _etcd_pids(host: Host) -> list[int]:
    """Return the etcd processes that use this data directory. The host may also run an unrelated etcd."""
    return processes.masters("etcd", f"--data-dir={host.path(ETCD_DATA)}", host.root)


async def _is_left_over(host: Host) -> bool:
    """Return whether the WAL predates every running etcd. If not, etcd is about to write its first entry."""
    created = int((await run("stat", "--format=%W", str(host.path(LOG)))).stdout)  # 0 if the birth time is unknown
    wal_age = time.time() - created if created else 0.0
    with contextlib.suppress(OSError):
        return all(processes.age(pid, host.root) < wal_age - 1 for pid in _etcd_pids(host))
    return False


def _signal(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
