"""The configuration file of BIRD, which it reloads without ending the sessions that did not change."""

from __future__ import annotations

import contextlib
import os
import re
import signal
from dataclasses import dataclass

from kubefort.errors import Refused
from kubefort.model.bounds import is_address
from kubefort.model.network.bgp import BgpPeer
from kubefort.system import files, paths
from kubefort.system.process import run

from kubefort_agent.core.resources.host_files import OperatorFile
from kubefort_agent.core.resources.starts import RECORDS, digest_of, record_start, started_with
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.features.bgp import routing_daemons, source_address
from kubefort_agent.system import Host, processes

BINARY = "/usr/sbin/bird"
CONFIG = paths.CONFIG / "bird/bird.conf"


def own_processes(host: Host) -> list[int]:
    """Return the PID of Kubefort's BIRD, if it runs."""
    return processes.masters("bird", str(CONFIG), host.root)


@dataclass(frozen=True)
class SessionSource:
    """The lines of a session that depend on its source address. `own` is the advertise address in the peer's family.

    While a link is down, the session keeps its address, so that it returns without a reload. If it never had one, BIRD
    chooses it, which multihop BFD does not allow.
    """

    peer: BgpPeer
    own: str

    def read(self, host: Host) -> bytes:
        address = source_address.source(self.peer, self.own) or self._previous(host)
        line = f"  source address {address}; # {self.peer.protocol}\n" if address else ""
        return f"{line}  bfd {'on' if self.peer.bfd and (address or not self.peer.multihop) else 'off'};\n".encode()

    def _previous(self, host: Host) -> str:
        with contextlib.suppress(FileNotFoundError):
            text = host.path(CONFIG).read_text(errors="replace")
            found = re.search(rf"^  source address ([\da-f.:]+); # {self.peer.protocol}$", text, re.MULTILINE)
            if found and is_address(found[1]) and (":" in found[1]) == (":" in self.peer.address):
                return found[1]
        return ""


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
