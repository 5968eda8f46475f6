"""Provide a coordinator that listens on loopback, and a real agent connected to it."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from kubefort_agent.agent import Agent
from kubefort_coordinator.lifecycle.hosts.host_health import not_converged

from tests.support.coordinator.agent import NOTHING, Checks, install, no_checks, started
from tests.support.coordinator.loopback import Loopback


@pytest.fixture
async def loopback(tmp_path: Path) -> AsyncIterator[Loopback]:
    """Yield a coordinator without a cluster, with real TLS and real time."""
    async with Loopback(tmp_path) as served:
        yield served


@pytest.fixture
def agent_checks() -> Checks:
    """Return the preflight checks that `agent` runs. A module overrides this fixture to supply its own."""
    return no_checks


@pytest.fixture(autouse=True)
def unknown_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep real agents from reporting the addresses of this machine, which are not those of their hosts."""
    monkeypatch.setattr("kubefort_agent.system.facts.addresses", lambda: ())


@pytest.fixture
async def agent(loopback: Loopback, tmp_path: Path, agent_checks: Checks) -> AsyncIterator[Path]:
    """Run a real agent for cp-1 that is connected to `loopback`, and yield the root directory of its host."""
    root = tmp_path / "root"
    await install(loopback, root, "cp-1", "control-plane")
    async with started(Agent(NOTHING, agent_checks, root)):
        await loopback.until(lambda: not_converged(loopback.coordinator, "cp-1") is None)
        yield root
