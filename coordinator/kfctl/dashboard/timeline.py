"""Arrange the phases of an operation host by host, and add up where the time went. Does no I/O.

A step is all phases with one name. A phase that acts on a batch counts once for its step, and in full for each host of
the batch, because the coordinator records no separate times for them.
"""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Sequence

from kubefort.model.operations.operation import OperationState, PhaseState

from kfctl.dashboard import paging
from kfctl.dashboard.paging import Data, Params

SLOWEST = 7
MAX_PHASES = 100
"""The most phases that one row lists."""


def summary(operation: OperationState, now: float) -> Data:
    """Describe an operation without its phases. `now` is a Unix time on the coordinator's clock."""
    end = now if operation.status == "running" else operation.ended
    current = next((phase for phase in operation.phases if phase.status == "running"), None)
    waiting = f": waiting for {current.waiting_for}" if current and current.waiting_for else ""
    return {
        "id": operation.id,
        "title": operation.title,
        "status": operation.status,
        "created": operation.created,
        "seconds": max(0.0, end - operation.created),
        "done": operation.earlier_phases + sum(phase.status == "done" for phase in operation.phases),
        "total": operation.earlier_phases + len(operation.phases) + operation.later_phases,
        "current": current.title + waiting if current else "",
        "requestedBy": operation.requested_by,
        "after": operation.after,
        "error": operation.error,
        "hint": operation.hint,
    }


def timeline(operation: OperationState, now: float, params: Params) -> Data:
    """Return the totals by step, the slowest hosts, and one page of rows: by default, that of the current phase."""
    end = now if operation.status == "running" else operation.ended
    lanes = defaultdict[str, list[PhaseState]](list)
    steps = defaultdict[str, list[float]](list)
    for phase in operation.phases:
        for host in (phase.host,) if phase.host else phase.batch or ("",):
            lanes[host].append(phase)
        if phase.started:
            steps[phase.name].append(_seconds(phase, end))
    shared = lanes.pop("", [])
    totals = {host: sum(_seconds(each, end) for each in phases) for host, phases in lanes.items()}
    by_time = sorted(totals, key=totals.__getitem__, reverse=True)
    hosts = [host for host in (by_time if params.get("sort") == "slowest" else lanes) if paging.matches(params, host)]
    active = (at for at, host in enumerate(hosts) if any(each.status in ("running", "failed") for each in lanes[host]))
    current = 1 if params.get("sort") else next(active, 0) // paging.SIZE + 1
    shown, page = paging.cut(hosts, paging.number(params, current))

    # The axis spans only the hosts of this page. Among thousands, each would otherwise be thinner than a pixel.
    spanned = [each for host in shown for each in lanes[host]] + (shared if len(shown) == len(lanes) else [])
    spans = [(each.started, each.started + _seconds(each, end)) for each in spanned if each.started]
    rows = [_row(host, lanes[host], end) for host in shown]
    return {
        "steps": [
            {"name": name, "seconds": sum(times), "runs": len(times)}
            for name, times in sorted(steps.items(), key=lambda step: -sum(step[1]))
        ],
        "idle": max(0.0, end - operation.created - sum(map(sum, steps.values()))),
        "slowest": [
            {"host": host, "seconds": totals[host], "step": max(lanes[host], key=lambda p: _seconds(p, end)).name}
            for host in by_time[:SLOWEST]
            if totals[host]
        ],
        "median": statistics.median([each for each in totals.values() if each] or [0.0]),
        "start": min((span[0] for span in spans), default=0.0),
        "end": max((span[1] for span in spans), default=0.0),
        "rows": [_row("", shared, end), *rows] if shared and not params.get("q") else rows,
        "page": page,
    }


def _seconds(phase: PhaseState, end: float) -> float:
    """Return the run time of a phase. One that a resume has reset keeps its start, but is not running."""
    if not phase.started or phase.status == "pending":
        return 0.0
    return max(0.0, (phase.ended or end) - phase.started)


def _row(host: str, phases: Sequence[PhaseState], end: float) -> Data:
    statuses = {phase.status for phase in phases}
    return {
        "host": host,
        "status": next(each for each in ("failed", "running", "pending", "done") if each in statuses),
        "seconds": sum(_seconds(phase, end) for phase in phases),
        "omitted": max(0, len(phases) - MAX_PHASES),
        "phases": [
            {
                "name": phase.name,
                "title": phase.title,
                "status": phase.status,
                "started": phase.started,
                "seconds": _seconds(phase, end),
                "waitingFor": phase.waiting_for,
                "warnings": phase.warnings,
            }
            for phase in phases[:MAX_PHASES]
        ],
    }
