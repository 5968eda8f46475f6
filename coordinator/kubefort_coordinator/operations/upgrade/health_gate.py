"""The health gate between upgrade batches: wait until the cluster stays healthy, or pause the operation."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from datetime import datetime
from typing import ClassVar

from kubefort.errors import Unavailable
from kubefort.model import windows
from kubefort.model.operation import GateSettings

from kubefort_coordinator.clients.kubernetes.metrics import Requests
from kubefort_coordinator.cluster import cordon
from kubefort_coordinator.cluster.health import health_gates
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.phase import DONE, Outcome, Pause, Phase, Wait
from kubefort_coordinator.state.records import HealthBaseline
from kubefort_coordinator.util.text import format_names

POLL_INTERVAL_S = 2.0
INITIAL_POLL_INTERVAL_S = 0.5
"""The initial poll interval while the cluster is unhealthy, usually because a pod is still starting."""


@dataclass
class GateState:
    """A gate's progress, in monotonic seconds. It is lost when the coordinator restarts.

    Attributes:
        begun: When the gate first polled.
        next: When to poll again.
        waits: What the last poll found to wait for.
        healthy_since: When the cluster became healthy; None while it is unhealthy.
        requests: The API servers' request counters at `healthy_since`.
    """

    begun: float | None = None
    next: float = 0.0
    waits: str = ""
    healthy_since: float | None = None
    requests: dict[str, Requests] = field(default_factory=dict)


@dataclass(frozen=True)
class HealthGate(Phase):
    """Wait for a healthy cluster before upgrading `hosts`, unless they run `version`. A final gate has no `hosts`."""

    hosts: tuple[str, ...] = ()
    version: str = ""
    settings: GateSettings = field(default_factory=GateSettings)
    reboot: bool = False
    watch: GateState = field(default_factory=GateState, compare=False, repr=False)
    name: ClassVar[str] = "gate"
    deadline: ClassVar[float] = 30 * 86400.0

    @property
    def batch(self) -> tuple[str, ...]:
        return self.hosts

    @property
    def title(self) -> str:
        before = (
            f" before {'rebooting' if self.reboot else 'upgrading'} {format_names(self.hosts)}" if self.hosts else ""
        )
        return f"Check cluster health{before}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if self.hosts and all(self._is_done(coordinator, name) for name in self.hosts):
            return DONE
        if opening := self._opening(coordinator):
            return Wait(f"the maintenance window that opens on {opening:%A at %H:%M}", 30.0)
        watch, now = self.watch, coordinator.monotonic()
        if watch.begun is None:
            watch.begun = now
        if now >= watch.next:  # not on every state change, because listing all objects is expensive
            watch.waits = await self._poll(coordinator)
            after = coordinator.monotonic()
            due = (
                after + INITIAL_POLL_INTERVAL_S + (now - watch.begun) / 10
                if watch.healthy_since is None
                else watch.healthy_since + self.settings.settle_s
            )
            watch.next = min(due, after + POLL_INTERVAL_S)
        if not watch.waits:
            return DONE
        if now - watch.begun < self.settings.timeout_s + self.settings.settle_s:
            return Wait(watch.waits, max(0.0, watch.next - coordinator.monotonic()))
        resume, start = ("operation resume ID", "node reboot") if self.reboot else ("upgrade resume", "upgrade apply")
        return Pause(
            f"the cluster is not healthy after {self.settings.timeout_s:.0f} s: still waiting for {watch.waits}",
            f"run `kfctl doctor` and `kubectl get pods -A`, fix the problem, then run `kfctl {resume}`; "
            f"to skip a health check, re-run `kfctl {start}` with --ignore-gates NAME",
        )

    def _is_done(self, coordinator: Coordinator, name: str) -> bool:
        if self.reboot:
            return coordinator.records.require_host(name).reboot.step == "done"
        return coordinator.hosts.has_version(name, self.version)

    def _opening(self, coordinator: Coordinator) -> datetime | None:
        if not self.hosts or self.watch.begun is not None:
            return None
        allowed = [windows.parse(text) for text in self.settings.windows]
        return windows.next_opening(allowed, datetime.fromtimestamp(coordinator.clock()))

    async def _poll(self, coordinator: Coordinator) -> str:
        try:
            return await self._waits(coordinator)
        except Unavailable as error:
            self.watch.healthy_since = None
            return error.message

    async def _waits(self, coordinator: Coordinator) -> str:
        record, watch, ignored = coordinator.records.require_cluster(), self.watch, self.settings.ignored
        for host in map(coordinator.records.require_host, self.hosts if self.reboot else ()):
            if host.cordon and not cordon.is_away(coordinator, host):  # since a pause; pods may be waiting for it
                await cordon.release(coordinator, host.name)
        before = record.health_baseline or HealthBaseline()
        checks = (
            condition(coordinator, before) for name, condition in health_gates.CONDITIONS.items() if name not in ignored
        )
        if wait := next(filter(None, await asyncio.gather(*checks)), ""):
            watch.healthy_since = None
            return wait
        if self.settings.command and (wait := await health_gates.command(self.settings.command, self.hosts)):
            watch.healthy_since = None
            return wait
        counted, polled_at = "errors" not in ignored, coordinator.monotonic()
        if watch.healthy_since is None:
            watch.healthy_since = polled_at  # measured between metrics requests, regardless of their latency
            if counted:
                watch.requests = await health_gates.requests(coordinator)
        if polled_at - watch.healthy_since < self.settings.settle_s:
            return "the cluster to stay healthy"
        wait = health_gates.errors(await health_gates.requests(coordinator), watch.requests, before) if counted else ""
        watch.healthy_since = None if wait else watch.healthy_since
        return wait
