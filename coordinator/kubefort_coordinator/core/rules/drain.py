"""Decide which pods of a node go now, and what holds the others.

PodDisruptionBudgets are not among these rules. The API server applies them when it is asked for an eviction.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import NamedTuple

from kubefort.model.document import Document
from kubefort.model.operations.operation import DrainSettings
from kubefort.model.text import quoted

from kubefort_coordinator.core.clients.kubernetes.large import SAFE_TO_EVICT
from kubefort_coordinator.core.clients.kubernetes.owners import PodOwner
from kubefort_coordinator.core.rules.view import PodView, View
from kubefort_coordinator.core.util.fan_out import in_turns

HEAD_START_S = 60.0
"""How long other pods wait, so that they do not take the last free place from a workload without a pod elsewhere."""
REPLACEMENT_S = 120.0
"""How long a last ready pod that may go waits all the same, while a replacement can still spare the downtime."""
MAX_LISTED = 1000
"""The most pods that a DrainStart lists. A tenant can bind any number to a node, far more than its kubelet runs."""


class DrainStart(Document, frozen=True):
    """What a drain found when it had cordoned its node. Workloads are named as "KIND NAMESPACE/NAME".

    Attributes:
        pods: The UIDs of the pods on the node, the ready ones first. The others count as newcomers.
        replicated: The workloads that wanted several pods. A custom kind may not say so once a pod is gone.
        fully_ready: Those of them that had all their pods ready.
    """

    pods: tuple[str, ...] = ()
    replicated: tuple[str, ...] = ()
    fully_ready: tuple[str, ...] = ()

    def lists(self, uid: str) -> bool:
        """Return whether a pod was on the node at the start."""
        return uid in self.pods


@dataclass(frozen=True)
class NodeDrain:
    """The drain of one node.

    Attributes:
        settings: Its `ignored_workloads` include those of the rollout's gates.
        ends_pods: A reboot or a removal follows, which ends the pods that are still on the node.
        elapsed_s: The time since a pod last left the node.
        kept: The UIDs of pods that are to stay for now.
        refused: The UIDs of the pods whose last eviction the API server has refused.
    """

    node: str
    settings: DrainSettings
    start: DrainStart
    ends_pods: bool = False
    elapsed_s: float = 0.0
    kept: Collection[str] = ()
    refused: Collection[str] = ()

    @property
    def is_timed_out(self) -> bool:
        return self.elapsed_s >= self.settings.timeout_s


class HoldReason(Enum):
    LAST_READY_POD = auto()
    UNREAD_WORKLOAD = auto()
    REPLACEMENT = auto()
    HEAD_START = auto()
    FINISHING = auto()
    TERMINATING = auto()


class Hold(NamedTuple):
    """A pod that a drain waits for. `what` completes "waiting for ..."."""

    pod: PodView
    reason: HoldReason
    what: str


@dataclass
class DrainDecision:
    """What a drain does now. It has finished if all lists are empty.

    Attributes:
        remove: The pods to evict, or to delete if the drain has timed out and its settings say so.
        refusals: Why the drain must stop at once. The other lists are then empty.
    """

    remove: list[PodView] = field(default_factory=list)
    holds: list[Hold] = field(default_factory=list)
    refusals: list[str] = field(default_factory=list)


def begin(view: View, node: str) -> DrainStart:
    """Return what a drain has to remember about its node."""
    pods = [pod for pod in view.pods_on(node) if not pod.stays]
    replicated = [workload for workload in _served_by(pods) if wanted_pods(view, workload) > 1]
    fully_ready = [workload for workload in replicated if is_fully_ready(view, workload)]
    listed = pods
    if len(pods) > MAX_LISTED:
        listed = sorted(in_turns(pods, lambda pod: pod.namespace), key=lambda pod: not pod.is_ready)[:MAX_LISTED]
    return DrainStart(
        pods=tuple(pod.uid for pod in listed),
        replicated=tuple(map(str, replicated[:MAX_LISTED])),
        fully_ready=tuple(map(str, fully_ready[:MAX_LISTED])),
    )


def decide(view: View, drain: NodeDrain) -> DrainDecision:
    """Return the next step of a drain. The view needs the pods on the node, and all pods of their workloads."""
    pods = listed_pods(view, drain)
    on_timeout = drain.settings.on_timeout if drain.is_timed_out else None
    if on_timeout == "ignore":
        return DrainDecision(holds=_last_pods_among(view, drain, _pods_left_behind(view, drain)))
    refusals = refusals_of(pods, drain.settings)
    if on_timeout == "delete" and not drain.settings.delete_unmanaged_pods:  # that ends unfinished pods too
        refusals.extend(filter(None, (_empty_dir_refusal(pod, drain.settings) for pod in pods if finishes_alone(pod))))
    if refusals:
        return DrainDecision(refusals=refusals)

    decision = DrainDecision()
    crowded = _crowded_workloads(view, drain, pods)
    leaving = Counter[PodOwner]()
    # A pod that was refused goes last, because it may have a budget of its own that waits for the others.
    for pod in sorted(pods, key=lambda pod: pod.uid in drain.refused):
        if hold := _hold_of(view, drain, pod, crowded, leaving[pod.workload]):
            decision.holds.append(hold)
            continue
        decision.remove.append(pod)
        if pod.is_replica and pod.is_ready:
            leaving[pod.workload] += 1

    newcomers = _newcomers(view, drain)
    if not drain.is_timed_out:
        decision.holds.extend(_finishing(pod) for pod in newcomers if finishes_alone(pod))
    if drain.ends_pods and not pods:
        decision.holds.extend(_last_pods_among(view, drain, newcomers))
    decision.holds.sort(key=lambda hold: hold.reason.value)
    return decision


def listed_pods(view: View, drain: NodeDrain) -> list[PodView]:
    """Return the pods that a drain has yet to move. As in `kubectl drain`, one that came later is not among them."""
    pods = (pod for pod in view.pods_on(drain.node) if not pod.stays)
    return [pod for pod in pods if drain.start.lists(pod.uid) and pod.uid not in drain.kept]


def _newcomers(view: View, drain: NodeDrain) -> list[PodView]:
    return [pod for pod in view.pods_on(drain.node) if not pod.stays and not drain.start.lists(pod.uid)]


def _pods_left_behind(view: View, drain: NodeDrain) -> list[PodView]:
    pods = listed_pods(view, drain)
    if drain.ends_pods:
        pods += _newcomers(view, drain)
    return pods


def _hold_of(view: View, drain: NodeDrain, pod: PodView, crowded: Collection[PodOwner], leaving: int) -> Hold | None:
    """Return what holds a pod. `leaving` is the number of ready pods of its workload that go in the same step."""
    if pod.is_terminating:
        return Hold(pod, HoldReason.TERMINATING, f"pod {pod.full_name} to terminate")
    if finishes_alone(pod) and not _may_remove_unfinished(drain):
        return _finishing(pod)
    if crowded and pod.workload not in crowded:
        what = f"a pod of {min(crowded)} to get another node, before pod {pod.full_name} is evicted"
        return Hold(pod, HoldReason.HEAD_START, what)
    if not _is_protected(view, drain, pod):
        return None
    if len(view.ready_pods_of(pod.workload)) - leaving > 1:
        return None
    if not _has_consent(drain, pod.workload):
        return _unread(view, pod) if pod.workload in view.unread else _last_ready(pod)
    if _expects_replacement(view, drain, pod.workload):
        return Hold(pod, HoldReason.REPLACEMENT, f"a replacement for a pod of {pod.workload} to be ready")
    return None


def _finishing(pod: PodView) -> Hold:
    return Hold(pod, HoldReason.FINISHING, f"pod {pod.full_name}, which has no controller, to finish")


def _last_ready(pod: PodView) -> Hold:
    what = f"another pod of {pod.workload} to be ready, because {pod.name} on {pod.node} is the last one"
    return Hold(pod, HoldReason.LAST_READY_POD, what)


def _unread(view: View, pod: PodView) -> Hold:
    return Hold(pod, HoldReason.UNREAD_WORKLOAD, f"{pod.workload} to be readable ({view.unread[pod.workload]})")


# Pods without a controller, and emptyDir volumes


def finishes_alone(pod: PodView) -> bool:
    """Return whether a pod has no controller, and ends by itself. Volume provisioners and CI runners create those."""
    return not pod.has_controller and not pod.keeps_running and not pod.is_terminating


def _may_remove_unfinished(drain: NodeDrain) -> bool:
    settings = drain.settings
    return drain.is_timed_out and (settings.delete_unmanaged_pods or settings.on_timeout == "delete")


def refusals_of(pods: Iterable[PodView], settings: DrainSettings) -> list[str]:
    """Return why the settings forbid evicting these pods. A pod that may finish by itself is not refused yet."""
    refusals = []
    for pod in pods:
        if pod.is_terminating or (finishes_alone(pod) and not settings.delete_unmanaged_pods):
            continue
        if not pod.has_controller and not settings.delete_unmanaged_pods:
            refusals.append(_unmanaged_refusal(pod, settings))
        if refusal := _empty_dir_refusal(pod, settings):
            refusals.append(refusal)
    return refusals


def refusals_without_drain(pods: Iterable[PodView], settings: DrainSettings) -> list[str]:
    """Return why the settings forbid ending these pods at once, as the reboot of a cluster's only node does."""
    return refusals_of((replace(pod, keeps_running=True) for pod in pods), settings)


