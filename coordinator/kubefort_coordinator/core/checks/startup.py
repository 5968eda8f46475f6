"""Decide from a host's reports whether a change has broken it, or whether it is only slow. This module does no I/O.

A slow host takes long, but it makes progress, and its components exit only while something that they need is missing.
So a host has failed if a component keeps exiting although everything that it needs is healthy, or if nothing changes.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from kubefort.model.hosts import reasons
from kubefort.model.hosts.status import Condition, NodeStatus
from kubefort.model.reports.crash_signatures import explain
from kubefort.model.text import quoted

CRASH_LOOP_S = 60.0
"""How long a component may keep exiting, for example because its predecessor still has the port."""
MIN_RESTARTS = 2
STALLED_S = 300.0
"""How long a host may make no progress. kubeadm waits four minutes for the control plane."""

START_ORDER = ("containerd", "kubelet", "etcd", "kube-apiserver")
"""Each of these components may need the ones before it. Any other component may need all of them."""


@dataclass
class StartupWatch:
    """What one host has reported since a change. Times are monotonic seconds."""

    _states: set[object] = field(default_factory=set)
    _progress: float | None = None
    _counts: dict[str, int] = field(default_factory=dict)
    _restarts: dict[str, list[float]] = field(default_factory=dict)

    def failure(self, status: NodeStatus | None, waiting_for: str, now: float) -> str:
        """Take a report of a host that is not healthy yet, and return why it has failed, or "" to keep waiting.

        `status` is None if nothing is known about the host in its new state. That time does not count.
        """
        if status is None:
            self._progress = None
            return ""
        unhealthy = sorted((condition for condition in status.conditions if not condition.ok), key=_rank)
        causes = [each for each in unhealthy if _rank(each) == _rank(unhealthy[0])]
        if causes and all(cause.unknown for cause in causes):  # the agent reports a failure if the timeouts persist
            self._progress = None
            return ""
        counts = self._counts
        self._counts = {k: v for k, v in self._counts.items() if _is_ok(status, k)}
        for each in causes:
            signature = explain(each.name, each.log)
            if each.restarts is None or (signature is not None and signature.indirect):
                continue
            self._counts[each.name] = each.restarts
            times = self._restarts.setdefault(each.name, [])
            if each.restarts > counts.get(each.name, each.restarts):
                times.append(now)
            if len(times) >= MIN_RESTARTS and times[-1] - times[0] >= CRASH_LOOP_S:
                return f"{each.name} keeps exiting{_explanation(each)}"
        first = status.pending[0] if status.pending else None
        state = (frozenset(each.name for each in unhealthy), first and first.resource)
        working = first is not None and first.reason in (reasons.APPLYING, reasons.COMPARING)  # each step has a timeout
        if self._progress is None or working or state not in self._states:
            self._progress = now
        self._states.add(state)
        if now - self._progress < STALLED_S:
            return ""
        if causes and not first:
            return f"{causes[0].name} is still unhealthy after {STALLED_S:.0f} s{_explanation(causes[0])}"
        return f"no progress for {STALLED_S:.0f} s while waiting for {waiting_for}"


def _rank(condition: Condition) -> int:
    return START_ORDER.index(condition.name) if condition.name in START_ORDER else len(START_ORDER)


def _is_ok(status: NodeStatus, name: str) -> bool:
    """Return whether the component is healthy now. One that crashes soon after it starts can be, briefly."""
    return any(condition.name == name and condition.ok for condition in status.conditions)


def _explanation(condition: Condition) -> str:
    signature = explain(condition.name, condition.log)
    cause = f": {signature.summary}" if signature else ""
    return f"{cause} {quoted('last log line', condition.log[-1])}" if condition.log else f": {condition.message}"
