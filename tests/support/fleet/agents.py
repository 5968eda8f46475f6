"""Run hundreds of agents, with the real link and reconciler, on simulated hosts.

Each host has one component, a kubelet that takes a moment to restart in another version and records that it did.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NoReturn
from unittest import mock

from kubefort.errors import KubefortError
from kubefort.model.log import LogQuery
from kubefort.model.spec import NodeSpec
from kubefort.model.status import Check
from kubefort.pki.identity import Identity
from kubefort.system import paths
from kubefort_agent.components.probes import Probe
from kubefort_agent.host import Host
from kubefort_agent.host.facts import HostFacts
from kubefort_agent.reconcile.ledger import Ledger
from kubefort_agent.reconcile.loop import Reconciler
from kubefort_agent.reconcile.report import Report
from kubefort_agent.reconcile.state import SpecFile
from kubefort_agent.resources import Resource
from kubefort_agent.service.link import Link

RESTART_S = 0.05


@dataclass(frozen=True)
class Kubelet(Resource):
    """A kubelet at the version in the spec."""

    version: str
    host: SimulatedHost = field(compare=False, repr=False)

    @property
    def key(self) -> str:
        return "kubelet"

    async def diff(self, host: Host) -> tuple[str, ...]:
        return () if self.host.version == self.version else (f"~ kubelet {self.host.version} → {self.version}",)

    async def apply(self, host: Host) -> None:
        with self.host.fleet.restarting(self.host):
            await asyncio.sleep(RESTART_S)
            self.host.version = self.version


class SimulatedHost:
    """A simulated host and its agent. It also implements `Desired` for that agent."""

    def __init__(self, fleet: SimulatedFleet, name: str, identity: Identity, version: str) -> None:
        self.fleet, self.name, self.version = fleet, name, version
        host = Host(fleet.directory / name)
        identity.save(host.path(paths.IDENTITY))
        specs, report = SpecFile(host.path(paths.SPEC)), Report(name, host.root)
        self.reconciler = Reconciler(host, specs, Ledger(host.path(paths.LEDGER)), self, _nothing_to_check, report)
        self.link = Link(
            lambda: (fleet.coordinator,),
            host.path(paths.IDENTITY),
            report,
            lambda spec: self.reconciler.accept(spec, name),
            lambda: specs.spec,
            _no_log,
            check=lambda _: _nothing_to_check(),
        )

    def resources(self, spec: NodeSpec, facts: HostFacts) -> tuple[Resource, ...]:
        return (Kubelet(spec.running.cluster.kubernetes_version, self),)

    def probes(self, spec: NodeSpec) -> Sequence[Probe]:
        return ()


def _no_log(_: LogQuery) -> NoReturn:
    raise KubefortError("a simulated host has no logs")


async def _nothing_to_check(*_: object) -> tuple[Check, ...]:
    return ()


class SimulatedFleet:
    """All simulated hosts.

    Attributes:
        coordinator: The coordinator's host:port.
        order: The hosts in the order in which their kubelets began to restart.
        most: The highest number of concurrent restarts.
    """

    def __init__(self, directory: Path, coordinator: str, identities: Mapping[str, Identity], version: str) -> None:
        self.directory, self.coordinator = directory, coordinator
        self.order: list[str] = []
        self.most = 0
        self._now: set[str] = set()
        self.hosts = [SimulatedHost(self, name, identity, version) for name, identity in identities.items()]

    @contextlib.contextmanager
    def restarting(self, host: SimulatedHost) -> Iterator[None]:
        self.order.append(host.name)
        self._now.add(host.name)
        self.most = max(self.most, len(self._now))
        yield
        self._now.discard(host.name)

    async def run(self) -> None:
        """Run until cancelled, without gathering facts from this machine or syncing to its disk."""

        async def gather(root: Path) -> HostFacts:
            return HostFacts()

        with (
            mock.patch("kubefort_agent.host.facts.gather", gather),
            mock.patch("kubefort_agent.host.memory.release_free_memory"),
            mock.patch("os.fsync"),
        ):
            await asyncio.gather(*(work for host in self.hosts for work in (host.reconciler.run(), host.link.run())))
