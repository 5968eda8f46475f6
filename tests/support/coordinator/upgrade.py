"""Bootstrap a five-host cluster, upgrade it, and list the steps that each host received."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from kubefort.model.operations.operation import GateSettings, OperationState, UpgradeArguments
from kubefort.model.settings.cluster import HostEntry
from kubefort.v1 import control_pb2

from tests.explore.bundles import bundle
from tests.support.coordinator.fakes import Fakes
from tests.support.coordinator.running import Running, arguments
from tests.support.coordinator.world import LONG, World

OLD, NEW = "v1.35.6", "v1.36.2"
PLANES = ("cp-1", "cp-2", "cp-3")
ENTRIES = (
    *(HostEntry(name, "control-plane") for name in PLANES),
    HostEntry("w-1", "worker"),
    HostEntry("w-2", "worker"),
)
ALL_HOSTS = tuple(entry.name for entry in ENTRIES)


async def cluster(running: Running, hosts: tuple[HostEntry, ...] = ENTRIES, **settings: Any) -> None:
    state = await running.start("bootstrap", arguments(hosts, kubernetes_version=OLD, **settings))
    for entry in hosts:
        await running.join(entry.name, entry.role)
    assert (await running.end(state.id)).status == "succeeded"
    running.fakes.etcd.log.clear()


def options(hosts: tuple[str, ...] = ALL_HOSTS, **changes: Any) -> UpgradeArguments:
    return UpgradeArguments(**{"version": NEW, "hosts": hosts, "gate": GateSettings(0.0), **changes})


async def upgrade(running: Running, wanted: UpgradeArguments) -> OperationState:
    """Run an upgrade, and wait for the spec that cleans up after it. The operation does not wait for that one."""
    state = await running.end((await running.start("upgrade", wanted)).id)
    await running.world.delivered()
    return state


def pod(name: str, node: str, owner: str = "ReplicaSet", **spec: Any) -> dict[str, Any]:
    owners = [{"kind": owner, "controller": True}] if owner else []
    metadata = {"name": name, "namespace": "default", "ownerReferences": owners}
    return {"metadata": metadata, "spec": {"nodeName": node, **spec}, "status": {"phase": "Running"}}


def steps(running: Running, name: str) -> list[str]:
    """Return the distinct versions and upgrade steps in the specs that a host received, in order."""
    host = next(host for host in running.world.hosts if host.name == name)
    received = [
        (s.cluster.kubernetes_version, s.upgrade.step if s.upgrade else "") for s in host.specs if s.stage == "node"
    ]
    return [f"{version} {step}".strip() for version, step in dict.fromkeys(received)]


def steps_since(running: Running, name: str, version: str) -> list[str]:
    """Return the same as `steps`, starting at the first spec with `version` and no upgrade."""
    host = next(host for host in running.world.hosts if host.name == name)
    received = [f"{s.cluster.kubernetes_version} {s.upgrade.step if s.upgrade else ''}".strip() for s in host.specs]
    return list(dict.fromkeys(received[received.index(version) :]))


@contextlib.asynccontextmanager
async def with_both_bundles(directory: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Running]:
    """Start a coordinator and add the bundles of the old and the new version."""
    monkeypatch.setattr("kubefort_coordinator.core.checks.host_health.SETTLED_S", 0.0)
    monkeypatch.setattr("kubefort_coordinator.core.phases.drain.POLL_INTERVAL_S", 0.02)
    world, fakes = World(directory), Fakes()
    world.patch = fakes.install
    await world.start()
    async with world.control() as stub:
        for version in (OLD, NEW):
            request = control_pb2.AddBundleRequest(directory=str(bundle(directory / version, version)))
            await stub.AddBundle(request, timeout=LONG)
    yield Running(world, fakes)
    await world.close()
