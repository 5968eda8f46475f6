"""Arrange the phases of an operation host by host, and add up where the time went. Does no I/O.

A step is all phases with one name. A phase that acts on a batch counts once for its step, and in full for each host of
the batch, because the coordinator records no separate times for them.
"""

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
    phases_by_host = _phases_by_host(operation)
    cluster_phases = [phase for phase in operation.phases if not phase.host and not phase.batch]
    seconds_by_host = {host: _total_seconds(phases, end) for host, phases in phases_by_host.items()}
    slowest_first = sorted(seconds_by_host, key=lambda host: seconds_by_host[host], reverse=True)

    hosts = slowest_first if params.get("sort") == "slowest" else list(phases_by_host)
    hosts = [host for host in hosts if paging.matches(params, host)]
    default_page = 1 if params.get("sort") else _page_of_active_host(hosts, phases_by_host)
    shown_hosts, page = paging.cut(hosts, paging.number(params, default_page))
    rows = [_row(host, phases_by_host[host], end) for host in shown_hosts]
    # The phases of the whole cluster get a first row without a host name, unless the user searches ("q") for hosts.
    if cluster_phases and not params.get("q"):
        rows.insert(0, _row("", cluster_phases, end))

    # The axis spans only the hosts of this page. Among thousands, each would otherwise be thinner than a pixel.
    axis_phases = [phase for host in shown_hosts for phase in phases_by_host[host]]
    # If the page shows every host, the axis spans the whole operation.
    if len(shown_hosts) == len(phases_by_host):
        axis_phases += cluster_phases
    axis_start, axis_end = _time_span(axis_phases, end)

    steps = _steps(operation, end)
    busy_seconds = sum(step["seconds"] for step in steps)
    started_hosts = [host for host in slowest_first if seconds_by_host[host]]
    host_seconds = [seconds_by_host[host] for host in started_hosts]
    return {
        "steps": steps,
        "idle": max(0.0, end - operation.created - busy_seconds),
        "slowest": [_slow_host(host, phases_by_host[host], end) for host in started_hosts[:SLOWEST]],
        "median": statistics.median(host_seconds) if host_seconds else 0.0,
        "start": axis_start,
        "end": axis_end,
        "rows": rows,
        "page": page,
    }


def _phases_by_host(operation: OperationState) -> dict[str, list[PhaseState]]:
    """Group the phases that act on hosts. A phase that acts on a batch is listed for each host of the batch."""
    phases_by_host: dict[str, list[PhaseState]] = defaultdict(list)
    for phase in operation.phases:
        hosts = (phase.host,) if phase.host else phase.batch
        for host in hosts:
            phases_by_host[host].append(phase)
    return phases_by_host


def _page_of_active_host(hosts: list[str], phases_by_host: dict[str, list[PhaseState]]) -> int:
    """Return the number of the page with the first host that has a running or failed phase, or else 1."""
    for position, host in enumerate(hosts):
        if any(phase.status in ("running", "failed") for phase in phases_by_host[host]):
            return position // paging.SIZE + 1
    return 1


def _steps(operation: OperationState, end: float) -> list[Data]:
    """Return the total time and the number of runs of each step that has started, the longest first."""
    run_times: dict[str, list[float]] = defaultdict(list)
    for phase in operation.phases:
        if phase.started:
            run_times[phase.name].append(_seconds(phase, end))
    steps: list[Data] = [{"name": name, "seconds": sum(times), "runs": len(times)} for name, times in run_times.items()]
    return sorted(steps, key=lambda step: step["seconds"], reverse=True)


def _slow_host(host: str, phases: Sequence[PhaseState], end: float) -> Data:
    longest_phase = max(phases, key=lambda phase: _seconds(phase, end))
    return {"host": host, "seconds": _total_seconds(phases, end), "step": longest_phase.name}


def _time_span(phases: Sequence[PhaseState], end: float) -> tuple[float, float]:
    """Return the earliest start and the latest end of the phases as Unix times, or zeros if none has started."""
    started = [phase for phase in phases if phase.started]
    if not started:
        return 0.0, 0.0
    earliest = min(phase.started for phase in started)
    latest = max(phase.started + _seconds(phase, end) for phase in started)
    return earliest, latest


def _total_seconds(phases: Sequence[PhaseState], end: float) -> float:
    return sum(_seconds(phase, end) for phase in phases)


def _seconds(phase: PhaseState, end: float) -> float:
    """Return the run time of a phase, up to the Unix time `end` if it has not ended.

    A phase that a resume has reset is "pending" but keeps its start time. It counts as not started.
    """
    if not phase.started or phase.status == "pending":
        return 0.0
    return max(0.0, (phase.ended or end) - phase.started)


def _row(host: str, phases: Sequence[PhaseState], end: float) -> Data:
    """Return a host's row. `host` is "" for the row of the phases that act on no particular host."""
    statuses = {phase.status for phase in phases}
    most_urgent_status = next(status for status in ("failed", "running", "pending", "done") if status in statuses)
    return {
        "host": host,
        "status": most_urgent_status,
        "seconds": _total_seconds(phases, end),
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
