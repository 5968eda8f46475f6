"""Predict a rollout: apply the rules of batches, drains and gates to a copy of the cluster, host after host.

The copy assumes that an evicted pod is replaced at once, and that nothing else changes.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Literal, NamedTuple

from kubefort.model.operations.operation import DrainSettings, GateSettings
from kubefort.model.text import format_names
from msgspec import structs

from kubefort_coordinator.lifecycle.rollout.rules import batches, drain, health
from kubefort_coordinator.lifecycle.rollout.rules.drain import HoldReason, NodeDrain
from kubefort_coordinator.lifecycle.rollout.rules.placement import BudgetName, Placement
from kubefort_coordinator.lifecycle.rollout.rules.view import PodView, View
from kubefort_coordinator.lifecycle.rollout.rules.zones import NO_ZONES, Zones
from kubefort_coordinator.lifecycle.workloads.owners import PodOwner

AT_TIMEOUT = {"stop": "will stop", "delete": "will delete the pods", "ignore": "will leave the pods"}
"""What a drain does at its timeout, by DrainSettings.on_timeout."""
MAX_PENDING = 20
"""The most pods without a node that are considered. Each costs a search of all nodes after each batch."""


class InterchangeableHosts(NamedTuple):
    """Hosts that can take each other's place, in their planned order.

    Attributes:
        largest_batch: The most hosts that are drained at once.
        is_size_fixed: Otherwise, batches grow from one host.
        zones: Those of the hosts.
    """

    hosts: Sequence[str]
    largest_batch: int = 1
    is_size_fixed: bool = True
    zones: Zones = NO_ZONES


@dataclass(frozen=True)
class PlannedDrains:
    """The drains of an operation.

    Attributes:
        settings: As in NodeDrain.
        gate: That of the rollout, or None if the hosts do not return to service.
        ends_pods: As in NodeDrain.
        refused_cordons: The hosts whose cordon the API server has refused in a dry run.
        refused_evictions: Likewise, the UIDs of pods.
        is_rollback: The hosts may be why pods are not ready, so those can recover on any other host.
    """

    groups: Sequence[InterchangeableHosts]
    settings: DrainSettings
    gate: GateSettings | None = None
    ends_pods: bool = False
    refused_cordons: Collection[str] = ()
    refused_evictions: Collection[str] = ()
    is_rollback: bool = False


class Prediction(NamedTuple):
    """Something that the operator should know about a workload before the start.

    Attributes:
        kind: "downtime" needs consent, "stop" ends the operation, and "notice" does neither.
        is_degraded: The workload lacks ready pods already.
    """

    kind: Literal["downtime", "stop", "notice"]
    workload: PodOwner
    message: str
    is_degraded: bool = False


def predict(view: View, plan: PlannedDrains, now: float) -> Iterator[list[Prediction]]:
    """Yield the new predictions for each batch, so that the caller can stop early. `now` is Unix time.

    The view needs everything that `reader.with_placement` adds. The consent in the settings has no effect.
    """
    rollout = _Rollout(view, plan, now)
    reported: set[tuple[str, PodOwner]] = set()
    growing_size = 1  # where the size is not fixed, it doubles with each batch
    batch_sizes: list[int] = []
    for group in plan.groups:
        remaining = list(group.hosts)
        while remaining:
            size = group.largest_batch if group.is_size_fixed else min(growing_size, group.largest_batch)
            first_zone = group.zones.consecutive(remaining)[0]
            planned = first_zone[: group.zones.limit(remaining[0], size)]
            batch = rollout.choose(remaining, group.zones.size_to_choose(len(planned), size), group)
            new_predictions = []
            for prediction in rollout.change(batch):
                if (prediction.kind, prediction.workload) not in reported:
                    reported.add((prediction.kind, prediction.workload))
                    new_predictions.append(prediction)
            yield new_predictions
            put_off = group.zones.passed_over(remaining, batch)
            remaining = [host for host in remaining if host not in batch]
            remaining.sort(key=put_off.__contains__)
            if group.is_size_fixed:
                continue
            batch_sizes.append(len(batch))
            if set(batch) != set(planned):
                growing_size = group.zones.grown_size(batch_sizes)
            elif len(batch) == size:
                growing_size = 2 * size


class _Rollout:
    """A rollout on a copy of the cluster. Where the real one would stop, this one makes a note and goes on."""

    def __init__(self, view: View, plan: PlannedDrains, now: float) -> None:
        self._before = view
        self._plan = plan
        self._now = now
        self._placement = Placement(view)
        self._settings = _without_stops(plan.settings)
        gate = plan.gate or GateSettings()
        self._failing_owners = _failing_controllers(view, started_before=now - gate.timeout_s / 2)
        self._unchanged_hosts = {host for group in plan.groups for host in group.hosts}
        self._exhausted_budgets = {(budget.namespace, budget.name) for budget in view.budgets if budget.spare <= 0}
        self._unscheduled: list[PodView] = []
        """The evicted pods whose replacements have no node yet."""
        self._pending = _pods_without_capacity(self._placement)
        """The pods that had no node before the rollout, and still have none."""
        self._predictions: list[Prediction] = []

    def choose(self, hosts: Sequence[str], size: int, group: InterchangeableHosts) -> list[str]:
        return batches.choose(
            self._placement, hosts, size, self._settings, is_size_fixed=group.is_size_fixed, zones=group.zones
        )

    def change(self, batch: Sequence[str]) -> list[Prediction]:
        """Drain the hosts of a batch, return them to service and pass the gate. Return what that predicts."""
        self._predictions = []
        before = self._placement.view_around(batch)
        originally_cordoned = set(self._placement.cordoned)
        self._placement.cordoned.update(host for host in batch if host not in self._plan.refused_cordons)
        for host in batch:
            self._drain(host)
        self._predict_reduced_capacity(before, batch)
        if self._plan.gate is not None:  # a plan without a gate only drains, and its hosts stay cordoned
            self._placement.cordoned = originally_cordoned
            self._unchanged_hosts.difference_update(batch)
            competitors = self._schedule_pending_pods()
            self._schedule_replacements()
            self._predict_gate(before, batch, self._plan.gate, competitors)
        return self._predictions

    def _drain(self, host: str) -> None:
        """Simulate the drain of a host, and add a prediction for each thing that would stop it.

        Pods are removed for as long as that changes anything. Each time that it does not, the first of these applies:

        1. The clock jumps to half the timeout.
        2. The downtime of held last ready pods is predicted and then allowed, which releases them.
        3. Refusals by budgets are predicted, and the clock jumps to the timeout, after which pods are deleted.
        4. The drain ends.
        """
        timeout_s = self._settings.timeout_s
        start = drain.begin(self._placement.view_around([host]), host)
        refused: dict[str, BudgetName | None] = {}  # pod UID -> its budget, or None if the dry run was refused
        # A drain whose cordon is refused begins to evict only at its timeout.
        elapsed_s = timeout_s if host in self._plan.refused_cordons else 0.0
        while True:
            node_drain = NodeDrain(
                host, self._settings, start, ends_pods=self._plan.ends_pods, elapsed_s=elapsed_s, refused=set(refused)
            )
            decision = drain.decide(self._placement.view_around([host]), node_drain)
            has_progressed = self._remove(decision.remove, refused, delete=node_drain.is_timed_out)
            if has_progressed:
                continue

            # The drain is stuck or has finished. Every pod in `decision.remove` has been refused again.
            refused_workloads = {pod.workload for pod in decision.remove}
            last_pods = [hold.pod for hold in decision.holds if hold.reason is HoldReason.LAST_READY_POD]
            last_pods = [pod for pod in last_pods if pod.workload not in refused_workloads]
            if elapsed_s < timeout_s / 2:
                elapsed_s = timeout_s / 2  # the waits that only spare downtime have ended
            elif last_pods:
                for pod in last_pods:
                    self._predict_downtime(pod)  # this also allows the downtime, so the next pass removes the pod
            elif not node_drain.is_timed_out:
                for pod in decision.remove:
                    self._predict_budget_refusal(pod, refused[pod.uid])
                elapsed_s = timeout_s
            else:
                return

    def _remove(self, pods: Sequence[PodView], refused: dict[str, BudgetName | None], *, delete: bool) -> bool:
        """Evict or delete pods, and add those that stay to `refused`. Return whether anything has changed."""
        has_changed = False
        # The evictions are sent at once, so a pod that cannot move may be the one that gets a shared budget.
        # Assume the worst: such pods go first.
        for pod in sorted(pods, key=self._returns_its_budget):
            budget = self._refusing_budget(pod)
            is_refused = budget is not None or pod.uid in self._plan.refused_evictions
            if is_refused and not delete:
                if pod.uid not in refused:
                    has_changed = True
                refused[pod.uid] = budget
                continue
            self._placement.remove(pod)
            if pod.workload.kind != "Pod":  # it has a controller, which replaces it
                self._unscheduled.append(pod)
                self._placement.add(self._pending_copy(pod))
            has_changed = True
        self._schedule_replacements()
        return has_changed

    def _returns_its_budget(self, pod: PodView) -> bool:
        """Return whether a pod has no budget, or a replacement can make up for its eviction."""
        return not self._placement.budgets_of(pod) or self._placement.find_node(pod) is not None

    def _refusing_budget(self, pod: PodView) -> BudgetName | None:
        if not pod.is_ready:  # the plan's dry run of its eviction knows more
            return None
        return next((budget for budget in self._placement.budgets_of(pod) if self._placement.spare(budget) == 0), None)

    def _pending_copy(self, evicted: PodView) -> PodView:
        return replace(self._placement.copy_of(evicted, None), uid=f"pending-{evicted.uid}")

    def _schedule_replacements(self) -> None:
        """Give each replacement a node if there is one. One pod's node can satisfy the affinity of another."""
        while True:
            still_waiting = [evicted for evicted in self._unscheduled if not self._schedule(evicted)]
            if len(still_waiting) == len(self._unscheduled):
                return
            self._unscheduled = still_waiting

    def _schedule_pending_pods(self) -> list[PodView]:
        """Let the pods that were pending before the rollout take the capacity that a drain has freed. Return them.

        They have waited longer than the replacements, so the scheduler usually takes them first.
        """
        scheduled = []
        for pod in self._pending:
            if node := self._placement.find_node(pod):
                is_ready = self._becomes_ready(replace(pod, is_ready=True), node)
                self._placement.remove(pod)
                self._placement.add(replace(self._placement.copy_of(pod, node), is_ready=is_ready))
                scheduled.append(pod)
        self._pending = [pod for pod in self._pending if pod not in scheduled]
        # The replacements race for the rest. Assume the worst: it goes to workloads that have a pod back already.
        served = {pod.workload for pod in scheduled}
        self._unscheduled.sort(key=lambda evicted: evicted.workload not in served)
        return scheduled

    def _schedule(self, evicted: PodView) -> bool:
        """Put the replacement of an evicted pod on a node. Return False if it must stay pending."""
        node = self._placement.find_node(evicted)
        if node is None or self._waits_for_earlier_pod(evicted):
            return False
        self._placement.remove(self._pending_copy(evicted))
        self._placement.add(
            replace(self._placement.copy_of(evicted, node), is_ready=self._becomes_ready(evicted, node))
        )
        return True

    def _becomes_ready(self, evicted: PodView, node: str) -> bool:
        if self._plan.is_rollback and node not in self._unchanged_hosts:
            return True
        return evicted.is_ready and evicted.owner not in self._failing_owners

    def _waits_for_earlier_pod(self, evicted: PodView) -> bool:
        """Return whether a StatefulSet delays this pod's replacement for an unready pod with a lower ordinal."""
        owner = self._before.owners.get(evicted.workload)
        if owner is None or not owner.is_ordered:
            return False
        siblings = self._placement.pods_of(evicted.workload)
        return any(not pod.is_ready and _ordinal(pod) < _ordinal(evicted) for pod in siblings)

    def _predict_downtime(self, pod: PodView) -> None:
        """Predict the downtime of a workload, and go on as if the operator had agreed."""
        workload = pod.workload
        is_degraded = not drain.is_fully_ready(self._before, workload)
        message = f"{workload}, on {pod.node}"
        if is_degraded:
            ready = len(self._before.ready_pods_of(workload))
            message += f" (only {ready} of {drain.wanted_pods(self._before, workload)} pods are ready now)"
        self._predictions.append(Prediction("downtime", workload, message, is_degraded))
        self._settings = structs.replace(self._settings, downtime=(*self._settings.downtime, str(workload)))

    def _predict_budget_refusal(self, pod: PodView, budget: BudgetName | None) -> None:
        """Predict that a budget holds a pod until the drain's timeout. `budget` is None if something else refuses."""
        if budget is None or budget in self._exhausted_budgets:  # the dry run reports that, in the API server's words
            return
        settings = self._plan.settings
        outcome = AT_TIMEOUT[settings.on_timeout]
        cause = f"because {self._why_not_replaced(pod)}"
        if competitor := self._competitor_for_budget(pod, budget):
            outcome = outcome.replace("will", "may")
            cause = f"if a pod of {competitor} is evicted first, which shares the budget and has no other node"
        message = (
            f"the drain of {pod.node} {outcome} after at most {settings.timeout_s:.0f} s: "
            f"PodDisruptionBudget {'/'.join(budget)} will refuse the eviction of pod {pod.full_name} "
            f"of {pod.workload}, {cause}"
        )
        kind: Literal["stop", "notice"] = "stop" if settings.on_timeout == "stop" else "notice"
        self._predictions.append(Prediction(kind, pod.workload, message))

    def _competitor_for_budget(self, pod: PodView, budget: BudgetName) -> PodOwner | None:
        """Return another workload that has used up the budget of a pod that could have moved."""
        for evicted in self._unscheduled:
            competes = evicted.workload != pod.workload and budget in self._placement.budgets_of(evicted)
            if competes and self._placement.find_node(pod) is not None:
                return evicted.workload
        return None

    def _why_not_replaced(self, pod: PodView) -> str:
        if pod.owner in self._failing_owners:
            return "its newest pod is not ready, so a replacement may not become ready either"
        return "no other node can run the pods that are evicted before it"

    def _predict_reduced_capacity(self, before: View, batch: Sequence[str]) -> None:
        """Name the workloads that lose several pods at once, but not their last one."""
        down = Counter(pod.workload for pod in self._unscheduled if pod.is_replica and pod.node in batch)
        already_reported = {prediction.workload for prediction in self._predictions}
        for workload, count in down.items():
            ready = sum(pod.is_ready for pod in self._placement.pods_of(workload))
            if count > 1 and ready > 0 and workload not in already_reported:
                message = (
                    f"only {ready} of {drain.wanted_pods(before, workload)} pods of {workload} will be ready after the "
                    f"drain of {format_names(batch)}, because no other node can run the others"
                )
                self._predictions.append(Prediction("notice", workload, message))

    def _predict_gate(
        self, before: View, batch: Sequence[str], gate: GateSettings, competitors: Sequence[PodView]
    ) -> None:
        """Predict a stop for each workload that the gate after a batch would wait for in vain.

        `competitors` are the pods that were pending before the rollout, and have taken the capacity that the
        batch freed.
        """
        if "pods" in gate.ignored:
            return
        record = health.BatchBaseline(
            kind="", batch=tuple(batch), visited=tuple(batch), is_rollback=self._plan.is_rollback
        )
        record = health.count_pods(before, record, self._now)
        after = self._placement.view_of(counts.workload for counts in record.pod_counts)
        waits = health.missing(after, record, health.short_of_pods(after, record, gate))
        for workload, waiting_for in waits.items():
            pods = after.pods_of(workload)
            competitor = next((pod for pod in competitors if pod.workload != workload), None)
            outcome = "will stop"
            if any(pod.owner in self._failing_owners for pod in pods):
                cause = "its newest pod is not ready now, so a replacement may not become ready either"
            elif competitor is not None:
                outcome = "may stop"
                cause = f"the pending pod {competitor.full_name} can take the capacity that a replacement needs"
            else:
                cause = self._why_no_node(batch)
            effect = f"the health gate after {format_names(batch)} {outcome} the rollout"
            message = f"{effect}, waiting for {waiting_for}: {cause}"
            self._predictions.append(Prediction("stop", workload, message))

    def _why_no_node(self, batch: Sequence[str]) -> str:
        cause = "a replacement cannot start on any node"
        if cordoned := [host for host in batch if host in self._placement.cordoned]:
            cause += f", and the rollout leaves {format_names(cordoned)} cordoned, as before"
        return cause


