"""Decide which pods of a node go now, and what holds the others.

PodDisruptionBudgets are not among these rules. The API server applies them when it is asked for an eviction.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import NamedTuple

from kubefort.model.document import Document
from kubefort.model.operations.operation import DrainSettings
from kubefort.model.text import quoted

from kubefort_coordinator.core.clients.kubernetes.large import SAFE_TO_EVICT
from kubefort_coordinator.core.util.fan_out import in_turns
from kubefort_coordinator.lifecycle.rollout.rules.view import PodView, View
from kubefort_coordinator.lifecycle.workloads.owners import PodOwner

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
    """Why a drain waits for a pod. A drain reports its holds in this order."""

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
    replicated = [workload for workload in _workloads_with_ready_pods(pods) if wanted_pods(view, workload) > 1]
    fully_ready = [workload for workload in replicated if is_fully_ready(view, workload)]
    listed = pods
    if len(pods) > MAX_LISTED:
        # List the ready pods first, and give each namespace its share.
        listed = in_turns(pods, lambda pod: pod.namespace)
        listed = sorted(listed, key=lambda pod: not pod.is_ready)[:MAX_LISTED]
    return DrainStart(
        pods=tuple(pod.uid for pod in listed),
        replicated=tuple(map(str, replicated[:MAX_LISTED])),
        fully_ready=tuple(map(str, fully_ready[:MAX_LISTED])),
    )


def decide(view: View, drain: NodeDrain) -> DrainDecision:
    """Return the next step of a drain. The view needs the pods on the node, and all pods of their workloads.

    A drain that ignores its timeout waits only for last ready pods from then on. One that the settings forbid
    returns only refusals. Otherwise each listed pod is either removed or held. Pods that came after the drain
    began are never removed, but can hold it.
    """
    pods = listed_pods(view, drain)
    if drain.is_timed_out and drain.settings.on_timeout == "ignore":
        return DrainDecision(holds=_last_pods_among(view, drain, _pods_left_behind(view, drain)))
    if refusals := _refusals_now(pods, drain):
        return DrainDecision(refusals=refusals)

    decision = DrainDecision()
    head_start = _workloads_with_head_start(view, drain, pods)
    ready_pods_leaving: Counter[PodOwner] = Counter()
    # A pod that was refused goes last, because it may have a budget of its own that waits for the others.
    for pod in sorted(pods, key=lambda pod: pod.uid in drain.refused):
        if hold := _hold_of(view, drain, pod, head_start, ready_pods_leaving[pod.workload]):
            decision.holds.append(hold)
            continue
        decision.remove.append(pod)
        if pod.is_replica and pod.is_ready:
            ready_pods_leaving[pod.workload] += 1

    newcomers = _newcomers(view, drain)
    if not drain.is_timed_out:
        decision.holds.extend(_hold_until_finished(pod) for pod in newcomers if finishes_alone(pod))
    # The reboot or removal would end the newcomers too. Once the listed pods have left, a last ready one holds it up.
    if drain.ends_pods and not pods:
        decision.holds.extend(_last_pods_among(view, drain, newcomers))
    decision.holds.sort(key=lambda hold: hold.reason.value)
    return decision


def _refusals_now(pods: Collection[PodView], drain: NodeDrain) -> list[str]:
    """Return why the settings forbid what the drain would do to these pods at this time."""
    settings = drain.settings
    refusals = refusals_of(pods, settings)
    # Deleting at the timeout also ends the unfinished pods, which `refusals_of` has left out.
    is_deleting = drain.is_timed_out and settings.on_timeout == "delete"
    were_unfinished_left_out = not settings.delete_unmanaged_pods
    if is_deleting and were_unfinished_left_out:
        for pod in pods:
            if not finishes_alone(pod):
                continue
            if refusal := _empty_dir_refusal(pod, settings):
                refusals.append(refusal)
    return refusals


def listed_pods(view: View, drain: NodeDrain) -> list[PodView]:
    """Return the pods that a drain has yet to move. As in `kubectl drain`, one that came later is not among them."""
    pods = (pod for pod in view.pods_on(drain.node) if not pod.stays)
    return [pod for pod in pods if drain.start.lists(pod.uid) and pod.uid not in drain.kept]


def _newcomers(view: View, drain: NodeDrain) -> list[PodView]:
    """Return the evictable pods that came to the node after the drain had begun."""
    return [pod for pod in view.pods_on(drain.node) if not pod.stays and not drain.start.lists(pod.uid)]


def _pods_left_behind(view: View, drain: NodeDrain) -> list[PodView]:
    """Return the pods that a drain leaves to the next step, if it gives up now."""
    pods = listed_pods(view, drain)
    if drain.ends_pods:
        pods += _newcomers(view, drain)
    return pods


def _hold_of(view: View, drain: NodeDrain, pod: PodView, head_start: Collection[PodOwner], leaving: int) -> Hold | None:
    """Return what holds a pod, or None if it may go now.

    `head_start` has the workloads whose pods go before all others. `leaving` is the number of ready pods of this pod's
    workload that go in the same step.
    """
    if pod.is_terminating:
        return Hold(pod, HoldReason.TERMINATING, f"pod {pod.full_name} to terminate")
    if finishes_alone(pod) and not _may_remove_unfinished(drain):
        return _hold_until_finished(pod)
    if head_start and pod.workload not in head_start:
        waiting_for = f"a pod of {min(head_start)} to get another node, before pod {pod.full_name} is evicted"
        return Hold(pod, HoldReason.HEAD_START, waiting_for)
    # The remaining rules keep a workload that wants several pods from losing its last ready one.
    if not _is_protected(view, drain, pod):
        return None
    is_last_ready_pod = len(view.ready_pods_of(pod.workload)) - leaving <= 1
    if not is_last_ready_pod:
        return None
    if not _has_consent(drain, pod.workload):
        return _hold_for_unread_workload(view, pod) if pod.workload in view.unread else _hold_last_ready_pod(pod)
    # The operator accepts downtime, but waiting for a replacement may still avoid it.
    if _expects_replacement(view, drain, pod.workload):
        return Hold(pod, HoldReason.REPLACEMENT, f"a replacement for a pod of {pod.workload} to be ready")
    return None


def _hold_until_finished(pod: PodView) -> Hold:
    return Hold(pod, HoldReason.FINISHING, f"pod {pod.full_name}, which has no controller, to finish")


def _hold_last_ready_pod(pod: PodView) -> Hold:
    waiting_for = f"another pod of {pod.workload} to be ready, because {pod.name} on {pod.node} is the last one"
    return Hold(pod, HoldReason.LAST_READY_POD, waiting_for)


def _hold_for_unread_workload(view: View, pod: PodView) -> Hold:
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
        is_left_to_finish = finishes_alone(pod) and not settings.delete_unmanaged_pods
        if pod.is_terminating or is_left_to_finish:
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


def _workloads_with_ready_pods(pods: Iterable[PodView]) -> list[PodOwner]:
    """Return the workloads that have a ready pod among `pods`."""
    return list(dict.fromkeys(pod.workload for pod in pods if pod.is_replica and pod.is_ready))


def _is_protected(view: View, drain: NodeDrain, pod: PodView) -> bool:
    """Return whether a pod is a ready one of a workload that wants several, or that may do so."""
    if not pod.is_replica or not pod.is_ready or pod.workload.matches(drain.settings.ignored_workloads):
        return False
    if pod.workload in view.unread or wanted_pods(view, pod.workload) > 1:
        return True
    # A custom kind that does not state its size seems to want fewer pods once the drain has evicted some.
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
    pod_by_workload = {pod.workload: pod for pod in pods if _is_protected(view, drain, pod)}
    holds = []
    for workload, pod in pod_by_workload.items():
        has_other_pod = any(ready.uid not in uids for ready in view.ready_pods_of(workload))
        if has_other_pod or _has_consent(drain, workload):
            continue
        holds.append(_hold_for_unread_workload(view, pod) if workload in view.unread else _hold_last_ready_pod(pod))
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


def _workloads_with_head_start(view: View, drain: NodeDrain, pods: Iterable[PodView]) -> set[PodOwner]:
    """Return the workloads that go first, because they have no pod on another node and may still get one."""
    if drain.elapsed_s >= min(HEAD_START_S, drain.settings.timeout_s / 2):
        return set()
    protected = {pod.workload for pod in pods if _is_protected(view, drain, pod)}
    head_start = set()
    for workload in protected - view.unread.keys():
        if all(_has_yet_to_move(pod, drain) for pod in view.pods_of(workload)):
            head_start.add(workload)
    return head_start


def _has_yet_to_move(pod: PodView, drain: NodeDrain) -> bool:
    """Return whether a pod is still to be evicted from the drained node, or the scheduler has yet to look at it."""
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


def newest_ready_pod(view: View, held: Iterable[PodView]) -> str | None:
    """Return when the newest ready pod of the held pods' workloads was created, or None. A later time is progress."""
    creation_times: list[str] = []
    for workload in {pod.workload for pod in held}:
        creation_times += [pod.created for pod in view.ready_pods_of(workload) if pod.created]
    return max(creation_times, default=None)


def without_readiness(view: View, uids: Collection[str]) -> View:
    """Return a view in which these pods are not ready, because another drain is removing them."""
    return replace(view, pods=[replace(pod, is_ready=False) if pod.uid in uids else pod for pod in view.pods])
