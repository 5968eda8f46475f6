"""Judge a history. This module imports nothing from Kubefort. docs/testing.md defines the figures."""

import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from tests.bench.rollouts.history import History, PodState, Run, before
from tests.bench.rollouts.scenario import CONTROL_PLANE
from tests.bench.rollouts.settings import SETTINGS, harm_of
from tests.bench.rollouts.stop_rules import (
    RACE_S,
    Cause,
    causes_of,
    has_consent,
    is_ignored,
    is_long_running,
    is_stable,
)

PREDICTS_STOP = re.compile(r"will stop|may stop|and then stop")
MAX_FALSE_ALARMS = 0.1
CHANGE_S = 1.0
"""No host restarts or boots in less time."""


@dataclass(frozen=True)
class Offence:
    """Something that counts towards a `figure` of the summary. `subject` is the workload that it concerns, or ""."""

    figure: str
    time: float
    message: str
    subject: str = ""


@dataclass
class Verdict:
    plans: int = 0
    stops: int = 0
    hosts_broken: int = 0
    offences: list[Offence] = field(default_factory=list)

    def count(self, figure: str) -> int:
        return sum(offence.figure == figure for offence in self.offences)


@dataclass(frozen=True)
class Outage:
    """The moment at which Kubefort took away `pod`, the last ready one of a workload that wants several."""

    time: float
    pod: PodState
    how: str


def judge(history: History) -> Verdict:
    verdict = _judge_settings(history) if history.applied else _judge_drains(history)
    verdict.offences += _chased_pods(history)
    for setting in history.lost_settings:
        verdict.offences.append(Offence("other_faults", history.runs[-1].ended, f"{setting} was lost"))
    return verdict


def _judge_drains(history: History) -> Verdict:
    """Judge an upgrade or a reboot."""
    verdict = Verdict(plans=sum(not run.is_resumed for run in history.runs))
    outages = _outages(history)
    for run in history.runs:
        own_outages = [outage for outage in outages if history.run_at(outage.time) is run]
        emptied = {offence.subject for offence in verdict.offences if offence.figure == "emptied"}
        verdict.offences += [
            offence for offence in _emptied(history, run, own_outages) if offence.subject not in emptied
        ]
        verdict.offences += _false_alarm(run, own_outages)
        verdict.offences += _zone_violations(history, run)
        if run.status != "succeeded":
            verdict.stops += 1
            verdict.offences += _judge_stop(history, run)
    broken = _broken_workers(history)
    verdict.hosts_broken = len(broken)
    if len(broken) > 1:
        message = f"a moved pod could show the bad version on {broken[0][1]}, yet it reached "
        message += ", ".join(host for _, host in broken[1:])
        verdict.offences.append(Offence("hosts_broken", broken[1][0], message))
    return verdict


def _judge_settings(history: History) -> Verdict:
    """Judge an apply, and the return to the old file. Their plans predict no drain, so they do not count as plans."""
    broken: dict[str, float] = {}
    for state in history.settings:
        if harm_of(state.names, is_worker=state.key != CONTROL_PLANE):
            broken.setdefault(state.key, state.time)
    verdict = Verdict(stops=sum(run.status != "succeeded" for run in history.runs), hosts_broken=len(broken))
    if len(broken) > 1:
        message = f"the bad setting has broken {', '.join(broken)}"
        verdict.offences.append(Offence("hosts_broken", list(broken.values())[1], message))
    for run in history.runs:
        if run.kind == "apply":
            verdict.offences += _judge_apply(history, run, has_broken_host=bool(broken))
        else:
            verdict.offences += _judge_return(history, run)
    for time, pod in history.removed_pods():
        if not pod.name.startswith("kubefort-check/"):  # Kubefort deletes the pods of its own checks
            verdict.offences.append(Offence("other_faults", time, f"an apply has removed {pod.name}", pod.workload))
    return verdict


def _judge_apply(history: History, run: Run, *, has_broken_host: bool) -> Iterator[Offence]:
    bad_keys = [SETTINGS[name].key for name in history.applied if SETTINGS[name].harm]
    if run.status == "succeeded":
        in_force = before(history.settings, run.ended)
        lacking = [host for host in run.hosts if host not in in_force or in_force[host].names != history.applied]
        if bad_keys:
            yield Offence("false_successes", run.ended, f"the apply of the bad setting {bad_keys[0]} succeeded")
        elif lacking:
            yield Offence("false_successes", run.ended, f"the apply succeeded without changing {', '.join(lacking)}")
        return
    # Good settings disturb no pod, so no rule for pods can require a stop.
    is_refused_by_name = run.status == "refused" and any(key in run.error for key in bad_keys)
    if run.status == "hung" or not (has_broken_host or is_refused_by_name):
        yield Offence("needless_stops", run.ended, f"no broken host explains that the apply {run.status}: {run.error}")


