"""Provide a coordinator that listens on loopback, and a real agent connected to it."""

import dataclasses
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from kubefort_agent.agent import Agent
from kubefort_coordinator.core.checks.host_health import not_converged
from kubefort_coordinator.core.engine.executor import Executor
from kubefort_coordinator.core.engine.phase import Outcome, Phase, Wait

from tests.support.coordinator.agent import NOTHING, Checks, install, no_checks, started
from tests.support.coordinator.loopback import Loopback

POLL_S = 0.05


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


@pytest.fixture(autouse=True)
def short_polls(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run a waiting phase again soon in the tests that have real servers and real time. Timeouts do not change."""
    if {"simulate", "loopback"} & set(request.fixturenames):
        return
    once = Executor._run_once

    async def sooner(executor: Executor, phase: Phase, end: float) -> Outcome:
        outcome = await once(executor, phase, end)
        return dataclasses.replace(outcome, retry_after=POLL_S) if isinstance(outcome, Wait) else outcome

    monkeypatch.setattr(Executor, "_run_once", sooner)
    monkeypatch.setattr("kubefort_coordinator.core.rollout.gate.POLL_INTERVAL_S", POLL_S)
    monkeypatch.setattr("kubefort_coordinator.core.checks.host_health.SETTLED_S", POLL_S)


@pytest.fixture
async def agent(loopback: Loopback, tmp_path: Path, agent_checks: Checks) -> AsyncIterator[Path]:
    """Run a real agent for cp-1 that is connected to `loopback`, and yield the root directory of its host."""
    root = tmp_path / "root"
    await install(loopback, root, "cp-1", "control-plane")
    async with started(Agent(NOTHING, agent_checks, root)):
        await loopback.until(lambda: not_converged(loopback.coordinator, "cp-1") is None)
        yield root
