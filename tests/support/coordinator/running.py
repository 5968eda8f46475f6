"""Run a coordinator with a bundle, and join hosts to it, for tests of operations."""

import contextlib
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kubefort.config import addon_files, manifests
from kubefort.model import document
from kubefort.model.hosts.status import Event
from kubefort.model.operations.operation import BootstrapArguments, GateSettings, OperationState
from kubefort.model.settings.cluster import Cluster, HostEntry
from kubefort.system.retry import within
from kubefort.v1 import control_pb2
from kubefort_coordinator.core.api.transport.limits import Limits
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.features.registry import FEATURES

from tests.explore.bundles import bundle
from tests.support.coordinator.fakes import Fakes
from tests.support.coordinator.world import LONG, Host, World

QUICK_GATE = GateSettings(settle_s=0.0)
CONTROL_PLANES = ("cp-1", "cp-2", "cp-3")
ENTRIES = (
    *(HostEntry(name, "control-plane") for name in CONTROL_PLANES),
    HostEntry("w-1", "worker", labels={"a": "b"}),
)


@dataclass
class Running:
    """A running coordinator with a bundle, a fake etcd and a fake API server."""

    world: World
    fakes: Fakes

    async def start(self, kind: str, arguments: Any, *, dry_run: bool = False) -> OperationState:
        async with self.world.control() as stub:
            answer = await stub.StartOperation(
                control_pb2.StartOperationRequest(kind=kind, arguments=document.encode(arguments), dry_run=dry_run),
                timeout=LONG,
            )
        return document.decode(answer.operation, OperationState, "operation")

    async def end(self, id: str) -> OperationState:
        async def watch() -> OperationState:
            async with self.world.control() as stub:
                async for answer in stub.WatchOperation(control_pb2.WatchOperationRequest(id=id)):
                    last = document.decode(answer.operation, OperationState, "operation")
            return last

        return await within(LONG, watch())

    async def join(self, name: str, role: str, **settings: Any) -> tuple[Host, str]:
        host = self.world.host(name, **settings)
        answer = await host.enrol(await self.world.token(role))
        host.start()
        return host, answer.operation_id

    async def bootstrap(self, hosts: tuple[HostEntry, ...] = ENTRIES) -> OperationState:
        state = await self.start("bootstrap", arguments(hosts))
        for entry in hosts:
            await self.join(entry.name, entry.role)
        return await self.end(state.id)


def arguments(hosts: tuple[HostEntry, ...] = ENTRIES, **cluster: Any) -> BootstrapArguments:
    """Return a request for one coordinator unless `cluster` says otherwise, because a World cannot run several."""
    settings = {"kubernetes_version": "v1.36.2", "store": "sqlite", **cluster}
    return BootstrapArguments(cluster=Cluster(**settings), first="cp-1", hosts=hosts)


async def events(running: Running) -> list[Event]:
    async with running.world.control() as stub:
        answers = stub.WatchEvents(control_pb2.WatchEventsRequest())
        return [document.decode(answer.event, Event, "event") async for answer in answers]


@contextlib.asynccontextmanager
async def serving(
    directory: Path, limits: Limits | None = None, features: Sequence[Feature] = FEATURES
) -> AsyncIterator[Running]:
    """Run a coordinator that has a bundle but no hosts."""
    world, fakes = World(directory, features), Fakes()
    world.patch, world.limits = fakes.install, limits or Limits()
    await world.start()
    try:
        async with world.control() as stub:
            await stub.AddBundle(
                control_pb2.AddBundleRequest(directory=str(bundle(directory / "bundle"))), timeout=LONG
            )
        yield Running(world, fakes)
    finally:
        await world.close()


def stored_manifests(running: Running, *texts: str) -> tuple[str, ...]:
    """Store manifests as kfctl does, and return their references."""
    coordinator = running.fakes.kubernetes.coordinators[-1]
    return tuple(coordinator.pki.store_file(addon_files.pack(manifests.objects(text, "test"))) for text in texts)
