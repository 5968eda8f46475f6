"""Periodic health checks of the host's components: frequent while one is unhealthy or new, else every ten seconds."""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Condition
from kubefort.system.retry import backoff

from kubefort_agent.core.components.probes import Probe
from kubefort_agent.core.reconcile.converge import Outcome
from kubefort_agent.core.watchers.probes import ComponentProber
from kubefort_agent.core.watchers.process_identity import ProcessIdentities
from kubefort_agent.core.watchers.termination_log import TerminationLogs
from kubefort_agent.core.watchers.watcher import HostWatcher, Scope
from kubefort_agent.system.loop_thread import SharedEvent

HEALTHY_INTERVAL_S = 10.0
NEW_PROCESS_INTERVAL_S = 1.0
"""A rollout waits for a new process to stay healthy for a few seconds, so it must learn of an exit sooner."""
BOOT_INTERVAL_S = 2.0
"""While the components start after a boot. The search for each one that does not answer takes CPU time from them."""
WAIT_S = 20.0
"""The longest that a reconcile pass waits for the probes: those under way and the new ones may both time out."""


class _ProbeTarget(NamedTuple):
    """The spec of the last pass, or None before the first, and its probes.

    Every pass that changes something creates a new target, so a result counts only if its target `is` the current one.
    """

    spec: NodeSpec | None
    probes: Sequence[Probe]


def _unhealthy_intervals() -> Iterator[float]:
    """Return the seconds between probes while a component is unhealthy. They grow slowly, as it may be starting."""
    return backoff(0.5, 5.0, 1.02)


class ConditionWatcher(HostWatcher):
    """Probes the components after each reconcile pass that changed something, and periodically in between.

    `expect` runs in the reconciler's thread, and `check` in the watcher's own.
    """

    name = "components"
    interval_s = HEALTHY_INTERVAL_S
    deadline_s = 60.0

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._prober = ComponentProber(self._host.root, grace=self._report.grace)
        self._termination_logs = TerminationLogs(self._host.root)
        self._identities = ProcessIdentities(self._host.root)
        self._probes_of = scope.probes
        self._is_booting = scope.is_booting
        self._target = _ProbeTarget(spec=None, probes=())
        self._reported_target: _ProbeTarget | None = None
        self._unhealthy_intervals = _unhealthy_intervals()
        self._probed = SharedEvent()
        self._lock = threading.Lock()

    async def expect(self, spec: NodeSpec, outcome: Outcome, keeps_failing: Callable[[], bool]) -> None:
        """Probe again if a pass had a new spec or changed the host, and wait for the results.

        The earlier results are outdated then. If no new ones arrive, the components are reported as unknown.

        Args:
            keeps_failing: Returns whether this watcher's checks keep failing, so that waiting is pointless.
        """
        has_changed_host = bool(outcome.applied or outcome.removed)
        if spec is self._target.spec and not has_changed_host:
            return
        target = _ProbeTarget(spec, self._probes_of(spec))
        self._target = target
        self._unhealthy_intervals = _unhealthy_intervals()
        self.due.set()
        if target.probes:
            await self._wait_for_results(keeps_failing)
        if not self._has_current_results():
            self.forget()

    def _has_current_results(self) -> bool:
        return self._reported_target is self._target

    async def _wait_for_results(self, keeps_failing: Callable[[], bool]) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S):
                while not self._has_current_results() and not keeps_failing():
                    self._probed.clear()
                    await self._probed.wait()

    async def check(self) -> None:
        """Probe the components. Discard the results if a pass has set a new target meanwhile."""
        target = self._target
        conditions = self._identities.add(await self._prober.check(target.probes))
        if target.spec is not None and target is self._target:
            conditions = await self._termination_logs.add(target.spec, conditions)
        with self._lock:
            if target is self._target:
                self._report.conditions(conditions)
                self._reported_target = target
        self._probed.set()
        if self._is_booting():
            self.interval_s = BOOT_INTERVAL_S
        elif not all(condition.ok for condition in conditions):
            self.interval_s = next(self._unhealthy_intervals)
        elif self._identities.has_new_process():
            self.interval_s = NEW_PROCESS_INTERVAL_S
        else:
            self.interval_s = HEALTHY_INTERVAL_S

    def forget(self) -> None:
        """Report the components as unknown, except those that have failed."""
        with self._lock:
            failed = {condition.name: condition for condition in self._report.last_conditions if condition.failed}
            conditions: list[Condition] = []
            for probe in self._target.probes:
                unknown = Condition(probe.component, ok=False, message="not probed", unknown=True)
                conditions.append(failed.get(probe.component, unknown))
            self._report.conditions(conditions)
        self._probed.set()
