"""The phases that guard a rollout: the health baseline at its start, and the gate between its batches."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import ClassVar

from kubefort.errors import Unavailable
from kubefort.model import windows
from kubefort.model.operation import GateName, GateSettings
from kubefort.model.phases import GATE
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core.checks import health_gates, host_health
from kubefort_coordinator.core.clients.kubernetes.metrics import Requests
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Pause, Phase, Wait, wait_for_all
from kubefort_coordinator.core.phases import cordon
from kubefort_coordinator.core.state.records.documents import HealthBaseline, OperationRecord

POLL_INTERVAL_S = 2.0
INITIAL_POLL_INTERVAL_S = 0.5
"""The initial poll interval while the cluster is unhealthy, usually because a pod is still starting."""


@dataclass(frozen=True)
class CheckCluster(Phase):
    """Wait until hosts, nodes and etcd are healthy before changing anything, and record the health baseline.

    An operation clears the baseline when it begins, unless it continues the work of an earlier one.
    """

    ignored: tuple[GateName, ...] = ()
    name: ClassVar[str] = "check-cluster"
    title: ClassVar[str] = "Check the health of hosts, nodes and etcd"
    deadline: ClassVar[float] = 120.0
    timeout_hint: ClassVar[str] = (
        "run `kfctl doctor` and fix the problem; an upgrade of Kubernetes and a reboot can skip unreachable workers "
        "with --on-unreachable=skip"
    )

    async def run(self, coordinator: Coordinator) -> Outcome:
        hosts = [] if "nodes" in self.ignored else health_gates.participants(coordinator)
        checks = [check for name, check in health_gates.CONDITIONS.items() if name not in (*self.ignored, "pods")]
        waits = [host_health.health_blocker(coordinator, host.name) for host in hosts]
        if not any(waits):
            coordinator.node_sample.reset()
            waits = [await check(coordinator, HealthBaseline()) for check in checks]
        if any(waits):
            return wait_for_all(waits, 2.0)
        compared = not {"pods", "errors"} <= {*self.ignored}
        if compared and coordinator.records.require_cluster().health_baseline is None:
            coordinator.publisher.update_cluster(health_baseline=await health_gates.measure_baseline(coordinator))
        return DONE


@dataclass(frozen=True)
class RecordProblems(Phase):
    """Record what is already wrong with the cluster, which the gates then tolerate. Never waits for it to recover.

    The record belongs to the operation, so that a repair during a pause does not change what a resume tolerates.
    """

    ignored: tuple[GateName, ...] = ()
    name: ClassVar[str] = "record-health"
    title: ClassVar[str] = "Record the health of the cluster"

    async def run(self, coordinator: Coordinator) -> Outcome:
        found = await health_gates.measure_problems(coordinator, self.ignored)
        coordinator.records.put_operation(replace(_running_rollout(coordinator), tolerated_problems=found))
        skipped = ", ".join(found.unmeasured)
        return Done(f"these health checks got no answer, so the gates skip them: {skipped}") if skipped else DONE


def _running_rollout(coordinator: Coordinator) -> OperationRecord:
    """Return the running operation that has the phase RecordProblems. Two rollouts never run at the same time."""
    running = coordinator.records.running()
    return next(each for each in running if any(phase.name == RecordProblems.name for phase in each.state.phases))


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
    """Wait for the maintenance window and a healthy cluster before changing `hosts`. A final gate has no `hosts`.

    Attributes:
        previous: The batch before this gate, whose nodes it reads even in a large cluster.
        tolerant: Compare with what RecordProblems found, and not with the baseline of CheckCluster.
        done: Returns whether a host needs no change. If none of `hosts` needs one, the gate does not wait.
        uncordon: First release `hosts` if they are still cordoned since a pause. Pods may be waiting for them.
    """

    hosts: tuple[str, ...] = ()
    settings: GateSettings = field(default_factory=GateSettings)
    previous: tuple[str, ...] = ()
    tolerant: bool = False
    done: Callable[[str], bool] = field(default=lambda name: False, compare=False, repr=False)
    uncordon: bool = False
    watch: GateState = field(default_factory=GateState, compare=False, repr=False)
    name: ClassVar[str] = GATE
    deadline: ClassVar[float] = 30 * 86400.0
    guards: ClassVar[bool] = True

    @property
    def batch(self) -> tuple[str, ...]:
        return self.hosts

    @property
    def title(self) -> str:
        return "Check cluster health" + (f" before changing {format_names(self.hosts)}" if self.hosts else "")

    async def run(self, coordinator: Coordinator) -> Outcome:
        for name in self.previous if self.watch.begun is None else ():
            coordinator.node_sample.changing(name)
        if self.hosts and all(map(self.done, self.hosts)):
            return DONE
        if opening := self._opening(coordinator):
            return Wait(f"the maintenance window that opens on {opening:%A, %Y-%m-%d, at %H:%M}", 30.0, planned=True)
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
            return Wait(
                watch.waits, max(0.0, watch.next - coordinator.monotonic()), planned=watch.healthy_since is not None
            )
        return Pause(
            f"the cluster is not healthy after {self.settings.timeout_s:.0f} s: still waiting for {watch.waits}",
            "run `kfctl doctor` and `kubectl get pods -A`, fix the problem, then run "
            f"`kfctl operation resume {self.operation_id(coordinator)}`; "
            "to skip a health check, re-run the command with --ignore-gates NAME",
        )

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
        record, watch = coordinator.records.require_cluster(), self.watch
        for host in map(coordinator.records.require_host, self.hosts if self.uncordon else ()):
            if host.cordon and not cordon.is_away(coordinator, host):
                await cordon.release(coordinator, host.name)
        baseline = _running_rollout(coordinator).tolerated_problems if self.tolerant else record.health_baseline
        before = baseline or HealthBaseline()
        ignored = {*self.settings.ignored, *before.unmeasured}
        checks = (
            condition(coordinator, before) for name, condition in health_gates.CONDITIONS.items() if name not in ignored
        )
        if wait := next(filter(None, await asyncio.gather(*checks)), ""):
            watch.healthy_since = None
            return wait
        if self.settings.command and (
            wait := await health_gates.command_blocker(coordinator, self.settings, self.hosts)
        ):
            watch.healthy_since = None
            return wait
        counted, polled_at = "errors" not in ignored, coordinator.monotonic()
        if watch.healthy_since is None:
            watch.healthy_since = polled_at  # measured between metrics requests, regardless of their latency
            if counted:
                watch.requests = await health_gates.requests(coordinator)
        if polled_at - watch.healthy_since < self.settings.settle_s:
            return "the cluster to stay healthy"
        wait = (
            health_gates.errors_blocker(await health_gates.requests(coordinator), watch.requests, before)
            if counted
            else ""
        )
        watch.healthy_since = None if wait else watch.healthy_since
        return wait
