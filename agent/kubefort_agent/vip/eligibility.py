"""Decide whether this host is eligible to hold the VIP. Without a health check, it is always eligible."""

from __future__ import annotations

import ssl

from kubefort.model.vip import HealthStatus, VipHealth

from kubefort_agent.vip.health import HealthState, Probe
from kubefort_agent.vip.realtime import log


class Eligibility:
    """Runs the health check and reports the result in `healthy`. See Probe for `deadline`, `fileno`, `wants_write`."""

    def __init__(self) -> None:
        self._probe: Probe | None = None
        self._state: HealthState | None = None
        self.warning = ""

    @property
    def healthy(self) -> bool:
        return self._state is None or self._state.healthy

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
            self._state = None
            return
        previous, self._state = self._state, HealthState(settings.rise, settings.fall)
        if previous is not None:
            self._state.healthy, self._state.last = previous.healthy, previous.last
        try:
            self._probe = Probe(settings, now)
        except (OSError, ssl.SSLError, ValueError) as error:
            self.warning = f"cannot run the health check: {error}"
            log(4, self.warning)
            self._state.healthy = False

    def step(self, now: float, ready: bool) -> str:
        """Advance the health check. Return a message if the health state changed, otherwise an empty string."""
        if self._probe is None or self._state is None:
            return ""
        before = self._state.healthy
        result = self._probe.step(now, ready)
        if result is None or self._state.add(result) == before:
            return ""
        return f"health check {'failed' if before else 'passed'}: {result.reason}"

    def status(self) -> HealthStatus:
        return self._state.status() if self._state else HealthStatus(healthy=True, reason="not checked")
