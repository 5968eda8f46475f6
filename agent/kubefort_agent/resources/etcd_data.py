"""The data of this host's etcd member."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from dataclasses import dataclass

from kubefort.errors import KubefortError
from kubefort.model.etcd_copies import LIMIT
from kubefort.system.paths import ETCD_DATA
from kubefort.system.process import run

from kubefort_agent.host import Host, etcdcopies, processes
from kubefort_agent.host.digest import fingerprint
from kubefort_agent.host.etcdlog import FIRST, is_uncommitted
from kubefort_agent.resources.base import Resource

MEMBER = ETCD_DATA / "member"
LOG = MEMBER / "wal" / FIRST


@dataclass(frozen=True)
class EtcdData(Resource):
    """A member whose power was cut before it promised anything begins anew: by itself etcd never gets over that.

    Data that hold a promise are never touched, whatever is wrong with them.
    """

    @property
    def key(self) -> str:
        return "etcd-data"

    async def diff(self, host: Host) -> tuple[str, ...]:
        inode = (fingerprint(host.path(LOG)) or (0,))[0]
        if host.check_cache.get(self.key) == inode:  # a promise stays one
            return ()
        if not await asyncio.to_thread(is_uncommitted, host.path(MEMBER)):
            host.check_cache[self.key] = inode
            return ()
        return (f"{MEMBER}: its log was cut off before its first entry",) if await _is_left_over(host) else ()

    async def apply(self, host: Host) -> None:
        """etcd stands still while it is looked at once more, and then dies: who runs it starts it again."""
        if len([*host.path(ETCD_DATA).glob(f"{etcdcopies.TORN}*")]) >= LIMIT:
            raise KubefortError(
                f"etcd's log was cut off before its first entry again, and {LIMIT} such copies are already kept",
                f"Check the disk (`journalctl -k`), then delete the copies: `rm -r {ETCD_DATA / etcdcopies.TORN}*`.",
            )
        running = _ours(host)
        _signal(running, signal.SIGSTOP)
        try:
            if is_uncommitted(host.path(MEMBER)):
                etcdcopies.set_aside(host.path(ETCD_DATA), etcdcopies.TORN)
                _signal(_ours(host), signal.SIGKILL)
        finally:
            _signal(running, signal.SIGCONT)


def _ours(host: Host) -> list[int]:
    """The processes that have this data: a host may run an etcd for something else."""
    return processes.masters("etcd", f"--data-dir={host.path(ETCD_DATA)}", host.root)


async def _is_left_over(host: Host) -> bool:
    """Whether the log is older than every etcd that runs: the one that made it is about to write its first entry."""
    born = int((await run("stat", "--format=%W", str(host.path(LOG)))).stdout)  # 0 where the file system does not say
    log = time.time() - born if born else 0.0
    with contextlib.suppress(OSError):
        return all(processes.age(pid, host.root) < log - 1 for pid in _ours(host))
    return False


def _signal(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