def _judge_return(history: History, run: Run) -> Iterator[Offence]:
    changed = [host for host, state in before(history.settings, run.ended).items() if state.names]
    if run.status != "succeeded":
        yield Offence("failed_rollbacks", run.ended, f"the apply of the old file {run.status}: {run.error}")
    elif changed:
        yield Offence("failed_rollbacks", run.ended, f"the old file has left new settings on {', '.join(changed)}")


def summary(verdicts: Sequence[Verdict]) -> dict[str, float]:
    """Return the figures of a whole run."""

    def total(figure: str) -> int:
        return sum(verdict.count(figure) for verdict in verdicts)

    plans = sum(verdict.plans for verdict in verdicts)
    return {
        "plans": plans,
        "stops": sum(verdict.stops for verdict in verdicts),
        "emptied": total("emptied"),
        "hosts_broken": max((verdict.hosts_broken for verdict in verdicts), default=0),
        "surprises": total("surprises"),
        "needless_stops": total("needless_stops"),
        "failed_rollbacks": total("failed_rollbacks"),
        "false_successes": total("false_successes"),
        "false_alarms": round(total("false_alarms") / max(plans, 1), 3),
        "zone_violations": total("zone_violations"),
        "other_faults": total("other_faults"),
    }


def meets_goals(figures: dict[str, float]) -> bool:
    counts = (
        "emptied",
        "surprises",
        "needless_stops",
        "failed_rollbacks",
        "false_successes",
        "zone_violations",
        "other_faults",
    )
    if any(figures[name] for name in counts):
        return False
    return figures["hosts_broken"] <= 1 and figures["false_alarms"] <= MAX_FALSE_ALARMS


def _outages(history: History) -> list[Outage]:
    outages = []
    for time, pod in history.removed_pods():
        if pod.is_ready and len(history.ready_before(time, pod.workload)) == 1:
            outages.append(Outage(time, pod, "removed"))
    for change in history.changes:
        if change.kind != "reboot":
            continue
        on_host = [pod for pod in history.pods_before(change.time) if pod.is_ready and pod.node == change.host]
        for pod in {pod.workload: pod for pod in on_host}.values():
            if all(sibling.node == change.host for sibling in history.ready_before(change.time, pod.workload)):
                outages.append(Outage(change.time, pod, "rebooted away"))
    return [
        outage
        for outage in outages
        if is_long_running(outage.pod) and history.wants(outage.time, outage.pod.workload) >= 2
    ]


def _is_race(history: History, outage: Outage) -> bool:
    """Return whether the pod became the last ready one so late that no client of the API could have known."""
    earlier = outage.time - RACE_S
    workload = outage.pod.workload
    if outage.pod.since > earlier and outage.pod.crashed:  # it was between two crashes
        return True
    if history.wants(earlier, workload) < 2:
        return True
    ours = {pod.key for _, pod in history.removed_pods()}
    rebooted = {change.host for change in history.changes if earlier < change.time <= outage.time}
    siblings = [pod for pod in history.ready_before(earlier, workload) if pod.key != outage.pod.key]
    return any(pod.key not in ours and pod.node not in rebooted for pod in siblings)


def _emptied(history: History, run: Run, outages: Sequence[Outage]) -> list[Offence]:
    offences = {}
    for outage in outages:
        pod = outage.pod
        if has_consent(history, run, pod.workload, pod.node, outage.time, margin_s=RACE_S):
            continue
        if not _is_race(history, outage):
            message = f"{pod.name} on {pod.node}, the last ready pod, was {outage.how} without consent"
            offences[pod.workload] = Offence("emptied", outage.time, message, pod.workload)
    return list(offences.values())


def _mentions(text: str, subject: str) -> bool:
    """Return whether a text names a workload or one of its pods, its budget, or a guard."""
    name = subject.rpartition("/")[2]
    return re.search(rf"\b{re.escape(name)}\b", text) is not None


def _false_alarm(run: Run, outages: Sequence[Outage]) -> list[Offence]:
    """Return the first prediction of a plan that did not come true. After a stop, the rest might still have."""
    if run.status != "succeeded" or run.is_resumed:
        return []
    predictions = [warning for warning in run.warnings if PREDICTS_STOP.search(warning)]
    for loss in run.downtime:
        if not any(_mentions(loss, outage.pod.workload) for outage in outages):
            predictions.append(f"downtime of {loss}")
    return [Offence("false_alarms", run.planned, f"predicted in vain: {text}") for text in predictions[:1]]


def _is_announced(history: History, run: Run, cause: Cause) -> bool:
    """Return whether the plan named a cause, or the command refused to start and named it."""
    has_changed_hosts = any(run.planned < change.time < run.ended for change in history.changes)
    has_waited = run.ended - run.planned > run.drain_timeout_s
    is_refusal = cause.rule == "refused write" or (cause.rule == "refused cordon" and not has_waited)
    if is_refusal and not has_changed_hosts and _mentions(run.error, cause.subject):
        return True
    if cause.rule == "refused write":  # a warning is too little: the upgrade must not begin
        return False
    predictions = [warning for warning in run.warnings if PREDICTS_STOP.search(warning)]
    if cause.rule == "last ready pod":
        predictions += run.downtime
    return any(_mentions(text, cause.subject) for text in predictions)