def _without_stops(settings: DrainSettings) -> DrainSettings:
    """Return settings with which only a last ready pod holds a drain for good, so that the copy can go on."""
    return structs.replace(
        settings,
        on_timeout="delete" if settings.on_timeout == "stop" else settings.on_timeout,
        delete_unmanaged_pods=True,
        delete_emptydir_data=True,
        downtime=(),
        answered=True,
    )


def _pods_without_capacity(placement: Placement) -> list[PodView]:
    """Return pending pods that would keep a node for good. One with a negative priority is preempted again."""
    pending = [pod for pod in placement.pods_on(None) if pod.is_replica and pod.priority >= 0]
    refused = [pod for pod in pending if pod.unschedulable is not None][:MAX_PENDING]
    # If the estimate has a node for a pod, the scheduler's reason is one that a drain does not remove.
    return [pod for pod in refused if placement.find_node(pod) is None]


def _failing_controllers(view: View, started_before: float) -> set[PodOwner]:
    """Return the controllers whose older pods are ready, but whose newest one has had its time and is not."""
    deadline = datetime.fromtimestamp(started_before, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    failing = set()
    for owner, pods in view.by_owner.items():
        state = view.owners.get(owner)
        if state is not None and state.updated > 0:  # its newest pod is of another revision than the replacements
            continue
        started = [pod for pod in pods if pod.node is not None and pod.is_replica]
        newest_ready = max((pod.created for pod in started if pod.is_ready), default=None)
        overdue = [pod for pod in started if pod.created < deadline and not _is_starting(pod, started_before)]
        # A pod that is newer than the newest ready one is not ready. These UTC timestamps compare correctly as text.
        if newest_ready is not None and any(newest_ready < pod.created for pod in overdue):
            failing.add(owner)
    return failing


def _is_starting(pod: PodView, started_before: float) -> bool:
    """Return whether a pod has only just got its node, however long it was pending, and has not crashed there."""
    return pod.restarts == 0 and pod.scheduled is not None and pod.scheduled >= started_before


def uncordoned(view: View, names: Collection[str]) -> View:
    """Return a view in which these nodes accept pods."""
    nodes = [node._replace(is_cordoned=False) if node.name in names else node for node in view.nodes]
    return replace(view, nodes=nodes)


def with_pods_started(view: View, gate: GateSettings, now: float) -> View:
    """Return a view in which the pods that only need a moment are ready: those that start, or that a node suits."""
    placement = Placement(view)
    pending = [pod for pod in placement.pods_on(None) if pod.is_replica][:MAX_PENDING]
    started = {}
    for pod in pending:
        if node := placement.find_node(pod):
            started[pod.uid] = replace(pod, node=node, is_ready=True, unschedulable=None)
            placement.remove(pod)
            placement.add(started[pod.uid])
    for pod in view.pods:
        if not pod.is_terminating and _is_starting(pod, now - gate.timeout_s / 2):
            started[pod.uid] = replace(pod, is_ready=True)
    return replace(view, pods=[started.get(pod.uid, pod) for pod in view.pods])


def _ordinal(pod: PodView) -> int:
    """Return the number at the end of the name of a StatefulSet's pod."""
    number = pod.name.rpartition("-")[2]
    return int(number) if number.isdecimal() else 0
