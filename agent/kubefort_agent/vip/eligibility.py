"""Decide whether this host is eligible to hold the VIP. Without a health check, it is always eligible."""

from __future__ import annotations

import ssl

from kubefort.model.vip import HealthStatus, VipHealth

from kubefort_agent.vip.health import HealthState, Probe
from kubefort_agent.vip.realtime import log


class Eligibility:
    """Runs the health check. See HealthState for the conclusions, and Probe for `deadline`, `fileno`, `wants_write`."""

    def __init__(self) -> None:
        self._probe: Probe | None = None
        self._state: HealthState | None = None
        self._status = HealthStatus(healthy=True, reason="not checked")
        self.warning = ""

    @property
    def down(self) -> bool:
        return self._state is not None and self._state.down

    @property
    def slow(self) -> bool:
        return not self._status.healthy and not self.down

    @property
    def deadline(self) -> float | None:
        return self._probe.deadline if self._probe else None

    @property
    def wants_write(self) -> bool:
        return self._probe is not None and self._probe.wants_write

    def fileno(self) -> int:
        return self._probe.fileno() if self._probe else -1

    def configure(self, settings: VipHealth | None, now: float) -> None:
        """Apply new health check settings. The current health state stays until the next result."""
        if self._probe is not None:
            self._probe.close()
        self._probe, self.warning = None, ""
        if settings is None:
            self._state, self._status = None, HealthStatus(healthy=True, reason="not checked")
            return
        self._state = self._state or HealthState(settings)
        self._state.settings = settings
        try:
            self._probe = Probe(settings, now)
        except (OSError, ssl.SSLError, ValueError) as error:
            self.warning = f"cannot run the health check: {error}"
            log(4, self.warning)
            self._state.down = True
        self._status = self._state.status(now)

    def step(self, now: float, ready: bool) -> str:
        """Advance the health check. Return a message if `down` or `slow` changed, otherwise an empty string."""
        if self._probe is None or self._state is None:
            return ""
        before = self.down, self.slow
        if (result := self._probe.step(now, ready)) is not None:
            self._state.add(now, result)
        if self._probe.responded:
            self._state.responded(now)
        self._status = self._state.status(now)
        if (self.down, self.slow) == before:
            return ""
        what = "failed" if self.down else "is slow to pass" if self.slow else "passed"
        return f"health check {what}: {self._status.reason}"

    def hopeless(self, now: float) -> bool:
        return self._state is not None and self._state.hopeless(now)

    def takeover_delay(self, now: float, *, harmless: bool, returning: bool) -> float | None:
        return self._state.takeover_delay(now, harmless=harmless, returning=returning) if self._state else None

    def status(self) -> HealthStatus:
        return self._status
