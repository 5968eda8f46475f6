"""The coordinator's kind of watcher, and the finding about one that keeps failing."""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from http import HTTPStatus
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

MAX_ERRORS_SHOWN = 3
_TRANSIENT_CLIENT_ERRORS = (HTTPStatus.UNAUTHORIZED, HTTPStatus.CONFLICT, HTTPStatus.TOO_MANY_REQUESTS)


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
        self._reported_keys: set[str] = set()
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
            # Stop reporting the failures of all keys.
            self.keep_only(())

    def record_changed(self, kind: str, name: str) -> None:
        """Follow a write to the store. This runs in the writer's task, so it must neither block nor raise."""

    def start(self, key: str, work: Callable[[], Awaitable[object]]) -> asyncio.Task[object]:
        """Start the work for one host or job, unless it still runs. Its failure or hang affects no other key."""
        if key in self.tasks:
            return self.tasks[key]
        # The supervisor tracks failures by watcher, so each key gets a watcher of its own.
        watcher = Watcher()
        watcher.name = f"{self.name}/{key}"  # type: ignore[misc]
        watcher.deadline_s = self.deadline_s
        watcher.repairs = True  # type: ignore[misc]
        attempt = self._supervisor.attempt(watcher, partial(_tolerating_outage, watcher.name, work))
        self._reported_keys.add(key)
        task = asyncio.create_task(attempt)
        task.add_done_callback(lambda _: self.tasks.pop(key))
        self.tasks[key] = task
        return task

    def keep_only(self, keys: Collection[str]) -> None:
        """Stop reporting the failures of the keys that are neither in `keys` nor running, such as a removed host."""
        for key in self._reported_keys.difference(keys, self.tasks):
            self._reported_keys.remove(key)
            self._supervisor.clear(f"{self.name}/{key}")


async def _tolerating_outage(name: str, work: Callable[[], Awaitable[object]]) -> None:
    """Do a controller's work. Only log an error that the cluster causes, and that a later attempt may not meet."""
    try:
        await work()
    except Unavailable as error:
        # The health checks report the outage.
        LOG.debug("cannot act yet", controller=name, error=error.message)
    except (ApiError, Refused) as error:
        if isinstance(error, ApiError) and not _is_transient(error):
            raise
        LOG.warning("cannot act yet", controller=name, error=error.message)


def _is_transient(error: ApiError) -> bool:
    return error.code >= HTTPStatus.INTERNAL_SERVER_ERROR or error.code in _TRANSIENT_CLIENT_ERRORS


def problems(coordinator: Coordinator) -> list[Finding]:
    """Return one warning that names the controllers that keep failing, if any do."""
    errors = coordinator.memory(Supervisor).failing
    names = sorted(errors)
    if not names:
        return []
    message = f"background work of the coordinator keeps failing: {format_names(names)}"
    detail = "\n".join(f"{name}: {quoted('error of a controller', errors[name])}" for name in names[:MAX_ERRORS_SHOWN])
    return [findings.CONTROLLER_FAILING.report(message, detail, subject=names[0])]