def _unmanaged_refusal(pod: PodView, settings: DrainSettings) -> str:
    refusal = f"pod {pod.full_name} has no controller to recreate it"
    if settings.scheduled:
        return refusal
    return f"{refusal} (allow it with --delete-unmanaged-pods)"


def _empty_dir_refusal(pod: PodView, settings: DrainSettings) -> str | None:
    if pod.empty_dir is None or settings.delete_emptydir_data:
        return None
    if pod.empty_dir == "scratch" and settings.confirmed:
        return None
    refusal = f"pod {pod.full_name} would lose the data in its emptyDir volume"
    if settings.scheduled:
        return f"{refusal} (allow it with rebootSchedule.deleteEmptydirData)"
    if pod.empty_dir == "scratch":
        return f"{refusal} (allow it with --yes)"
    return f'{refusal}, and has the annotation {SAFE_TO_EVICT}: "false" (allow it with --delete-emptydir-data)'


# The last ready pod


def wanted_pods(view: View, workload: PodOwner) -> int:
    """Return how many pods a workload wants. One of a custom kind wants at least those that it has."""
    state = view.owners.get(workload)
    if state is not None and state.wanted is not None:
        return state.wanted
    existing = sum(pod.keeps_running for pod in view.pods_of(workload))
    if state is not None and state.replicas is not None:
        return max(existing, state.replicas)
    return existing


