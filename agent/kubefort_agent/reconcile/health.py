"""Are the components of the host well? Looked at again and again: soon while one is not, every ten seconds when all
are."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence

from kubefort.model.spec import NodeSpec
from kubefort.system.retry import backoff, within

from kubefort_agent.components.probes import Probe
from kubefort_agent.reconcile.converge import Outcome
from kubefort_agent.reconcile.probes import Prober
from kubefort_agent.reconcile.report import Report
from kubefort_agent.reconcile.termination_log import TerminationLogs

HEALTHY_INTERVAL_S = 10.0


class Health:
    """Looks when asked to by the reconciler, and between that by itself."""

    def __init__(self, report: Report, prober: Prober, last_words: TerminationLogs) -> None:
        self._report, self._prober, self._last_words = report, prober, last_words
        self._spec: NodeSpec | None = None
        self._probes: Sequence[Probe] = ()
        self._wake = asyncio.Event()

    async def expect(self, spec: NodeSpec, probes: Sequence[Probe], outcome: Outcome) -> None:
        """After a pass: where it changed anything, no answer from before it counts any more."""
        if spec is self._spec and not (outcome.applied or outcome.removed):
            return
        self._spec, self._probes = spec, probes
        await self._look()
        self._wake.set()

    async def run(self) -> None:
        """For ever."""
        pauses = backoff(0.5, 5.0, 1.02)
        while True:
            if self._wake.is_set():
                pauses = backoff(0.5, 5.0, 1.02)
            self._wake.clear()
            well = await self._look()
            with contextlib.suppress(TimeoutError):
                await within(HEALTHY_INTERVAL_S if well else next(pauses), self._wake.wait())

    async def _look(self) -> bool:
        spec = self._spec
        conditions = await self._prober.check(self._probes)
        if spec is not None:
            conditions = await self._last_words.add(spec, conditions)
        if spec is self._spec:
            self._report.conditions(conditions)
        return all(condition.ok for condition in conditions)

    def close(self) -> None:
        self._prober.close()
