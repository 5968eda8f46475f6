"""Run a real agent that manages no resources, against a coordinator on loopback."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.settings.cluster import Role
from kubefort.system import files
from kubefort.system.retry import within
from kubefort_agent.agent import Agent
from kubefort_agent.system import Host

from tests.support.agent.reconciler import only
from tests.support.coordinator.loopback import LONG, Loopback, Machine
from tests.support.coordinator.records import CLUSTER

Checks = Callable[[Host, NodeSpec], Awaitable[tuple[Check, ...]]]

NOTHING = only(lambda spec, facts: ())


async def no_checks(host: Host, spec: NodeSpec) -> tuple[Check, ...]:
    return ()


async def install(loopback: Loopback, root: Path, name: str, role: Role) -> Machine:
    """Enrol a host in CLUSTER, and write its identity and its agent's configuration under `root`."""
    loopback.coordinator.records.put_cluster(CLUSTER)
    host = loopback.host(name)
    await host.enrol(await loopback.token(role))
    host.identity.save(root / "var/lib/kubefort/identity")
    files.write(root / "etc/kubefort/agent.yaml", f"coordinator: ['{loopback.fleet_address}']\n")
    return host


@contextlib.asynccontextmanager
async def started(agent: Agent) -> AsyncIterator[asyncio.Task[None]]:
    """Run an agent until the block ends, and raise its error if it has failed."""
    running = asyncio.create_task(agent.run())
    try:
        yield running
    finally:
        agent._stop.set()
        await within(LONG, running)