def is_fully_ready(view: View, workload: PodOwner) -> bool:
    """Return whether a workload is known to have as many ready pods as it wants."""
    return workload not in view.unread and len(view.ready_pods_of(workload)) >= wanted_pods(view, workload)


def _served_by(pods: Iterable[PodView]) -> list[PodOwner]:
    """Return the workloads that have a ready pod among `pods`."""
    return list(dict.fromkeys(pod.workload for pod in pods if pod.is_replica and pod.is_ready))


def _is_protected(view: View, drain: NodeDrain, pod: PodView) -> bool:
    """Return whether a pod is a ready one of a workload that wants several, or that may do so."""
    if not pod.is_replica or not pod.is_ready or pod.workload.matches(drain.settings.ignored_workloads):
        return False
    if pod.workload in view.unread or wanted_pods(view, pod.workload) > 1:
        return True
    state = view.owners.get(pod.workload)
    states_its_size = state is not None and state.replicas is not None
    return not states_its_size and str(pod.workload) in drain.start.replicated


def _has_consent(drain: NodeDrain, workload: PodOwner) -> bool:
    """Return whether the operator has agreed that a workload has no ready pod. No amount of waiting replaces that."""
    if str(workload) not in drain.settings.downtime:
        return False
    # A workload that has lost a pod may be recovering from its last one, which --yes cannot have meant to give up.
    return drain.settings.answered or str(workload) in drain.start.fully_ready


