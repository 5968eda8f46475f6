"""Ask other hosts whether a host is alive. kubefort_agent.features.power.signs_of_life has the probe that they run."""

import asyncio
import time
import zlib
from dataclasses import dataclass
from typing import NamedTuple

from kubefort.kubeadm import kubelet
from kubefort.kubeadm.names import ZONE
from kubefort.kubeadm.proxy import proxy_ports
from kubefort.model.network import bgp
from kubefort.model.network.bgp import Bgp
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
        verdicts = {statement.life for statement in self.statements}
        if "alive" in verdicts:
            return "alive"
        if verdicts == {"gone"}:
            return "gone"
        return "unknown"

    def __str__(self) -> str:
        if not self.statements:
            return "no host to ask"
        return "; ".join(f"from {statement.witness}: {statement.detail}" for statement in self.statements)


class _Rack(NamedTuple):
    """Hosts count as being in one rack if they have the same zone label and the same BGP peers."""

    zone: str
    bgp_peers: tuple[str, ...]


class _WitnessCandidate(NamedTuple):
    """`is_unresponsive`: it has left an earlier probe unanswered for TIMEOUT_S."""

    host: HostRecord
    rack: _Rack
    is_unresponsive: bool


def _rack_of(host: HostRecord, bgp_settings: Bgp | None) -> _Rack:
    peers = tuple(peer.address for peer in bgp.peers_of(bgp_settings, host))
    return _Rack(host.node_labels.get(ZONE, ""), peers)


def choose(coordinator: Coordinator, host: HostRecord, *, at_once: bool = False) -> list[HostRecord]:
    """Return up to WITNESSES connected hosts, from different racks if possible, and first from the host's own.

    The choice is stable, so that asking again does not bypass the one witness that sees the host. Only a host that has
    left a probe unanswered, such as one with an older agent, is replaced. With `at_once`, so is one that has missed a
    TCP keepalive.
    """
    bgp_settings = coordinator.records.require_cluster().cluster.bgp
    sessions = coordinator.sessions
    unanswered_since = coordinator.questions.probes.unanswered
    now = time.monotonic()
    candidates = []
    for member in coordinator.hosts.members():
        if member.name == host.name or member.contested:
            continue
        is_available = sessions.answers(member.name) if at_once else sessions.session(member.name).connections > 0
        if is_available:
            is_unresponsive = now - unanswered_since.get(member.name, now) >= TIMEOUT_S
            candidates.append(_WitnessCandidate(member, _rack_of(member, bgp_settings), is_unresponsive))

    # The host's own rack comes first. Beyond that, a checksum gives each host a stable order of its own.
    host_rack = _rack_of(host, bgp_settings)
    candidates.sort(key=lambda candidate: zlib.crc32(f"{host.name} {candidate.host.name}".encode()))
    candidates.sort(key=lambda candidate: candidate.rack != host_rack)

    chosen: list[HostRecord] = []
    covered_racks: set[_Rack] = set()
    while candidates and len(chosen) < WITNESSES:
        # Take the first that is responsive and, if possible, in a rack without a witness.
        best = min(candidates, key=lambda candidate: (candidate.is_unresponsive, candidate.rack in covered_racks))
        candidates.remove(best)
        covered_racks.add(best.rack)
        chosen.append(best.host)
    return chosen


async def probe(coordinator: Coordinator, host: HostRecord, kernel_s: float = 0.0) -> Testimony:
    """Have other hosts probe a host now. Takes about 4 seconds unless it is alive, and at most TIMEOUT_S.

    With `kernel_s`, they probe for that many seconds instead, and a host whose kernel answers is alive.
    """
    probes_kernel = bool(kernel_s)
    witnesses = choose(coordinator, host, at_once=probes_kernel)
    kube_proxy_ports = proxy_ports(coordinator.records.require_cluster().cluster)  # none if it is turned off
    ports = (kubelet.PORT, *kube_proxy_ports[:1])
    timeout = kernel_s + REPORT_S if probes_kernel else TIMEOUT_S

    async def ask(witness: HostRecord) -> Statement:
        # A witness also probes hosts that are known to be alive, to show that its own network works.
        controls = [fellow.address for fellow in witnesses if fellow is not witness]
        if not controls:
            controls = [witness.address]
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
