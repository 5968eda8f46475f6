"""The coordinator's kind of watcher, and the finding about one that keeps failing."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import ClassVar

from kubefort import findings
from kubefort.errors import Refused, Unavailable
from kubefort.model.reports.health import Finding
from kubefort.model.text import format_names, quoted
from kubefort.system import log
from kubefort.system.supervisor import Supervisor, Watcher

from kubefort_coordinator.core.clients.kubernetes.client import ApiError
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.runner import Runner

LOG = log.get("controllers")


class Controller(Watcher):
    """Acts without a request. An outage of the API or of etcd is not its failure, and causes no back-off.

    Attributes:
        essential: Whether it always runs. Any other stops for a shutdown of the cluster, and is then recreated.
        tasks: Work that outlasts a check, by key. It is cancelled when the controller stops.
    """

    deadline_s: float | None = 300.0
    repairs = True
    essential: ClassVar[bool] = False

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        self._coordinator = coordinator
        self._runner = runner
        self._supervisor = coordinator.memory(Supervisor)
        self._started: set[str] = set()
        self.tasks: dict[str, asyncio.Task[object]] = {}

    async def run(self) -> None:
        """Run under the coordinator's supervisor until cancelled."""
        self._coordinator.records.watchers.append(self.record_changed)
        try:
            await self._supervisor.run(self, partial(_tolerating_outage, self.name, self.check))
        finally:
            self._coordinator.records.watchers.remove(self.record_changed)
            for task in self.tasks.values():
                task.cancel()
            await asyncio.gather(*self.tasks.values(), return_exceptions=True)
            self.keep_only(())

    def record_changed(self, kind: str, name: str) -> None:
        """Follow a write to the store. This runs in the writer's task, so it must neither block nor raise."""

    def start(self, key: str, work: Callable[[], Awaitable[object]]) -> asyncio.Task[object]:
        """Start the work for one host or job, unless it still runs. Its failure or hang affects no other key."""
        if key not in self.tasks:
            part = Watcher()
            part.name, part.deadline_s, part.repairs = f"{self.name}/{key}", self.deadline_s, True  # type: ignore[misc]
            attempt = self._supervisor.attempt(part, partial(_tolerating_outage, part.name, work))
            self._started.add(key)
            self.tasks[key] = asyncio.create_task(attempt)
            self.tasks[key].add_done_callback(lambda _: self.tasks.pop(key))
        return self.tasks[key]

    def keep_only(self, keys: Collection[str]) -> None:
        """Stop reporting the failures of all other keys, such as a host that needs no more work."""
        for key in self._started.difference(keys, self.tasks):
            self._started.remove(key)
            self._supervisor.clear(f"{self.name}/{key}")


async def _tolerating_outage(name: str, work: Callable[[], Awaitable[object]]) -> None:
    try:
        await work()
    except Unavailable as error:  # the health checks report it
        LOG.debug("cannot act yet", controller=name, error=error.message)
    except (ApiError, Refused) as error:
        if isinstance(error, ApiError) and error.code < 500 and error.code not in (401, 409, 429):
            raise
        LOG.warning("cannot act yet", controller=name, error=error.message)


def problems(coordinator: Coordinator) -> list[Finding]:
    """Return one warning that names the controllers that keep failing, if any do."""
    failing = coordinator.memory(Supervisor).failing
    if not (names := sorted(failing)):
        return []
    message = f"background work of the coordinator keeps failing: {format_names(names)}"
    detail = "\n".join(f"{name}: {quoted('error of a controller', failing[name])}" for name in names[:3])
    return [findings.CONTROLLER_FAILING.report(message, detail, subject=names[0])]
