"""The configuration file of BIRD, which it reloads without ending the sessions that did not change."""

from __future__ import annotations

import contextlib
import os
import signal
from dataclasses import dataclass

from kubefort.errors import Refused
from kubefort.model.bgp import BgpPeer
from kubefort.system import files, paths
from kubefort.system.process import run

from kubefort_agent.host import Host, processes, routing_daemons
from kubefort_agent.resources.host_files import OperatorFile
from kubefort_agent.resources.starts import RECORDS, digest_of, record_start, started_with
from kubefort_agent.resources.undo import Undo
from kubefort_agent.resources.undo_files import RestoreFile

BINARY = "/usr/sbin/bird"
CONFIG = paths.CONFIG / "bird/bird.conf"


def own_processes(host: Host) -> list[int]:
    """Return the PID of Kubefort's BIRD, if it runs."""
    return processes.masters("bird", str(CONFIG), host.root)


@dataclass(frozen=True)
class BirdConfig(OperatorFile):
    """bird.conf. It is not changed while another routing daemon is in the way of a session with one of `peers`."""

    peers: tuple[BgpPeer, ...] = ()

    async def diff(self, host: Host) -> tuple[str, ...]:
        lines = await super().diff(host)
        if not lines and started_with(host, self.path.name) != digest_of(host, (self.path,)):
            return (f"{self.path}: has changed, and BIRD has not reloaded it yet",)
        return lines

    async def apply(self, host: Host) -> None:
        """Let BIRD parse the new file first: on a reload it would keep its old configuration, and fail at boot."""
        if found := await routing_daemons.clashes(self.peers, own_processes(host), host.root):
            raise Refused(*found[0])
        candidate = host.path(self.path.with_suffix(".new"))
        try:
            files.write(candidate, self.content(host), self.mode)
            await run(str(host.path(BINARY)), "-p", "-c", str(candidate), timeout=30)
        finally:
            files.remove(candidate)
        await super().apply(host)
        for pid in own_processes(host):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGHUP)
        record_start(host, self.path.name, digest_of(host, (self.path,)))

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (*await super().undo(host), RestoreFile(str(RECORDS / self.path.name)))
