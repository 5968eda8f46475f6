"""Periodic health checks of the host's components: frequent while one is unhealthy, otherwise every ten seconds."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence

from kubefort.model.spec import NodeSpec
from kubefort.system.retry import backoff, within

from kubefort_agent.core.components.probes import Probe
from kubefort_agent.core.reconcile.converge import Outcome
from kubefort_agent.core.reconcile.probes import Prober
from kubefort_agent.core.reconcile.report import Report
from kubefort_agent.core.reconcile.termination_log import TerminationLogs

HEALTHY_INTERVAL_S = 10.0


class Health:
    """Probes the components after each reconcile pass that changed something, and periodically in between."""

    def __init__(self, report: Report, prober: Prober, termination_logs: TerminationLogs) -> None:
        self._report, self._prober, self._termination_logs = report, prober, termination_logs
        self._spec: NodeSpec | None = None
        self._probes: Sequence[Probe] = ()
        self._wake = asyncio.Event()

    async def expect(self, spec: NodeSpec, probes: Sequence[Probe], outcome: Outcome) -> None:
        """Set the probes after a pass. Probe again at once if the spec or the host changed, as old results are void."""
        if spec is self._spec and not (outcome.applied or outcome.removed):
            return
        self._spec, self._probes = spec, probes
        await self._check()
        self._wake.set()

    async def run(self) -> None:
        """Probe periodically until cancelled."""
        pauses = backoff(0.5, 5.0, 1.02)
        while True:
            if self._wake.is_set():
                pauses = backoff(0.5, 5.0, 1.02)
            self._wake.clear()
            healthy = await self._check()
            with contextlib.suppress(TimeoutError):
                await within(HEALTHY_INTERVAL_S if healthy else next(pauses), self._wake.wait())

    async def _check(self) -> bool:
        spec = self._spec
        conditions = await self._prober.check(self._probes)
        if spec is not None:
            conditions = await self._termination_logs.add(spec, conditions)
        if spec is self._spec:
            self._report.conditions(conditions)
        return all(condition.ok for condition in conditions)

    def close(self) -> None:
        self._prober.close()
