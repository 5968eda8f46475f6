"""Run each watcher in its thread, and report those that keep failing."""

import asyncio
import dataclasses
from collections.abc import Iterable

from kubefort.findings import WATCHER_FAILED
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.text import quoted
from kubefort.system.supervisor import Supervisor

from kubefort_agent.core.reconcile.converge import Outcome
from kubefort_agent.core.watchers.boot_phase import BootPhase
from kubefort_agent.core.watchers.conditions import ConditionWatcher
from kubefort_agent.core.watchers.watcher import HostWatcher, Scope

MAX_ERROR_CHARS = 400


class Watchers:
    """One watcher of each of the `kinds`."""

    def __init__(self, kinds: Iterable[type[HostWatcher]], scope: Scope) -> None:
        self.boot = BootPhase(scope.host.root, scope.report, scope.spec)
        scope = dataclasses.replace(scope, is_booting=self.boot.is_under_way)
        self._watchers = [kind(dataclasses.replace(scope, host=scope.host.for_thread())) for kind in kinds]
        self._report = scope.report
        self.supervisor = Supervisor(self._report_failures)

    def __getitem__[W: HostWatcher](self, kind: type[W]) -> W:
        return next(watcher for watcher in self._watchers if isinstance(watcher, kind))

    async def run(self) -> None:
        """Run until cancelled."""
        await asyncio.gather(*map(self._supervise, self._watchers))

    def spec_changed(self) -> None:
        """Wake the watchers that follow the spec, and those that the previous one did not need."""
        for watcher in self._watchers:
            if watcher.follows_spec or watcher.is_dormant():
                watcher.due.set()

    async def after_pass(self, spec: NodeSpec, outcome: Outcome) -> None:
        """Tell the watchers of a reconcile pass, before its outcome is reported."""
        for watcher in self._watchers:
            if outcome.applied and watcher.follows_changes:
                watcher.due.set()
        await self[ConditionWatcher].expect(
            spec, outcome, keeps_failing=lambda: ConditionWatcher.name in self.supervisor.failing
        )

    async def _supervise(self, watcher: HostWatcher) -> None:
        async def check() -> None:
            if watcher.waits_at_boot:
                await self.boot.wait_until_over()
            await watcher.thread.run(watcher.check_and_report())

        try:
            await self.supervisor.run(watcher, check)
        finally:
            watcher.thread.close()

    def _report_failures(self) -> None:
        warnings = []
        for name, error in sorted(self.supervisor.failing.items()):
            message = f"the watcher {name} keeps failing: {quoted('its error', error[:MAX_ERROR_CHARS])}"
            warnings.append(WATCHER_FAILED.check(message, parameter=name))
        self._report.warn("supervisor", tuple(warnings))
