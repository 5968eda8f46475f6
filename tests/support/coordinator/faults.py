"""Make simulated hosts report components that keep exiting, and artifacts that do not work."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Callable

import msgspec
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Condition, NodeStatus, Pending

from tests.support.coordinator.world import World

Fault = Callable[[NodeSpec, NodeStatus], NodeStatus]
LAST_LINE = "Error: unknown flag: --bogus"


def runs(version: str) -> Callable[[NodeSpec], bool]:
    return lambda spec: spec.running.cluster.kubernetes_version == version


def crashing(component: str, when: Callable[[NodeSpec], bool]) -> Fault:
    """Return a fault with which the component has restarted once more in each report."""
    restarts = itertools.count()

    def fault(spec: NodeSpec, status: NodeStatus) -> NodeStatus:
        condition = Condition(component, False, "not running", log=(LAST_LINE,), restarts=next(restarts))
        return msgspec.structs.replace(status, conditions=(condition,) if when(spec) else ())

    return fault


def stuck(pending: Pending, when: Callable[[NodeSpec], bool]) -> Fault:
    """Return a fault with which the host does not converge."""
    return lambda spec, status: (
        msgspec.structs.replace(status, converged=False, pending=(pending,)) if when(spec) else status
    )


@contextlib.asynccontextmanager
async def reporting(world: World) -> AsyncIterator[None]:
    """Repeat the reports of unhealthy hosts, as agents do. Otherwise a simulated host reports each spec only once."""

    async def repeat() -> None:
        while True:
            await asyncio.sleep(0.05)
            for host in world.hosts:
                status = world.coordinator.sessions.session(host.name).status
                if status and not status.healthy and status.observed_generation == host.specs[-1].generation:
                    world.coordinator.sessions.status(host.name, host.fault(host.specs[-1], status))

    task = asyncio.create_task(repeat())
    try:
        yield
    finally:
        task.cancel()
