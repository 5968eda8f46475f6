"""Repeat the preflight checks whose result the host's owner can change at any time, for `kfctl doctor`."""

from kubefort_agent.core.watchers.watcher import HostWatcher
from kubefort_agent.features.preflight.in_force import REPEATED


class SettingsWatcher(HostWatcher):
    name = "host-settings"
    waits_at_boot = True
    delay_s = 30.0
    interval_s = 60.0

    async def check(self) -> None:
        """Run and report each check separately, so that an exception in one does not hide the others.

        While the host is applying a change, the previous results stay and exceptions are dropped.
        """
        spec = self._spec()
        ignored = spec.ignored_checks if spec else ()
        errors = []
        for name, checker in REPEATED.items():
            try:
                failed = await checker(self._host, spec) if spec and spec.reaches("node") else []
            except Exception as error:  # noqa: BLE001 - raised below
                errors.append(error)
                continue
            is_spec_unchanged = self._spec() is spec
            if self._report.converged and is_spec_unchanged:
                self._report.warn(name, tuple(check.unless_ignored(ignored) for check in failed))
        if errors and self._report.converged:
            raise errors[0]
