"""Repeat the preflight checks whose result the host's owner can change at any time, for `kfctl doctor`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from kubefort import findings
from kubefort.errors import describe
from kubefort.model.spec import NodeSpec
from kubefort.model.status import Check
from kubefort.model.text import quoted
from kubefort.system import log

from kubefort_agent.core.reconcile.report import Report
from kubefort_agent.features.preflight.in_force import REPEATED
from kubefort_agent.system import Host

INTERVAL_S = 30.0

_log = log.get("settingswatch")


class SettingsWatch:
    def __init__(self, report: Report, spec: Callable[[], NodeSpec | None], root: Path) -> None:
        self._report, self._spec, self._host = report, spec, Host(root)
        self._failures: dict[str, int] = {}

    async def run(self) -> None:
        """Check periodically until cancelled."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            await self.check()

    async def check(self) -> None:
        """Check once. The last result stays while the host takes a change, and the first time that a check raises."""
        spec = self._spec()
        self._host.clear_caches()
        for name, checker in REPEATED.items():
            found: list[Check] = []
            failures = self._failures.pop(name, 0)
            if spec is not None and spec.reaches("node"):
                try:
                    found = await checker(self._host, spec)
                except Exception as error:  # noqa: BLE001 - an odd file of the host's owner must not end the agent
                    self._failures[name] = failures + 1
                    if not failures:  # a service may be restarting
                        _log.warning("cannot check", check=name, error=describe(error))
                        continue
                    message = f"cannot run the check {name}: {quoted('its error', describe(error))}"
                    found = [findings.WATCHER_FAILED.check(message)]
                if not self._report.converged or self._spec() is not spec:
                    continue
            self._report.warn(name, tuple(found))