def _expects_replacement(view: View, drain: NodeDrain, workload: PodOwner) -> bool:
    """Return whether this drain has evicted other pods of a workload, whose replacements may still become ready."""
    if str(workload) not in drain.start.fully_ready:
        return False
    if drain.elapsed_s >= min(REPLACEMENT_S, drain.settings.timeout_s / 2):
        return False
    return all(pod.unschedulable is None for pod in view.pods_of(workload))


def _last_pods_among(view: View, drain: NodeDrain, pods: Collection[PodView]) -> list[Hold]:
    """Return a hold for each workload that has no ready pod but some of `pods`, unless it may do without."""
    uids = {pod.uid for pod in pods}
    one_of_each = {pod.workload: pod for pod in pods if _is_protected(view, drain, pod)}
    holds = []
    for workload, pod in one_of_each.items():
        has_other_pod = any(ready.uid not in uids for ready in view.ready_pods_of(workload))
        if has_other_pod or _has_consent(drain, workload):
            continue
        holds.append(_unread(view, pod) if workload in view.unread else _last_ready(pod))
    return holds


def holds_before_cordon(view: View, node: str, settings: DrainSettings) -> list[Hold]:
    """Return the last ready pods on a node that would hold its drain, wherever the node's other pods go."""
    drain = NodeDrain(node, settings, begin(view, node))
    holds = []
    for hold in _last_pods_among(view, drain, listed_pods(view, drain)):
        workload = hold.pod.workload
        is_single = len(view.ready_pods_of(workload)) == 1
        cannot_move = str(workload) in settings.downtime  # the plan has found that
        if hold.reason is HoldReason.LAST_READY_POD and (is_single or cannot_move):
            holds.append(hold)
    return holds


def _crowded_workloads(view: View, drain: NodeDrain, pods: Iterable[PodView]) -> set[PodOwner]:
    """Return the workloads that go first, because they have no pod on another node and may still get one."""
    if drain.elapsed_s >= min(HEAD_START_S, drain.settings.timeout_s / 2):
        return set()
    protected = {pod.workload for pod in pods if _is_protected(view, drain, pod)}
    crowded = set()
    for workload in protected - view.unread.keys():
        is_on_the_way = (_has_yet_to_move(pod, drain) for pod in view.pods_of(workload))
        if all(is_on_the_way):
            crowded.add(workload)
    return crowded


def _has_yet_to_move(pod: PodView, drain: NodeDrain) -> bool:
    if pod.node is None:
        return pod.unschedulable is None
    return pod.node == drain.node and drain.start.lists(pod.uid)


# Whether waiting helps


def missing_node(view: View, held: Collection[PodView]) -> str | None:
    """Return why a held pod waits for a node that does not exist, or None if none of them is known to."""
    held_uids = {pod.uid for pod in held}
    for workload in dict.fromkeys(pod.workload for pod in held):
        unready = [pod for pod in view.pods_of(workload) if not pod.is_ready and pod.uid not in held_uids]
        if unready and all(pod.unschedulable is not None for pod in unready):
            reason = quoted("the scheduler says", unready[0].unschedulable or "")
            return f"no node accepts pod {unready[0].full_name} {reason}"
    return None


def newest_ready_pod(view: View, held: Iterable[PodView]) -> str:
    """Return when the newest ready pod of the held pods' workloads was created. A later time means progress."""
    workloads = {pod.workload for pod in held}
    return max((pod.created for workload in workloads for pod in view.ready_pods_of(workload)), default="")


def without_readiness(view: View, uids: Collection[str]) -> View:
    """Return a view in which these pods are not ready, because another drain is removing them."""
    return replace(view, pods=[replace(pod, is_ready=False) if pod.uid in uids else pod for pod in view.pods])
