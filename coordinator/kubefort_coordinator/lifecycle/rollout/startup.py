"""Decide from a host's reports whether a change has broken it, or whether it is only slow. This module does no I/O.

A slow host takes long, but it makes progress, and its components exit only while something that they need is missing.
So a host has failed if a component keeps exiting although everything that it needs is healthy, or if nothing changes.
One good report proves nothing, because a component that keeps exiting can pass a probe in between.
"""

import math
from dataclasses import dataclass, field
from typing import NamedTuple

from kubefort.model.hosts import reasons
from kubefort.model.hosts.status import Condition, NodeStatus
from kubefort.model.reports.crash_signatures import explain
from kubefort.model.text import quoted

CRASH_LOOP_S = 60.0
"""How long a component may keep exiting, for example because its predecessor still has the port."""
MIN_RESTARTS = 2
STALLED_S = 300.0
"""How long a host may make no progress. kubeadm waits four minutes for the control plane."""
STABLE_S = 5.0
"""How long the same process of each component must stay healthy. The agent probes a new process every second."""
UNIDENTIFIED_FACTOR = 2.5
"""Extends STABLE_S beyond the next probe of an agent that identifies no process, and probes every ten seconds."""
MAX_HEALTHY_EXITS = 3
"""How often a component may exit after it was healthy. What it needs to start was there, so waiting does not help."""

START_ORDER = ("containerd", "kubelet", "etcd", "kube-apiserver")
"""Each of these components may need the ones before it. Any other component may need all of them."""


class ChangeVerdict(NamedTuple):
    """The state of a host or its pods after a change or a revert. Both fields are None on success.

    Attributes:
        wait: What is still missing.
        failure: Why waiting any longer will not help; None if it may.
    """

    wait: str | None = None
    failure: str | None = None


class _StartupState(NamedTuple):
    """How far a host has come: its unhealthy components, and the next resource that it must apply, if any."""

    unhealthy: frozenset[str]
    next_resource: str | None


@dataclass
class StartupWatch:
    """What one host has reported since a change. Times are monotonic seconds.

    Attributes:
        _seen_states: Only a state that is not among these is progress, so that a loop is none.
        _last_progress: None while the clock is stopped, because nothing is known.
        _restart_counts: Component → the restart count against which its next report is compared.
        _restart_times: Component → when it was seen to have restarted.
    """

    _seen_states: set[_StartupState] = field(default_factory=set)
    _last_progress: float | None = None
    _restart_counts: dict[str, int] = field(default_factory=dict)
    _restart_times: dict[str, list[float]] = field(default_factory=dict)

    def observe(self, status: NodeStatus | None, waiting_for: str, now: float) -> str | None:
        """Take a report of a host that is not healthy yet, and return why it has failed, or None to keep waiting.

        `status` is None if nothing is known about the host in its new state. That time does not count.
        """
        if status is None:
            self._last_progress = None
            return None
        if rejected := status.pending_with(reasons.KERNEL_SETTING_FAILED):
            return rejected[0].message
        causes = _root_causes(status)
        if causes and all(cause.unknown for cause in causes):  # the agent reports a failure if the timeouts persist
            self._last_progress = None
            return None

        if crashing := self._track_restarts(status, causes, now):
            return f"{crashing.name} keeps exiting{_explanation(crashing)}"
        without_progress_s = self._track_progress(status, now)
        if without_progress_s < STALLED_S:
            return None
        if causes and not status.pending:
            return f"{causes[0].name} is still unhealthy after {STALLED_S:.0f} s{_explanation(causes[0])}"
        return f"no progress for {STALLED_S:.0f} s while waiting for {waiting_for}"

    def _track_restarts(self, status: NodeStatus, causes: list[Condition], now: float) -> Condition | None:
        """Note which of the `causes` have restarted since the last report. Return one that is in a crash loop."""
        previous_counts = self._restart_counts
        # Forget the counts of unhealthy components: restarts while something else was the cause must not count.
        self._restart_counts = {name: count for name, count in previous_counts.items() if _is_ok(status, name)}
        for cause in causes:
            signature = explain(cause.name, cause.log)
            blames_another_component = signature is not None and signature.indirect
            if cause.restarts is None or blames_another_component:
                continue
            self._restart_counts[cause.name] = cause.restarts
            times = self._restart_times.setdefault(cause.name, [])
            if cause.name in previous_counts and cause.restarts > previous_counts[cause.name]:
                times.append(now)
            if len(times) >= MIN_RESTARTS and times[-1] - times[0] >= CRASH_LOOP_S:
                return cause
        return None

    def _track_progress(self, status: NodeStatus, now: float) -> float:
        """Note whether the report shows progress. Return the seconds since the last progress."""
        unhealthy = frozenset(condition.name for condition in status.conditions if not condition.ok)
        if status.pending:
            next_step = status.pending[0]
            state = _StartupState(unhealthy, next_step.resource)
            # A step that the agent is working on has a timeout of its own.
            is_working = next_step.reason in (reasons.APPLYING, reasons.COMPARING)
        else:
            state = _StartupState(unhealthy, None)
            is_working = False
        if self._last_progress is None or is_working or state not in self._seen_states:
            self._last_progress = now
        self._seen_states.add(state)
        return now - self._last_progress


