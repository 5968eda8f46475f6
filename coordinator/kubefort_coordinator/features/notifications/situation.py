"""Collect the errors and the news of the cluster, from what the coordinator already knows."""

import asyncio
from collections.abc import Iterator, Sequence
from itertools import batched

from kubefort import findings
from kubefort.model.hosts.reasons import BOOTED
from kubefort.model.operations.operation import OperationState
from kubefort.model.reports.health import Finding
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.features.notifications import messages
from kubefort_coordinator.features.notifications.decision import Situation
from kubefort_coordinator.features.notifications.messages import News
from kubefort_coordinator.lifecycle.health.assessment import Assessment

_HOSTS_AT_ONCE = 100
"""Hosts that are examined before the event loop runs other work."""
_ABOUT_PATCHES = (findings.PATCH_AVAILABLE.id, findings.PATCH_BLOCKED.id)


class SituationReader:
    """Remembers the unclean boots, so that each event is read once."""

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        self._coordinator = coordinator
        self._runner = runner
        self._last_event = 0
        self._unclean_boots: dict[str, float] = {}

    async def read(self, since: float) -> Situation:
        """Return the present errors, and the news that still applies or that has happened after `since`."""
        coordinator = self._coordinator
        assessment = Assessment(coordinator)
        hosts = coordinator.records.hosts()
        for batch in batched(hosts, _HOSTS_AT_ONCE, strict=False):
            for host in batch:
                if coordinator.records.host(host.name) is not None:
                    assessment.examine(host, coordinator.clock())
            await asyncio.sleep(0)
        operations = self._runner.states()
        _, problems = assessment.conclude(operations)

        names = {host.name for host in hosts}
        errors = [
            replace(problem, hosts=tuple(name for name in problem.hosts if name in names))
            for problem in problems
            # A failed operation is news, which does not wait.
            if problem.severity == "error" and problem.reason != findings.OPERATION_FAILED.id
        ]
        news = [*news_of_operations(operations, problems, since), *self._boots(names, since)]
        news += [messages.patch(problem) for problem in problems if problem.reason in _ABOUT_PATCHES]
        settings = coordinator.records.require_cluster().cluster.notifications
        after_s = settings.error_after_minutes * 60.0
        return Situation(errors, news, after_s, coordinator.clock(), coordinator.monotonic())

    def _boots(self, hosts: set[str], since: float) -> list[News]:
        """Return the last unclean boot of each host."""
        for number, event in self._coordinator.records.events(self._last_event):
            self._last_event = number
            if event.reason == BOOTED and event.kind == "Warning":
                self._unclean_boots[event.host] = event.time
        self._unclean_boots = {host: time for host, time in self._unclean_boots.items() if host in hosts}
        boots = sorted(self._unclean_boots.items())
        return [News("booted", f"booted/{host}/{time:.0f}", host) for host, time in boots if time >= since]


def news_of_operations(
    operations: Sequence[OperationState], problems: Sequence[Finding], since: float
) -> Iterator[News]:
    """Yield the operations that have stopped by themselves and wait for a person, and the finished upgrades."""
    findings_by_operation = {problem.operation: problem for problem in problems}
    last_success: dict[str, str] = {}
    keys = set()
    for operation in operations:
        if operation.status == "succeeded":
            last_success[operation.kind] = operation.id
            if operation.kind == "upgrade" and operation.ended >= since:
                yield messages.finished_upgrade(operation)
        if operation.status not in ("failed", "paused") or not operation.error or operation.superseded_by:
            continue
        key = f"stopped/{operation.id}/{operation.ended:.0f}"
        if operation.requested_by == "scheduler" and operation.kind not in ("upgrade", "reboot"):
            # The scheduler repeats such an operation until it succeeds, and all those failures are one cause.
            key = f"stopped/{operation.kind}/after/{last_success.get(operation.kind, '')}"
        if key not in keys:
            keys.add(key)
            yield messages.stopped_operation(key, operation, findings_by_operation.get(operation.id))
