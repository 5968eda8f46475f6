"""The stated rules that can stop a rollout, applied to a history. This module imports nothing from Kubefort."""

import fnmatch
from collections.abc import Iterator
from dataclasses import dataclass

from tests.bench.rollouts.history import History, PodState, Run, before
from tests.bench.rollouts.scenario import CONTROL_PLANE, POOL

RACE_S = 1.5
"""How old the coordinator's view of the cluster may be when it acts."""
STARTING_S = 5.0
"""A healthy pod is ready sooner than this, so a pod that has been unready for less justifies no stop."""
RECENT_CRASH_S = 15.0
"""A container that keeps crashing does so at least this often."""


@dataclass(frozen=True)
class Cause:
    """Something that requires a stop.

    Attributes:
        subject: The key of the workload or the bare pod, or the name of the guard.
        is_foreseeable: The plan could have known. That is not so for a bad version, or a change since the plan.
    """

    rule: str
    subject: str
    is_foreseeable: bool


def is_ignored(run: Run, workload: str) -> bool:
    """Return whether --ignore-workloads covers a workload."""
    patterns = run.flag("ignore-workloads").split(",")
    namespace = workload.partition("/")[0]
    return any(fnmatch.fnmatch(workload, pattern) or fnmatch.fnmatch(namespace, pattern) for pattern in patterns)


def is_long_running(pod: PodState) -> bool:
    """Return whether a pod belongs to a workload to which the rule for last ready pods applies."""
    return pod.kind in ("Deployment", "StatefulSet", "ReplicaSet", "Database")


def has_consent(history: History, run: Run, workload: str, node: str, time: float, *, margin_s: float = 0.0) -> bool:
    """Return whether the operator has agreed that a workload's last ready pod leaves `node` at `time`.

    With --yes, the workload must have been fully ready in the command's own plan and at the cordon. When that plan was
    made is unknown. Without a `margin_s`, the answer holds for every possible time. With one, a single time is enough,
    and so is a workload that was fully ready that long before the cordon.
    """
    if is_ignored(run, workload):
        return True
    is_named = any(workload in message for message in (*run.downtime, *run.own_downtime))
    if run.question is not None:
        return is_named or workload in run.question
    plan_times = [run.planned, max(run.planned, run.started)]
    plan_times += [pod.time for pod in history.pods if run.planned < pod.time < run.started]
    readiness = [history.is_fully_ready(plan_time, workload) for plan_time in plan_times]
    was_fully_ready = any(readiness) if margin_s else all(readiness)
    if not is_named or not was_fully_ready:
        return False
    began = history.cordoned_since(time, node)
    if began is None:  # a refused cordon was skipped
        removals = (when for when, pod in history.removed_pods() if pod.node == node and run.planned < when < time)
        began = min(removals, default=time)
    return history.is_fully_ready(began, workload) or history.is_fully_ready(began - margin_s, workload)


def causes_of(history: History, run: Run) -> list[Cause]:
    """Return what required a run to stop, when it did or shortly before. If there is nothing, the stop was needless."""
    causes: list[Cause] = []
    for age_s in (0.0, RACE_S / 2, RACE_S, 2 * RACE_S):
        causes += Stop(history, run, max(run.ended - age_s, run.planned)).causes()
    return list(dict.fromkeys(causes))


