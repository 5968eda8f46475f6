"""The controller of Service addresses starts again from new lists after a failure."""

import asyncio
from contextlib import closing
from pathlib import Path

import pytest
from kubefort.system.supervisor import Supervisor
from kubefort_coordinator.core.clients.kubernetes.watch import Mirror
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.features.service_addresses import controller
from kubefort_coordinator.features.service_addresses.progress import ServiceProgress

from tests.support.coordinator.services import with_pool


async def test_a_bug_in_a_watch_is_reported_until_a_list_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    changed, is_broken = asyncio.Event(), True

    async def watch(mirror: Mirror[object], _: object) -> None:
        if is_broken:
            raise KeyError("bug")
        mirror.items = {}
        await asyncio.Event().wait()

    monkeypatch.setattr(Mirror, "run", watch)
    monkeypatch.setattr(controller, "RETRY_S", 0.001)
    with closing(with_pool(tmp_path)) as coordinator:
        supervisor = coordinator._memory[Supervisor] = Supervisor(changed.set, time_scale=0.001)
        task = asyncio.create_task(controller.Addresses(coordinator, Runner(coordinator, {})).run())
        await changed.wait()
        progress = coordinator.memory(ServiceProgress)
        assert ([*supervisor.failing], bool(progress.error)) == (["service-addresses"], True)
        is_broken = False
        while supervisor.failing:
            changed.clear()
            await changed.wait()
        assert (progress.error, progress.pool) == (
            None,
            coordinator.records.require_cluster().cluster.service_load_balancer,
        )
        task.cancel()
        await asyncio.wait({task})