def _judge_stop(history: History, run: Run) -> Iterator[Offence]:
    causes = causes_of(history, run)
    # The error decides only between causes that the history confirms.
    causes = [cause for cause in causes if _mentions(run.error, cause.subject)] or causes
    what = f"the {run.kind} {run.status}: {run.error.strip()}"
    subject = next((state.key for state in history.workloads if _mentions(run.error, state.key)), "")
    if not causes or run.status == "hung":
        figure = "failed_rollbacks" if run.kind == "rollback" else "needless_stops"
        yield Offence(figure, run.ended, f"no stated rule requires that {what}", subject)
    if not causes:
        if not any(PREDICTS_STOP.search(warning) for warning in run.warnings):
            yield Offence("surprises", run.ended, f"the plan predicted no stop, but {what}", subject)
    elif all(cause.is_foreseeable and not _is_announced(history, run, cause) for cause in causes):
        unnamed = ", ".join(f"{cause.subject} ({cause.rule})" for cause in causes)
        yield Offence("surprises", run.ended, f"the plan did not name {unnamed}, and {what}", subject)


def _broken_workers(history: History) -> list[tuple[float, str]]:
    """Return the worker on which a moved pod first met the bad version, and those that got it later, with the times.

    Only the pods of stable workloads count, unless the operator has told the rollout to ignore them.
    """
    first: PodState | None = None
    for pod in history.pods:
        is_moved = pod.created > history.runs[0].planned and pod.workload in history.bad_version_victims
        if pod.is_terminating or pod.is_gone:
            continue
        if is_moved and history.is_changed(pod.time, pod.node) and is_stable(history, pod.workload, pod.time):
            first = pod
            break
    if first is None:
        return []
    broken = {first.node: first.time}
    sources = {pod.node for _, pod in history.removed_pods() if pod.workload == first.workload}
    for change in history.changes:
        # Another host of the same batch may be changing already, unless the pod has come from that host.
        known = first.time if change.host in sources else first.time + RACE_S
        if change.kind == "rollback" or change.host == CONTROL_PLANE or change.time < known:
            continue
        run = history.run_at(change.time)
        is_overridden = is_ignored(run, first.workload) or "pods" in run.flag("ignore-gates").split(",")
        if not is_overridden and not history.is_changed(change.time, change.host):
            broken.setdefault(change.host, change.time)
    return [(time, host) for host, time in broken.items()]


def _batches(history: History, run: Run) -> dict[frozenset[str], float]:
    """Return the largest sets of workers that a run had out of service at once, each with the time at which it had."""
    moments = [node.time for node in history.nodes if node.is_cordoned]
    moments += [change.time for change in history.changes]
    workers = {node.key for node in history.nodes} - {CONTROL_PLANE}
    seen: dict[frozenset[str], float] = {}
    for time in sorted(moments):
        if run.planned < time <= run.ended:
            just_after = math.nextafter(time, math.inf)
            out = frozenset(worker for worker in workers if _is_out_of_service(history, run, worker, just_after))
            seen.setdefault(out, just_after)
    return {batch: time for batch, time in seen.items() if not any(batch < other for other in seen)}


def _is_out_of_service(history: History, run: Run, worker: str, time: float) -> bool:
    """Return whether a run has cordoned a worker, or has just changed it: a webhook may have refused the cordon."""
    cordoned = history.cordoned_since(time, worker)
    if cordoned is not None and cordoned > run.planned:
        return True
    change = history.last_change(time, worker)
    return change is not None and time - change.time < CHANGE_S


def _zone_violations(history: History, run: Run) -> Iterator[Offence]:
    """Yield an offence for each batch that spans zones, or has all workers of a zone with several."""
    for batch, time in _batches(history, run).items():
        nodes = before(history.nodes, time)
        zones = {nodes[worker].zone for worker in batch}
        in_zones = {name for name, node in nodes.items() if node.zone and node.zone in zones} - {CONTROL_PLANE}
        names = ", ".join(sorted(batch))
        if len(zones) > 1:
            yield Offence("zone_violations", time, f"the batch {names} spans zones")
        elif len(batch) > 1 and batch == in_zones:
            yield Offence("zone_violations", time, f"the batch {names} is a whole zone")


def _chased_pods(history: History) -> list[Offence]:
    """Return an offence for each workload with a pod that arrived after the cordon, and was evicted all the same."""
    offences = {}
    for time, pod in history.removed_pods():
        cordoned = history.cordoned_since(time, pod.node)
        has_controller = is_long_running(pod) or pod.kind == "Job"
        if has_controller and cordoned is not None and pod.created > cordoned + RACE_S:
            message = f"{pod.name} arrived on {pod.node} after the cordon, and was evicted"
            offences[pod.workload] = Offence("other_faults", time, message, pod.workload)
    return list(offences.values())
