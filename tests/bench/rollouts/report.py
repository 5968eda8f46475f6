"""Describe a cluster for a person who has to find out why it failed."""

from pathlib import Path

import msgspec

from tests.bench.rollouts.history import History, PodState
from tests.bench.rollouts.judge import Verdict

MAX_LINES = 150


def _condition(pod: PodState) -> str:
    if pod.is_gone:
        return "gone"
    if pod.is_terminating:
        return "terminating"
    if not pod.node:
        return "pending"
    if pod.crashed == pod.time:
        return f"crashed on {pod.node}"
    return f"{'ready' if pod.is_ready else 'not ready'} on {pod.node}"


def _events(history: History, subjects: set[str]) -> list[tuple[float, str]]:
    """Return the changes of hosts and nodes, and of the pods of the workloads `subjects`."""
    events = [(change.time, f"host {change.host}: {change.kind}") for change in history.changes]
    events += [(state.time, f"host {state.key} has the settings {list(state.names)}") for state in history.settings]
    events += [(guard.time, f"{guard.key} refuses {guard.refuses}") for guard in history.guards]
    states = [
        (node.time, f"node {node.key}", "cordoned" if node.is_cordoned else "schedulable") for node in history.nodes
    ]
    for workload in history.workloads:
        if workload.key in subjects:
            states.append((workload.time, workload.key, f"generation {workload.generation}, wants {workload.wants}"))
    pods = [pod for pod in history.pods if pod.workload in subjects]
    states += [(pod.time, f"pod {pod.name}", _condition(pod)) for pod in pods]
    names = {pod.name for pod in pods}
    for removal in history.removals:
        if removal.pod in names:
            states.append((removal.time, f"removal of {removal.pod}", f"HTTP {removal.code}"))
    latest: dict[str, str] = {}
    for time, name, state in states:
        if latest.get(name) != state or state.startswith("HTTP 2"):
            latest[name] = state
            events.append((time, f"{name}: {state}"))
    return events


def timeline(directory: Path, history: History, subjects: set[str]) -> list[str]:
    """Return what kfctl said and what the API recorded, in seconds since the first plan."""
    events = [(time, f"  api: {text}") for time, text in _events(history, subjects)]
    for line in (directory / "kfctl.log").read_text().splitlines():
        time, _, text = line.partition(" ")
        events.append((float(time), text))
    events.sort(key=lambda event: event[0])
    began = history.runs[0].planned
    return [f"{time - began:7.1f} {text}" for time, text in events]


def describe(directory: Path, history: History, verdict: Verdict) -> str:
    """Return the offences, the scenario and the timeline. The timeline is also saved, in full, as timeline.log."""
    began = history.runs[0].planned
    lines = [f"{offence.figure} at {offence.time - began:.1f} s: {offence.message}" for offence in verdict.offences]
    lines.append(f"scenario: {msgspec.json.format((directory / 'scenario.json').read_text(), indent=0)}")
    everything = timeline(directory, history, {pod.workload for pod in history.pods})
    (directory / "timeline.log").write_text("\n".join(everything))
    subjects = {offence.subject for offence in verdict.offences}
    if verdict.hosts_broken > 1:
        subjects.update(history.bad_version_victims)
    events = timeline(directory, history, subjects)
    if len(events) > MAX_LINES:
        half = MAX_LINES // 2
        events[half:-half] = ["    ..."]
    return "\n".join([*lines, *events, f"all events are in {directory / 'timeline.log'}"])