class Stop:
    """The cluster at one moment of a run, which may have to stop there."""

    def __init__(self, history: History, run: Run, time: float) -> None:
        self._history = history
        self._run = run
        self._time = time
        self._pods = [pod for pod in history.pods_before(time) if not pod.is_finished and not pod.is_terminating]
        self._stops_at_timeout = run.flag("on-drain-timeout") in ("", "stop")
        self._due = [host for host in run.hosts if self._is_due(host)]

    def causes(self) -> Iterator[Cause]:
        yield from self._guards()
        yield from self._refused_evictions()
        yield from self._bare_pods()
        yield from self._last_ready_pods()
        if "pods" not in self._run.flag("ignore-gates").split(","):
            yield from self._missing_pods()
            yield from self._restarts()

    def _is_due(self, host: str) -> bool:
        """Return whether the run may still have to change a host."""
        change = self._history.last_change(self._time, host)
        if self._run.kind == "reboot":
            return change is None or change.time < self._run.planned
        if self._run.kind == "upgrade":
            return change is None or change.kind != "upgrade"
        is_cordoned = self._history.cordoned_since(self._time, host) is not None
        return is_cordoned or (change is not None and change.kind == "upgrade")

    def _pods_of(self, workload: str) -> list[PodState]:
        return [pod for pod in self._pods if pod.workload == workload]

    def _is_failing(self, pod: PodState) -> bool:
        """Return whether a pod has a node, and crashes or does not become ready there."""
        is_stuck = not pod.is_ready and self._time - pod.since > STARTING_S
        return bool(pod.node) and (is_stuck or self._time - pod.crashed < RECENT_CRASH_S)

    def _has_no_node(self, pod: PodState) -> bool:
        """Return whether the scheduler has had its time for a pod, and has not placed it."""
        return not pod.node and self._time - pod.created > RACE_S

    def _cause(self, rule: str, workload: str) -> Cause:
        """Return a cause that concerns a workload, which the plan could know unless something has happened to it."""
        planned = self._run.planned
        if self._history.last_spec_change(self._time, workload) > planned:
            return Cause(rule, workload, is_foreseeable=False)
        for pod in self._pods_of(workload):
            is_new = pod.created > planned or self._history.is_changed(self._time, pod.node)
            if is_new and self._is_failing(pod):
                return Cause(rule, workload, is_foreseeable=False)
        return Cause(rule, workload, is_foreseeable=True)

    def _has_timed_out(self, node: str) -> bool:
        cordoned = self._history.cordoned_since(self._time, node)
        began = self._run.planned if cordoned is None else cordoned
        return self._time - began > self._run.drain_timeout_s - RACE_S

    def _guards(self) -> Iterator[Cause]:
        """Yield the policies and webhooks that refuse the cordon, the upgrade's own writes, or replacement pods."""
        run = self._run
        for guard in before(self._history.guards, self._time).values():
            is_foreseeable = guard.time < run.planned
            if guard.refuses == "nodes" and self._due and run.flag("on-drain-timeout") != "ignore":
                yield Cause("refused cordon", guard.key, is_foreseeable)
            # A policy that arrives during the run may come too late to refuse anything.
            is_in_time = is_foreseeable or guard.key in run.error
            if guard.refuses == "workloads" and run.kind == "upgrade" and is_in_time:
                yield Cause("refused write", guard.key, is_foreseeable)
            if guard.refuses == "pods" and run.kind != "rollback" and "--ignore-admission-errors" not in run.flags:
                pods = [pod for pod in self._pods if pod.name.startswith(f"{guard.namespace}/")]
                if any(pod.node in self._due and not is_ignored(run, pod.workload) for pod in pods):
                    yield Cause("refused replacement", guard.key, is_foreseeable)

    def _refused_evictions(self) -> Iterator[Cause]:
        """Yield the budgets and webhooks that hold a pod until the timeout, or while a sibling has no node."""
        if not self._stops_at_timeout:
            return
        last_codes = {}
        for removal in self._history.removals:
            if self._run.planned < removal.time < self._time:
                last_codes[removal.pod] = removal.code
        guards = before(self._history.guards, self._time).values()
        budgets = before(self._history.budgets, self._time)
        for pod in self._pods:
            if pod.node not in self._due or self._history.cordoned_since(self._time, pod.node) is None:
                continue
            is_used_up = pod.workload in budgets and not budgets[pod.workload].allows_eviction
            is_held = last_codes.get(pod.name) == 429 or (pod.is_ready and is_used_up)
            is_futile = any(self._has_no_node(sibling) for sibling in self._pods_of(pod.workload))
            if is_held and (is_futile or self._has_timed_out(pod.node)):
                yield self._cause("budget", pod.workload)
            for guard in guards:
                if guard.refuses == "evictions" and pod.name.startswith(f"{guard.namespace}/"):
                    yield Cause("refused eviction", guard.key, guard.time < self._run.planned)

    def _bare_pods(self) -> Iterator[Cause]:
        if "--delete-unmanaged-pods" in self._run.flags:
            return
        for pod in self._pods:
            if pod.kind != "Pod" or pod.node not in self._due:
                continue
            if not pod.will_finish or (self._stops_at_timeout and self._has_timed_out(pod.node)):
                yield Cause("pod without a controller", pod.workload, pod.created < self._run.planned)

    def _held_workloads(self, host: str) -> list[str]:
        """Return the workloads that have all their ready pods on a host, and no consent to lose the last one."""
        held = []
        for workload in sorted({pod.workload for pod in self._pods if pod.node == host and is_long_running(pod)}):
            nodes = {pod.node for pod in self._pods_of(workload) if pod.is_ready}
            if nodes != {host} or self._history.wants(self._time, workload) < 2:
                continue
            if not has_consent(self._history, self._run, workload, host, self._time):
                held.append(workload)
        return held

    def _workers_in(self, flag: str) -> set[str]:
        """Return the workers that --canary or --group names, or selects by their pool."""
        value = self._run.flag(flag)
        if value.startswith(f"{POOL}="):
            return {worker for worker, pool in self._history.pools.items() if value == f"{POOL}={pool}"}
        return set(value.split(",")) - {""}

    def _last_ready_pods(self) -> Iterator[Cause]:
        """Yield the workloads that hold their hosts, unless another host of the same role and group could go first."""
        canaries = self._workers_in("canary")
        grouped = self._workers_in("group") - canaries
        groups = [
            [host for host in self._due if host == CONTROL_PLANE],
            [host for host in self._due if host in canaries],
            [host for host in self._due if host in grouped],
            [host for host in self._due if host != CONTROL_PLANE and host not in canaries | grouped],
        ]
        if self._run.kind == "rollback":
            groups.reverse()
        for group in groups:
            held = {host: self._held_workloads(host) for host in group}
            if any(not held[host] and self._is_left(host) for host in group):
                return  # it is not yet the turn of the later groups
            for workloads in held.values():
                for workload in workloads:
                    yield self._cause("last ready pod", workload)

    def _is_left(self, host: str) -> bool:
        """Return whether the run has stopped without changing a host that is due."""
        change = self._history.last_change(self._run.ended + RACE_S, host)
        if change is None:
            return True
        if self._run.kind == "reboot":  # a run that continues an earlier one skips the hosts of that one
            return False
        return change.time < self._time

    def _gated_workloads(self) -> list[str]:
        workloads = before(self._history.workloads, self._time)
        return [workload for workload in workloads if not is_ignored(self._run, workload)]

    def _missing_pods(self) -> Iterator[Cause]:
        """Yield the workloads that have fewer ready pods than before the rollout disturbed them."""
        removed = self._history.removed_pods()
        for workload in self._gated_workloads():
            pods = self._pods_of(workload)
            evictions = [(when, pod.node) for when, pod in removed if pod.workload == workload and when < self._time]
            is_draining = any(self._is_draining(node) for _, node in evictions)
            working = [pod for pod in pods if self._counts_as_working(pod, is_draining=is_draining)]
            uncreated = max(0, self._history.wants(self._time, workload) - len(pods))
            just_evicted = sum(self._time - when < STARTING_S for when, _ in evictions)
            being_replaced = min(uncreated, just_evicted)
            if len(working) + being_replaced < self._expected(workload, [when for when, _ in evictions]):
                yield self._cause("pods not ready again", workload)

    def _is_draining(self, node: str) -> bool:
        """Return whether a node is cordoned, and will accept pods again. The operator's own cordon stays."""
        cordoned = self._history.cordoned_since(self._time, node)
        return cordoned is not None and cordoned > self._history.runs[0].planned

    def _counts_as_working(self, pod: PodState, *, is_draining: bool) -> bool:
        """Return whether a pod is ready, or is no reason for a gate to hold."""
        if pod.is_ready:
            return True
        if not pod.node:  # it may need the node that is being drained
            return is_draining or self._time - pod.created < STARTING_S
        if self._run.kind == "rollback":  # what the rollback is there to repair does not hold it
            return bool(pod.crashed) or self._history.is_changed(self._time, pod.node) or not self._is_failing(pod)
        return not self._is_failing(pod)

    def _expected(self, workload: str, evictions: list[float]) -> int:
        """Return the most ready pods that a workload had before a disturbance, since its owner last changed it."""
        unready_nodes = {pod.node for pod in self._pods_of(workload) if not pod.is_ready}
        # A change of the control plane or of the first group of workers can affect the pods of any node.
        first_group = self._workers_in("canary") or self._workers_in("group")
        suspects = {CONTROL_PLANE, *first_group, *unready_nodes}
        disturbances = evictions + [change.time for change in self._history.changes if change.host in suspects]
        since = self._history.last_spec_change(self._time, workload)
        counts = [0]
        for when in disturbances:
            if since < when < self._time - STARTING_S:
                counts.append(len(self._history.ready_before(when, workload)))
        return min(max(counts), self._history.wants(self._time, workload))

    def _restarts(self) -> Iterator[Cause]:
        """Yield the stable workloads with a pod that keeps crashing on a changed host."""
        if self._run.kind == "rollback":
            return
        for workload in self._gated_workloads():
            crashing = [pod for pod in self._pods_of(workload) if self._time - pod.crashed < RECENT_CRASH_S]
            is_on_changed_host = any(self._history.is_changed(self._time, pod.node) for pod in crashing)
            if is_on_changed_host and is_stable(self._history, workload, self._time):
                yield Cause("restarts", workload, is_foreseeable=False)


def is_stable(history: History, workload: str, time: float) -> bool:
    """Return whether a workload was fully ready and had never crashed at the first plan, and is unchanged at `time`."""
    began = history.runs[0].planned
    if any(pod.crashed for pod in history.pods_before(began, workload)):
        return False
    return history.is_fully_ready(began, workload) and history.last_spec_change(time, workload) < began
