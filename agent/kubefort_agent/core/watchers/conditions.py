"""Periodic health checks of the host's components: frequent while one is unhealthy, otherwise every ten seconds."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Sequence

from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Condition
from kubefort.system.retry import backoff

from kubefort_agent.core.components.probes import Probe
from kubefort_agent.core.reconcile.converge import Outcome
from kubefort_agent.core.watchers.probes import ComponentProber
from kubefort_agent.core.watchers.termination_log import TerminationLogs
from kubefort_agent.core.watchers.watcher import HostWatcher, Scope
from kubefort_agent.system.loop_thread import SharedEvent

HEALTHY_INTERVAL_S = 10.0
WAIT_S = 20.0
"""The longest that a reconcile pass waits for the probes: those under way and the new ones may both time out."""


class ConditionWatcher(HostWatcher):
    """Probes the components after each reconcile pass that changed something, and periodically in between."""

    name = "components"
    interval_s = HEALTHY_INTERVAL_S
    deadline_s = 60.0

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._prober = ComponentProber(self._host.root, grace=self._report.grace)
        self._termination_logs = TerminationLogs(self._host.root)
        self._probes_of = scope.probes
        self._expected: tuple[NodeSpec | None, Sequence[Probe]] = None, ()
        self._pauses = backoff(0.5, 5.0, 1.02)
        self._probed = SharedEvent()
        self._lock = threading.Lock()
        self._reported_for: object = None

    async def expect(self, spec: NodeSpec, outcome: Outcome, keeps_failing: Callable[[], bool]) -> None:
        """Set the probes after a pass. If the spec or the host changed, old results are void: wait for new ones."""
        if spec is self._expected[0] and not (outcome.applied or outcome.removed):
            return
        self._expected = (spec, self._probes_of(spec))
        self._pauses = backoff(0.5, 5.0, 1.02)
        self.due.set()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S):
                while self._expected[1] and self._reported_for is not self._expected and not keeps_failing():
                    self._probed.clear()
                    await self._probed.wait()
        if self._reported_for is not self._expected:
            self.forget()

    async def check(self) -> None:
        spec, probes = expected = self._expected
        conditions = await self._prober.check(probes)
        if spec is not None and expected is self._expected:
            conditions = await self._termination_logs.add(spec, conditions)
        with self._lock:
            if expected is self._expected:
                self._report.conditions(conditions)
                self._reported_for = expected
        self._probed.set()
        self.interval_s = HEALTHY_INTERVAL_S if all(condition.ok for condition in conditions) else next(self._pauses)

    def forget(self) -> None:
        """Report the components as unknown, except those that have failed."""
        with self._lock:
            failed = {condition.name: condition for condition in self._report.last_conditions if condition.failed}
            unknown = (Condition(each.component, False, "not probed", unknown=True) for each in self._expected[1])
            self._report.conditions([failed.get(each.name, each) for each in unknown])
        self._probed.set()
