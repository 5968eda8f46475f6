"""Completion of an upgrade: hosts remove the old artifacts in the background."""

import asyncio
from pathlib import Path
from typing import Any

import msgspec
from kubefort_coordinator.core.engine.phase import DONE
from kubefort_coordinator.core.operations.upgrade.cluster_phases import CompleteUpgrade
from kubefort_coordinator.core.state.records.documents import UpgradeRecord

from tests.support.coordinator.simulated_hosts import HOSTS, Fleet


async def test_completion_is_idempotent_and_does_not_wait_for_hosts(tmp_path: Path) -> None:
    fleet = Fleet(tmp_path)
    try:
        await fleet.until_reported()
        coordinator: Any = fleet.coordinator

        class Api:
            async def get(self, *_: str) -> None:
                return None

        coordinator.kubernetes = lambda *_: Api()
        for name in HOSTS:
            coordinator.publisher.update_host(name, joined=True)
        record = coordinator.records.require_cluster()
        upgrade = UpgradeRecord("v1.35.6", "v1.36.2", HOSTS)
        coordinator.records.put_cluster(msgspec.structs.replace(record, upgrade=upgrade))
        fleet.deaf = {*HOSTS}
        coordinator.publisher.update_host("cp1", labels={"a": "b"})
        await CompleteUpgrade().run(coordinator)
        await asyncio.sleep(0)
        seen = coordinator.changed.count
        assert await CompleteUpgrade().run(coordinator) is DONE
        assert coordinator.changed.count == seen
    finally:
        await fleet.close()
