"""The configuration file of BIRD, which it reloads without ending the sessions that did not change."""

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
    """The lines of a session that depend on its source address. `advertise_address` is in the peer's IP family.

    While a link is down, the session keeps its address, so that it returns without a reload. If it never had one, BIRD
    chooses it, which multihop BFD does not allow.
    """

    peer: BgpPeer
    advertise_address: str | None

    def read(self, host: Host) -> bytes:
        address = source_address.source(self.peer, self.advertise_address) or self._previous_address(host)
        lines = []
        if address:
            lines.append(f"  source address {address}; # {self.peer.protocol}\n")
        can_use_bfd = bool(address) or not self.peer.multihop
        lines.append("  bfd on;\n" if self.peer.bfd and can_use_bfd else "  bfd off;\n")
        return "".join(lines).encode()

    def _previous_address(self, host: Host) -> str | None:
        """Return the session's source address in the current bird.conf, if it has a valid one."""
        try:
            text = host.path(CONFIG).read_text(errors="replace")
        except FileNotFoundError:
            return None
        match = re.search(rf"^  source address ([\da-f.:]+); # {self.peer.protocol}$", text, re.MULTILINE)
        if match is None:
            return None
        address = match[1]
        is_same_family = (":" in address) == (":" in self.peer.address)
        return address if is_address(address) and is_same_family else None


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
        """Write the file, and make BIRD reload it.

        BIRD parses it first. With an invalid file, a reload would keep the old configuration, and the next boot
        fail.
        """
        if clashes := await routing_daemons.clashes(self.peers, own_processes(host), host.root):
            raise Refused(clashes[0].message, clashes[0].hint)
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
