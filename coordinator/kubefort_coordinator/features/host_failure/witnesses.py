"""Ask other hosts whether a host is alive. kubefort_agent.features.power.signs_of_life has the probe that they run."""

from __future__ import annotations

import asyncio
import time
import zlib
from dataclasses import dataclass

from kubefort.kubeadm import kubelet
from kubefort.kubeadm.names import ZONE
from kubefort.kubeadm.proxy import proxy_ports
from kubefort.model.network import bgp
from kubefort.model.reports.health import Life
from kubefort.v1 import fleet_pb2

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HostRecord

WITNESSES = 3
TIMEOUT_S = 8.0
"""Seconds to wait for a witness. Its probe takes about 4."""
REPORT_S = 2.0
"""Seconds that a witness has in addition to a probe of the kernel."""


@dataclass(frozen=True)
class Statement:
    """What one witness found. `detail` is for people."""

    witness: str
    life: Life
    detail: str


@dataclass(frozen=True)
class Testimony:
    """The statements of all hosts that were asked. As a string, it says who found what."""

    statements: tuple[Statement, ...]

    @property
    def life(self) -> Life:
        """Return "alive" if any witness says so, "gone" if there are witnesses and all say so, or else "unknown"."""
        found = {statement.life for statement in self.statements}
        return "alive" if "alive" in found else "gone" if found == {"gone"} else "unknown"

    def __str__(self) -> str:
        return (
            "; ".join(f"from {statement.witness}: {statement.detail}" for statement in self.statements)
            or "no host to ask"
        )


def choose(coordinator: Coordinator, host: HostRecord, *, at_once: bool = False) -> list[HostRecord]:
    """Return up to WITNESSES connected hosts, from different racks if possible, and first from the host's own.

    The choice is stable, so that asking again does not bypass the one witness that sees the host. Only a host that has
    left a probe unanswered, such as one with an older agent, is replaced. With `at_once`, so is one that has missed a
    TCP keepalive.
    """
    settings = coordinator.records.require_cluster().cluster.bgp
    sessions = coordinator.sessions

    def is_available(name: str) -> bool:
        return sessions.answers(name) if at_once else sessions.session(name).connections > 0

    def rack(of: HostRecord) -> tuple[str, ...]:
        return of.labels.get(ZONE, ""), *(peer.address for peer in bgp.peers_of(settings, of))

    own = rack(host)
    unanswered = coordinator.questions.probes.unanswered
    now = time.monotonic()
    candidates = [
        (now - unanswered.get(member.name, now) >= TIMEOUT_S, rack(member), member)
        for member in coordinator.hosts.members()
        if member.name != host.name and not member.contested and is_available(member.name)
    ]
    candidates.sort(key=lambda each: (each[1] != own, zlib.crc32(f"{host.name} {each[2].name}".encode())))
    chosen: list[HostRecord] = []
    racks: set[tuple[str, ...]] = set()
    while candidates and len(chosen) < WITNESSES:
        best = min(candidates, key=lambda each: (each[0], each[1] in racks))
        candidates.remove(best)
        racks.add(best[1])
        chosen.append(best[2])
    return chosen


async def probe(coordinator: Coordinator, host: HostRecord, kernel_s: float = 0.0) -> Testimony:
    """Have other hosts probe a host now. Takes about 4 seconds unless it is alive, and at most TIMEOUT_S.

    With `kernel_s`, they probe for that many seconds instead, and a host whose kernel answers is alive.
    """
    witnesses = choose(coordinator, host, at_once=bool(kernel_s))
    ports = (kubelet.PORT, *proxy_ports(coordinator.records.require_cluster().cluster)[:1])
    timeout = kernel_s + REPORT_S if kernel_s else TIMEOUT_S

    async def ask(witness: HostRecord) -> Statement:
        controls = [each.address for each in witnesses if each is not witness] or [witness.address]
        question = fleet_pb2.ProbeHost(address=host.address, ports=ports, controls=controls, kernel_s=kernel_s)
        started = time.monotonic()
        try:
            life, detail = await coordinator.questions.probes.ask(witness.name, question, timeout)
        except TimeoutError:
            return Statement(witness.name, "unknown", "its agent did not report a result")
        if life == "gone" and time.monotonic() - started > timeout:  # this process was stalled
            return Statement(witness.name, "unknown", "the result arrived too late")
        return Statement(witness.name, life, detail)

    return Testimony(tuple(await asyncio.gather(*map(ask, witnesses))))
