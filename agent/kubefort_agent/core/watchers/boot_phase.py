"""Tell whether Kubernetes is still starting after a boot, so that what can wait leaves it the CPU."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

from kubefort.model.hosts.spec import NodeSpec
from kubefort.system import startup

from kubefort_agent.core.reconcile.report import StatusReporter

POLL_S = 1.0


class BootPhase:
    """Lasts until all components are healthy, a new spec arrives, or startup.WINDOW_S has passed.

    A host that had not finished its join when the agent started has no such phase.
    """

    def __init__(self, root: Path, report: StatusReporter, spec: Callable[[], NodeSpec | None]) -> None:
        self._report = report
        self._spec = spec
        self._first_spec = spec()
        has_joined = self._first_spec is not None and self._first_spec.reaches("node")
        self._ends_at = time.monotonic() + startup.seconds_left(root) if has_joined else 0.0

    def is_under_way(self) -> bool:
        conditions = self._report.last_conditions
        is_healthy = bool(conditions) and all(condition.ok for condition in conditions)
        if is_healthy or self._spec() is not self._first_spec:
            self._ends_at = 0.0
        return time.monotonic() < self._ends_at

    async def wait_until_over(self) -> None:
        while self.is_under_way():  # noqa: ASYNC110 - three causes end it, and two in other threads
            await asyncio.sleep(POLL_S)
