"""Repeat the preflight checks whose result the host's owner can change at any time, for `kfctl doctor`."""

from __future__ import annotations

from kubefort_agent.core.watchers.watcher import HostWatcher
from kubefort_agent.features.preflight.in_force import REPEATED


class SettingsWatcher(HostWatcher):
    name = "host-settings"
    delay_s = 30.0
    interval_s = 30.0

    async def check(self) -> None:
        """Report each check on its own, so that an error hides no other. Results stay while the host takes a change."""
        spec = self._spec()
        errors = []
        ignored = spec.ignored_checks if spec else ()
        for name, checker in REPEATED.items():
            try:
                found = await checker(self._host, spec) if spec and spec.reaches("node") else []
            except Exception as error:  # noqa: BLE001 - raised below
                errors.append(error)
            else:
                if self._report.converged and self._spec() is spec:
                    self._report.warn(name, tuple(each.unless_ignored(ignored) for each in found))
        if errors and self._report.converged:
            raise errors[0]
