"""The controller of Service addresses starts again from new lists after a failure."""

import asyncio

from kubefort.system.supervisor import Supervisor
from kubefort_coordinator.core.clients.kubernetes.watch import Mirror
from kubefort_coordinator.features.service_addresses.progress import ServiceProgress

from tests.support.coordinator.services import POOL, set_pool


def test_a_bug_in_a_watch_is_reported_until_a_list_succeeds(cluster, monkeypatch):
    coordinator, is_broken = cluster.coordinator, True

    async def watch(mirror, _):
        if is_broken:
            raise KeyError("bug")
        mirror.items = {}
        await asyncio.Event().wait()

    monkeypatch.setattr(Mirror, "run", watch)
    set_pool(coordinator, POOL)
    cluster.start_controller("service-addresses")
    supervisor = coordinator.memory(Supervisor)
    cluster.wait_until(lambda: supervisor.failing)
    progress = coordinator.memory(ServiceProgress)
    assert (list(supervisor.failing), bool(progress.error)) == (["service-addresses"], True)

    is_broken = False
    cluster.wait_until(lambda: not supervisor.failing)
    assert (progress.error, progress.pool) == (None, POOL)
    assert {"KeyError" in str(error) for error in cluster.take_errors()} == {True}
