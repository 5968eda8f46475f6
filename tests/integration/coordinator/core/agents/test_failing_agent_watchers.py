"""No watcher's failure stops the real agent (promise 11)."""

import asyncio
import dataclasses
import threading
from pathlib import Path

import pytest
from kfctl.api import credentials
from kfctl.api.client import Client
from kubefort.model.reports.fleet import HostQuery
from kubefort_agent.agent import Agent
from kubefort_agent.core.components.probes import Probe
from kubefort_agent.core.watchers import conditions
from kubefort_agent.core.watchers.watcher import HostWatcher
from kubefort_agent.features.registry import WATCHERS

from tests.support.agent.reconciler import file, only
from tests.support.coordinator.agent import install, no_checks
from tests.support.coordinator.loopback import Loopback
from tests.support.kfctl.fixes import sent


@pytest.fixture
async def idle_agent(loopback: Loopback, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Agent:
    """An agent that manages one file and probes one component, and is not running yet."""
    monkeypatch.setattr(conditions, "WAIT_S", 600.0)  # a pass must not wait for a watcher that keeps failing
    monkeypatch.setattr("kubefort_agent.core.reconcile.reconciler.TICK", 0.1)
    monkeypatch.setattr("kubefort_agent.core.link.stream.ACCEPT_S", 0.0)
    await install(loopback, tmp_path, "w-1", "worker")
    loopback.coordinator.publisher.update_host("w-1", stage="prepared")
    probes = (Probe("some-component", "http://127.0.0.1:1/"),)
    return Agent(dataclasses.replace(only(lambda *_: (file("ours"),)), probes=lambda _: probes), no_checks, tmp_path)


def test_names_are_unique() -> None:
    assert len({each.name for each in WATCHERS}) == len(WATCHERS)


@pytest.mark.parametrize("kind", WATCHERS, ids=lambda kind: kind.name)
async def test_drift_is_repaired_and_doctor_names_the_watcher(
    loopback: Loopback, idle_agent: Agent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: type[HostWatcher]
) -> None:
    watcher, ours, released = idle_agent.watchers[kind], tmp_path / "etc/ours", threading.Event()

    async def raises() -> None:
        raise IndexError

    async def hangs() -> None:
        released.wait(100)

    async def works() -> None:
        pass

    def is_reported() -> bool:
        status = loopback.coordinator.sessions.session("w-1").status
        return status is not None and any(each.parameter == kind.name for each in status.warnings)

    monkeypatch.setattr("kubefort.system.supervisor.FIRST_RETRY_S", 0.001)
    monkeypatch.setattr(watcher, "is_needed", lambda _: True)
    watcher.delay_s, watcher.interval_s, watcher.deadline_s = 0.0, 0.01, 0.2
    running = asyncio.create_task(idle_agent.run())
    try:
        for fault in (raises, hangs):
            released.clear()
            monkeypatch.setattr(watcher, "check", fault)
            await loopback.until(lambda: is_reported() and ours.exists())
            ours.unlink()
            await loopback.until(ours.exists)
            async with Client(credentials.admitted(loopback.fleet_address, loopback.operator)) as client:
                found = sent(await client.checked_overview(HostQuery(), thorough=True))
            assert [each.hosts for each in found if f"watcher {kind.name} " in str(each)] == [("w-1",)]
            monkeypatch.setattr(watcher, "check", works)
            released.set()
            await loopback.until(lambda: not is_reported())
        assert not running.done()
    finally:
        released.set()
        idle_agent._stop.set()
        await running
