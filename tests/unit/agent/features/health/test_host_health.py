"""Requests for a health check do not pile up on a slow host."""

import asyncio
from pathlib import Path

from kubefort.model.reports.health import HostHealth
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.health.host_health import AT_ONCE, HealthWatcher
from kubefort_agent.system import Host


class SlowWatch(HealthWatcher):
    """Each check waits for `finish`, and returns its number as `spare_bytes`."""

    def __init__(self, root: Path) -> None:
        super().__init__(Scope(Host(root), StatusReporter("w1", root), lambda: None))
        self.started, self.finish = 0, asyncio.Event()

    async def _check_everything(self) -> HostHealth:
        number = self.started = self.started + 1
        await self.finish.wait()
        return HostHealth(spare_bytes=number)


async def test_further_requests_share_the_newest_check_only_while_it_runs(tmp_path: Path) -> None:
    watch = SlowWatch(tmp_path)
    requests = [asyncio.create_task(watch.check_now()) for _ in range(100)]
    await asyncio.sleep(0)
    requests.pop().cancel()  # as when its stream ends
    await asyncio.sleep(0)
    watch.finish.set()
    numbers = [each.spare_bytes for each in await asyncio.gather(*requests)]
    assert numbers == [min(each, AT_ONCE) for each in range(1, 100)]
    assert (await watch.check_now()).spare_bytes == AT_ONCE + 1
