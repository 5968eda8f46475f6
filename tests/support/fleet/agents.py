"""Agents by the hundred: the real agent's link and reconciler, on hosts that are made up.

A host is one component, kubelet, that needs a moment to restart in another version; and it tells when it does.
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
    """In the version that the spec asks for."""

    version: str
    host: MadeUpHost = field(compare=False, repr=False)

    @property
    def key(self) -> str:
        return "kubelet"

    async def diff(self, host: Host) -> tuple[str, ...]:
        return () if self.host.version == self.version else (f"~ kubelet {self.host.version} → {self.version}",)

    async def apply(self, host: Host) -> None:
        with self.host.fleet.restarting(self.host):
            await asyncio.sleep(RESTART_S)
            self.host.version = self.version


class MadeUpHost:
    """One host and its agent; it is its own `Desired`."""

    def __init__(self, fleet: MadeUpFleet, name: str, identity: Identity, version: str) -> None:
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
    raise KubefortError("nothing runs here that says anything")


async def _nothing_to_check(*_: object) -> tuple[Check, ...]:
    return ()


class MadeUpFleet:
    """All hosts. `coordinator`: host:port; `order`: whose kubelet changed, as it began; `most`: at the same time."""

    def __init__(self, directory: Path, coordinator: str, identities: Mapping[str, Identity], version: str) -> None:
        self.directory, self.coordinator = directory, coordinator
        self.order: list[str] = []
        self.most = 0
        self._now: set[str] = set()
        self.hosts = [MadeUpHost(self, name, identity, version) for name, identity in identities.items()]

    @contextlib.contextmanager
    def restarting(self, host: MadeUpHost) -> Iterator[None]:
        self.order.append(host.name)
        self._now.add(host.name)
        self.most = max(self.most, len(self._now))
        yield
        self._now.discard(host.name)

    async def run(self) -> None:
        """Until cancelled. Nothing of this machine is looked at, and no write waits for its disk."""

        async def gather(root: Path) -> HostFacts:
            return HostFacts()

        with (
            mock.patch("kubefort_agent.host.facts.gather", gather),
            mock.patch("kubefort_agent.host.memory.release_free_memory"),
            mock.patch("os.fsync"),
        ):
            await asyncio.gather(*(work for host in self.hosts for work in (host.reconciler.run(), host.link.run())))