class _HealthyRun(NamedTuple):
    """A process of a component, and the monotonic time since which it has been healthy."""

    process: str
    since: float


@dataclass
class StabilityWatch:
    """For how long the components of one host have been healthy since a change. Times are monotonic seconds.

    Attributes:
        _runs: Component → its current run, if it is healthy.
        _new_processes: Component → each of its processes since the change → when that was first seen healthy.
        _last_exits: Component → its last report with a log.
    """

    _runs: dict[str, _HealthyRun] = field(default_factory=dict)
    _new_processes: dict[str, dict[str, float]] = field(default_factory=dict)
    _last_exits: dict[str, Condition] = field(default_factory=dict)

    @classmethod
    def before_change(cls, status: NodeStatus | None) -> StabilityWatch:
        """Return a watch that does not wait for the processes in `status`, as long as the change leaves them alone."""
        watch = cls()
        for condition in status.conditions if status else ():
            if condition.ok and condition.process:
                watch._runs[condition.name] = _HealthyRun(condition.process, -math.inf)
        return watch

    def observe(self, status: NodeStatus, now: float) -> None:
        """Take a report of the host in its new state."""
        runs = {}
        for condition in status.conditions:
            if condition.log:
                self._last_exits[condition.name] = condition
            if not condition.ok:
                continue
            run = self._runs.get(condition.name)
            if run is None or run.process != condition.process:
                run = _HealthyRun(condition.process, now)
                self._new_processes.setdefault(condition.name, {}).setdefault(condition.process, now)
            runs[condition.name] = run
        self._runs = runs

    def unproven(self, now: float) -> str | None:
        """Return a healthy component whose process has yet to stay healthy for long enough, or None."""
        is_any_identified = any(run.process for run in self._runs.values())
        required_s = STABLE_S if is_any_identified else STABLE_S * UNIDENTIFIED_FACTOR
        return next((name for name, run in self._runs.items() if now - run.since < required_s), None)

    def failure(self, now: float) -> str | None:
        """Return why the host has failed if a component keeps exiting soon after it is healthy, or else None."""
        for name in sorted(self._new_processes, key=_start_position):
            first_seen = self._new_processes[name]
            run = self._runs.get(name)
            has_settled = run is not None and now - run.since >= STABLE_S
            if len(first_seen) <= MAX_HEALTHY_EXITS or has_settled:
                continue
            if name in self._last_exits:
                return f"{name} keeps exiting{_explanation(self._last_exits[name])}"
            # The agent reads the log only after some seconds, and a revert would end its chance.
            if now - min(first_seen.values()) >= CRASH_LOOP_S:
                return f"{name} keeps exiting"
        return None


def _root_causes(status: NodeStatus) -> list[Condition]:
    """Return the unhealthy components that come first in START_ORDER. The others may only be waiting for them."""
    unhealthy = [condition for condition in status.conditions if not condition.ok]
    if not unhealthy:
        return []
    earliest = min(_start_position(condition.name) for condition in unhealthy)
    return [condition for condition in unhealthy if _start_position(condition.name) == earliest]


def _start_position(component: str) -> int:
    return START_ORDER.index(component) if component in START_ORDER else len(START_ORDER)


def _is_ok(status: NodeStatus, name: str) -> bool:
    """Return whether the component is healthy now. One that crashes soon after it starts can be, briefly."""
    return any(condition.name == name and condition.ok for condition in status.conditions)


def _explanation(condition: Condition) -> str:
    """Return the end of a failure message: the known cause and the last log line, or else the agent's message."""
    if not condition.log:
        return f": {condition.message}"
    signature = explain(condition.name, condition.log)
    cause = f": {signature.summary}" if signature else ""
    return f"{cause} {quoted('last log line', condition.log[-1])}"
