"""Provide a coordinator that listens on loopback, with or without a bundle, and a real agent connected to it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from kubefort.system import files
from kubefort.system.retry import within
from kubefort_agent.service.agent import Agent
from kubefort_coordinator.cluster.health.host_health import not_converged

from tests.support.coordinator.agent import NOTHING, Checks, no_checks
from tests.support.coordinator.records import CLUSTER
from tests.support.coordinator.running import Running, serving
from tests.support.coordinator.world import LONG, World


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path


@pytest.fixture
async def world(directory: Path) -> AsyncIterator[World]:
    """Yield a coordinator without a cluster."""
    result = World(directory)
    await result.start()
    yield result
    await result.close()


@pytest.fixture
async def running(directory: Path) -> AsyncIterator[Running]:
    async with serving(directory) as served:
        yield served


@pytest.fixture
def agent_checks() -> Checks:
    """Return the preflight checks that `agent` runs. A module overrides this fixture to supply its own."""
    return no_checks


@pytest.fixture(autouse=True)
def unknown_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep real agents from reporting the addresses of this machine, which are not those of their hosts."""
    monkeypatch.setattr("kubefort_agent.host.facts.addresses", lambda: ())


@pytest.fixture
async def agent(world: World, tmp_path: Path, agent_checks: Checks) -> AsyncIterator[Path]:
    """Run a connected agent for cp-1, and yield the root directory of its host."""
    world.coordinator.records.put_cluster(CLUSTER)
    host, root = world.host("cp-1"), tmp_path / "root"
    await host.enrol(await world.token("control-plane"))
    assert host.identity is not None
    host.identity.save(root / "var/lib/kubefort/identity")
    files.write(root / "etc/kubefort/agent.yaml", f"coordinator: ['{world.fleet_address}']\n")
    agent = Agent(NOTHING, agent_checks, root)
    running = asyncio.create_task(agent.run())
    await world.until(lambda: not_converged(world.coordinator, "cp-1") == "")
    yield root
    agent._stop.set()
    await within(LONG, asyncio.wait({running}))
