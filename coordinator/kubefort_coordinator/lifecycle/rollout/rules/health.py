"""Decide what the gate `pods` waits for. A rollout answers for the pods that it can have broken, and for no others.

    missing      Controllers have as many ready pods again as before the batch.
    restarting   No pod of a stable workload keeps restarting on a changed host.
    uptime       The pods that moved to the first changed host have run for a while, and so have those on the last.

A pod is "at stake" if the rollout can affect it. PodCounts has their number for one controller.

Each check has a function that names the owners whose state it needs, because reading all of them takes too long.
Each returns texts that complete "waiting for ...".
"""

import hashlib
import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from kubefort.model.document import Document, encode
from kubefort.model.operations.operation import GateSettings
from kubefort.model.settings.cluster import Role
from kubefort.model.settings.rollout_defaults import MIN_POD_UPTIME_S
from kubefort.model.text import printable
from msgspec.structs import replace

from kubefort_coordinator.core.util.fan_out import in_turns
from kubefort_coordinator.lifecycle.rollout.rules.view import PodView, View
from kubefort_coordinator.lifecycle.workloads.owners import OWN, PodOwner

MAX_COUNTS_BYTES = 768 * 1024
"""A record must be smaller than the largest request to etcd. This holds about 5,000 controllers."""
MAX_WORKLOADS = 10_000
"""The most controllers that a baseline lists as stable, and the most workloads that it lists as spread."""
MAX_UPDATES = 1000
"""The most unfinished updates that a baseline lists."""
MAX_BOOT_ENTRIES = 10_000
"""The most hosts and pods in WorkloadBaseline.changed."""
REPEATED = 2
"""The number of restarts from which a pod keeps restarting. A single one is often a race at its start."""
LONG_RUN_S = 600.0
"""A container that has run this long was not in a crash loop. The kubelet resets its back-off after the same time."""
MAX_QUIET_S = 300.0
"""The most that the length of its last run can make a restarted pod run, to show that its restarts have stopped."""

Uptimes = Mapping[str, float]
"""Pod UID -> the seconds for which the pod has been seen ready without a restart."""


class PodCounts(Document, frozen=True, array_like=True):
    """The ready pods of one controller before a batch.

    Attributes:
        ready: The number of all of them.
        at_stake: The number of those that the rollout can affect.
        displaced: The number of those on the batch's hosts; 0 once they have been replaced.
        newest: When its newest pod was created. A later one is a replacement, so it is at stake too.
        spec_hash: See `owners.spec_hash`; "" if changes do not matter or are unknown.
        unready: The number of its other pods, which the rollout does not answer for.
        updated: The number that an update from before the rollout had replaced. They excuse no new failure.
    """

    owner: PodOwner
    workload: PodOwner
    ready: int
    at_stake: int
    displaced: int
    newest: str
    keeps_running: bool
    spec_hash: str = ""
    unready: int = 0
    updated: int = 0


class BatchBaseline(Document, frozen=True):
    """What is at stake in a batch: the pods on its hosts and on those of earlier batches, and those in kube-system.

    Attributes:
        kind: The kind of the operation. A new attempt of that kind can continue the record.
        pod_counts: The counts of each controller that has pods at stake.
        visited: The hosts of all batches, including this one.
        everywhere: All pods are at stake, because the batch is a control-plane host or has canaries.
        is_rollback: The hosts that have not been visited may be what breaks pods.
        restarts: Host of the batch -> the restarts so far of the pods that no drain evicts, if there were any.
        drains: The rollout drains the batch.
    """

    kind: str
    pod_counts: tuple[PodCounts, ...] = ()
    batch: tuple[str, ...] = ()
    visited: tuple[str, ...] = ()
    everywhere: bool = False
    is_rollback: bool = False
    restarts: dict[str, int] = {}
    drains: bool = True


class UnfinishedUpdate(Document, frozen=True, array_like=True):
    """A user's rolling update when a rollout began: the controller's `spec_hash`, and how many pods it had replaced."""

    spec_hash: str
    updated: int


class WorkloadBaseline(Document, frozen=True):
    """The workloads when a rollout began, and what it has learned since. Owners appear as their `digest`.

    Attributes:
        kind: As in BatchBaseline.
        stable: Controller -> its `spec_hash`, for those whose pods were all ready and not restarting.
        spread: The workloads that had pods on several nodes.
        newest: When the newest pod was created.
        changed: Changed host -> pod UID -> its restarts when the host had booted; None while it still boots.
        proven: The roles of which a changed host has passed the uptime check.
        updating: Controller -> its rolling update, for those that were in the middle of one.
    """

    kind: str
    stable: dict[str, str] = {}
    spread: tuple[str, ...] = ()
    newest: str = ""
    changed: dict[str, dict[str, int] | None] = {}
    proven: tuple[Role, ...] = ()
    updating: dict[str, UnfinishedUpdate] = {}


def digest(owner: PodOwner) -> str:
    """Return a short name for an owner, so that a record can hold thousands."""
    return hashlib.sha256("/".join(owner).encode(errors="replace")).hexdigest()[:16]


def without_ignored(view: View, gate: GateSettings) -> View:
    """Return the pods of a view, without the workloads that the operator skips."""
    if not gate.ignored_workloads:
        return view
    workloads = {pod.workload for pod in view.pods}
    ignored = {workload for workload in workloads if workload.matches(gate.ignored_workloads)}
    return View([pod for pod in view.pods if pod.workload not in ignored], view.owners, view.unread)


# Changes by a workload's owner


def can_change(owner: PodOwner) -> bool:
    """Return whether a user can change the pods that a controller creates. Those of a ReplicaSet or a Job never do."""
    return owner.kind not in ("ReplicaSet", "Job", "Pod") and owner not in OWN


def _spec_hash(view: View, owner: PodOwner) -> str:
    """Return the hash of a controller's spec for a record, or "" if it is unknown or cannot change."""
    state = view.owners.get(owner)
    if state is None or not can_change(owner):
        return ""
    return state.spec_hash


def _has_new_spec(view: View, owner: PodOwner, old_hash: str) -> bool:
    state = view.owners.get(owner)
    if state is None or not old_hash:
        return False
    return state.spec_hash != old_hash


def _is_changed_by_owner(view: View, baseline: WorkloadBaseline, owner: PodOwner) -> bool:
    """Return whether a user has updated a stable controller, so that its pods say nothing about the rollout."""
    state = view.owners.get(owner)
    if state is None or not can_change(owner):
        return False
    if _has_new_spec(view, owner, baseline.stable[digest(owner)]):
        return True
    earlier = _update_from_before(view, baseline, owner)
    if earlier is None:
        return state.updated > 0
    # A drain also replaces pods with updated ones. That is no progress while the pod that held the update still does.
    is_still_held = any(not pod.is_ready and pod.created <= baseline.newest for pod in view.by_owner.get(owner, ()))
    return state.updated != earlier.updated and not is_still_held


def _update_from_before(view: View, baseline: WorkloadBaseline, owner: PodOwner) -> UnfinishedUpdate | None:
    """Return the update that a controller was in when the rollout began. None if it has no such update any more."""
    update = baseline.updating.get(digest(owner))
    if update is None or _has_new_spec(view, owner, update.spec_hash):
        return None
    return update


def _updated_pods(view: View, owner: PodOwner) -> int:
    """Return how many pods a user's unfinished update of a controller has replaced, or 0 if that is unknown."""
    state = view.owners.get(owner)
    if state is None or not can_change(owner):
        return 0
    return state.updated


# The baseline


def _quiet_time(pod: PodView, at_least_s: float) -> float:
    """Return how long a pod must run to show that its restarts have stopped: well beyond its last run."""
    last_run_s = pod.last_run.seconds if pod.last_run else 0.0
    return max(at_least_s, min(2 * last_run_s, MAX_QUIET_S))


def is_crash_looping(pod: PodView, now: float) -> bool:
    """Return whether a pod has restarted after a short run, and has not run much longer since. `now` is Unix time."""
    if pod.last_run is None or pod.last_run.seconds >= LONG_RUN_S:
        return False
    return not pod.is_ready or now - pod.last_run.restarted_at < _quiet_time(pod, MIN_POD_UPTIME_S)


def _is_stable(pods: Sequence[PodView], now: float) -> bool:
    """Return whether a controller has scheduled pods, and all of them are ready servers that do not crash."""
    scheduled = [pod for pod in pods if pod.node is not None]
    if not scheduled:
        return False
    return all(pod.keeps_running and pod.is_ready and not is_crash_looping(pod, now) for pod in scheduled)


def take_baseline(view: View, kind: str, now: float, *, is_repair: bool = False) -> WorkloadBaseline:
    """Return the baseline. The view needs the owners that `can_change`.

    For a repair no workload counts as stable, so that neither restarts nor the uptime check can hold it.
    """
    stable = []
    if not is_repair:
        stable = [owner for owner, pods in view.by_owner.items() if _is_stable(pods, now)]
    workloads = dict.fromkeys(pod.workload for pod in view.pods if pod.is_replica)
    spread = [workload for workload in workloads if len(_nodes_of(view, workload)) > 1]
    spec_hashes = {digest(owner): _spec_hash(view, owner) for owner in _fair_share(stable)}
    spread_digests = tuple(digest(workload) for workload in _fair_share(spread))
    newest = max((pod.created for pod in view.pods), default="")
    updating = {}
    if not is_repair:
        for owner in _fair_share(owner for owner in view.by_owner if _updated_pods(view, owner) > 0)[:MAX_UPDATES]:
            updating[digest(owner)] = UnfinishedUpdate(_spec_hash(view, owner), _updated_pods(view, owner))
    return WorkloadBaseline(kind, stable=spec_hashes, spread=spread_digests, newest=newest, updating=updating)


def with_stable_workloads(view: View, baseline: WorkloadBaseline, now: float) -> WorkloadBaseline:
    """Return an earlier baseline with the controllers that are stable now. The view is as for `take_baseline`."""
    stable = baseline.stable | take_baseline(view, baseline.kind, now).stable
    return replace(baseline, stable=dict(islice(stable.items(), MAX_WORKLOADS)))


def _fair_share(owners: Iterable[PodOwner]) -> list[PodOwner]:
    """Return at most MAX_WORKLOADS owners, taken from each namespace in turn, so that one tenant cannot take all."""
    return in_turns(owners, lambda owner: owner.namespace)[:MAX_WORKLOADS]


def _nodes_of(view: View, workload: PodOwner) -> set[str]:
    return {pod.node for pod in view.pods_of(workload) if pod.node is not None}


def without_failing(view: View, baseline: WorkloadBaseline, now: float) -> WorkloadBaseline:
    """Return the baseline without the workloads that crash by themselves: in an old pod, on an unchanged host."""
    failing = set()
    for pod in view.pods:
        is_untouched = pod.created <= baseline.newest and pod.node not in baseline.changed
        if is_untouched and is_crash_looping(pod, now):
            failing.add(digest(pod.owner))
    return replace(baseline, stable={key: value for key, value in baseline.stable.items() if key not in failing})


def after_boot(view: View, baseline: WorkloadBaseline) -> WorkloadBaseline:
    """Return the baseline with the restarts so far on the hosts that were booting. Those are no evidence."""
    changed: dict[str, dict[str, int] | None] = {}
    entries = 0
    for host in reversed(baseline.changed):  # if not all hosts fit, the latest are kept
        restarts = baseline.changed[host]
        if restarts is None:  # the host was booting, so its restarts are counted now
            pods = (pod for pod in view.pods_on(host) if digest(pod.owner) in baseline.stable)
            restarts = {pod.uid: pod.restarts for pod in pods if pod.restarts > 0}
        entries += 1 + len(restarts)  # one for the host, and one for each pod
        if entries > MAX_BOOT_ENTRIES:
            break
        changed[host] = restarts
    return replace(baseline, changed=dict(reversed(changed.items())))


# Missing pods


def count_pods(
    view: View, record: BatchBaseline, now: float, baseline: WorkloadBaseline | None = None
) -> BatchBaseline:
    """Return the record with what is at stake. The view needs the owners that `can_change`."""
    visited = set(record.visited)
    all_counts = []
    for owner, pods in view.by_owner.items():
        newest = max(pod.created for pod in pods)
        ready = [pod for pod in pods if pod.is_ready and not is_crash_looping(pod, now)]
        at_stake = sum(_is_at_stake(pod, record, visited, newest) for pod in ready)
        displaced = sum(pod.node in record.batch for pod in ready)
        # The pods have one controller, so the first stands for all of them.
        keeps_running = pods[0].keeps_running
        # A pod that runs to completion may end by itself, so it matters only if the batch displaces it.
        if displaced > 0 or (at_stake > 0 and keeps_running):
            has_earlier_update = baseline is not None and _update_from_before(view, baseline, owner) is not None
            counts = PodCounts(
                owner=owner,
                workload=pods[0].workload,
                ready=len(ready),
                at_stake=at_stake,
                displaced=displaced,
                newest=newest,
                keeps_running=keeps_running,
                spec_hash=_spec_hash(view, owner),
                unready=len(pods) - len(ready),
                updated=_updated_pods(view, owner) if has_earlier_update else 0,
            )
            all_counts.append(counts)
    restarts = {host: count for host in record.batch if (count := _restarts_of_staying_pods(view, host))}
    return replace(record, pod_counts=tuple(_counts_that_fit(all_counts)), restarts=restarts)


def _restarts_of_staying_pods(view: View, host: str) -> int:
    return sum(pod.restarts for pod in view.pods_on(host) if pod.stays and pod.workload not in OWN)


def _counts_that_fit(all_counts: Iterable[PodCounts]) -> Iterator[PodCounts]:
    """Yield as many counts as a record holds: those with displaced pods first, and from each namespace in turn."""
    ordered = in_turns(all_counts, lambda counts: counts.owner.namespace)
    ordered.sort(key=lambda counts: counts.displaced == 0)
    size = 0
    for counts in ordered:
        size += len(encode(counts)) + len(",")
        if size > MAX_COUNTS_BYTES:
            return
        yield counts


def _is_at_stake(pod: PodView, record: BatchBaseline, visited: Collection[str], newest: str) -> bool:
    """Return whether the rollout can affect a pod. One that was created after `newest` is a replacement, so it can."""
    if record.everywhere or pod.namespace == "kube-system":
        return True
    return pod.node in visited or pod.created > newest


def after_recovery(view: View, record: BatchBaseline) -> BatchBaseline:
    """Return the record for the time after the displaced pods have been replaced, such as a soak."""
    all_counts = []
    for counts in record.pod_counts:
        if counts.displaced == 0:
            all_counts.append(counts)
            continue
        creation_times = [pod.created for pod in view.by_owner.get(counts.owner, ()) if pod.is_ready]
        all_counts.append(replace(counts, displaced=0, newest=max(creation_times, default=counts.newest)))
    return replace(record, pod_counts=tuple(all_counts))


def _working_pods(view: View, record: BatchBaseline, counts: PodCounts) -> list[PodView]:
    """Return the ready pods of a controller. In a rollback, also return those that only the rollback can repair."""
    working = []
    for pod in view.by_owner.get(counts.owner, ()):
        if pod.is_ready:
            working.append(pod)
        elif record.is_rollback and pod.node is not None:
            awaits_rollback_of_its_host = pod.node not in record.visited
            if pod.restarts > 0 or awaits_rollback_of_its_host:
                working.append(pod)
    return working


def short_of_pods(view: View, record: BatchBaseline, gate: GateSettings) -> list[PodCounts]:
    """Return the controllers that have lost pods for which the rollout may answer. `missing` needs their owners."""
    visited = set(record.visited)
    short = []
    for counts in record.pod_counts:
        working = _working_pods(view, record, counts)
        if len(working) >= counts.ready or counts.workload.matches(gate.ignored_workloads):
            continue
        working_at_stake = sum(_is_at_stake(pod, record, visited, counts.newest) for pod in working)
        if working_at_stake >= counts.at_stake:
            continue  # it has lost pods only where the rollout cannot affect them
        # A controller's owner may delete and add pods at any time. So the loss counts only if the batch has displaced
        # pods, a pod from before the batch has stopped working, or the rollout itself changes the workload.
        old_pods = (pod for pod in view.by_owner.get(counts.owner, ()) if pod.created <= counts.newest)
        has_failed_pod = sum(not pod.is_ready for pod in old_pods) > counts.unready
        is_managed_by_kubefort = counts.owner in OWN
        if counts.displaced > 0 or has_failed_pod or is_managed_by_kubefort:
            short.append(counts)
    return short


def missing(view: View, record: BatchBaseline, short: Iterable[PodCounts]) -> dict[PodOwner, str]:
    """Return workload -> what to wait for, for each of the `short_of_pods` whose owner still wants the pods."""
    waits = {}
    for counts in short:
        if counts.owner in view.unread:
            waits[counts.workload] = f"{counts.owner} to be readable ({view.unread[counts.owner]})"
            continue
        if _has_new_spec(view, counts.owner, counts.spec_hash):
            continue  # a user's update replaces its pods
        expected = min(counts.ready, _wanted_pods(view, record, counts))
        ready = len(_working_pods(view, record, counts))
        if ready < expected:
            waits[counts.workload] = f"the pods of {counts.workload} to be ready again ({ready} of {expected} ready)"
    return waits


def _wanted_pods(view: View, record: BatchBaseline, counts: PodCounts) -> int:
    """Return how many pods a controller wants, apart from those that were broken or that a user's update replaced."""
    state = view.owners.get(counts.owner)
    existing = len(view.by_owner.get(counts.owner, ()))
    if state is None:  # the controller is gone, so nothing replaces its pods
        return existing
    if state.wanted is None:  # a custom kind may have had no time to replace the displaced pods
        return existing + counts.displaced if counts.keeps_running else existing
    is_managed_by_kubefort = counts.owner in OWN
    if is_managed_by_kubefort:  # its update is the rollout's own, and not a user's
        return state.wanted
    # A StatefulSet that is scaled down keeps its first pods, even if they are broken.
    old_pods = [pod for pod in view.by_owner.get(counts.owner, ()) if pod.created <= counts.newest]
    unready_now = sum(not pod.is_ready for pod in old_pods)
    still_broken = min(unready_now, counts.unready)
    if counts.owner.is_daemon_set:  # with maxSurge, a broken pod runs next to the one that it was to replace
        still_broken -= max(0, existing - state.wanted)
    newly_updated = state.updated - counts.updated
    if counts.updated > 0 and not record.drains:  # the rollout removes no pod, so it has caused no replacement
        return state.wanted - max(0, newly_updated) - max(0, still_broken)
    return state.wanted - max(0, newly_updated, still_broken)


# Repeated restarts


def _restarts_since_boot(baseline: WorkloadBaseline, pod: PodView) -> int:
    restarts_at_boot = baseline.changed.get(pod.node or "") or {}
    return pod.restarts - restarts_at_boot.get(pod.uid, 0)


def restarted_pods(view: View, baseline: WorkloadBaseline, batch: Collection[str]) -> list[PodView]:
    """Return the pods of stable workloads that have restarted repeatedly on a changed host, since that host booted.

    The hosts of the next `batch` are left out, because changing them again may be the repair.
    """
    pods = []
    for host, restarts_at_boot in baseline.changed.items():
        is_booting = restarts_at_boot is None
        if is_booting or host in batch:
            continue
        for pod in view.pods_on(host):
            restarts = _restarts_since_boot(baseline, pod)
            if restarts >= REPEATED and not pod.is_terminating and digest(pod.owner) in baseline.stable:
                pods.append(pod)
    return pods


def restarting(
    view: View, baseline: WorkloadBaseline, restarted: Iterable[PodView], uptimes: Uptimes, gate: GateSettings
) -> dict[PodOwner, str]:
    """Return workload -> what to wait for, for the `restarted_pods` that have not stopped. It needs their owners."""
    waits = {}
    for pod in restarted:
        # At most half the gate's timeout, so that a pod that has stopped restarting can pass in time.
        quiet_s = min(_quiet_time(pod, gate.min_pod_uptime_s), gate.timeout_s / 2)
        has_stopped = pod.is_ready and uptimes.get(pod.uid, 0.0) >= quiet_s
        if not has_stopped and not _is_changed_by_owner(view, baseline, pod.owner):
            waits[pod.workload] = f"pod {pod.name} of {pod.workload} to stop restarting on {pod.node}"
    return waits


# The uptime check of the first and the last changed hosts


class UptimeVerdict(NamedTuple):
    """`waits` maps workloads to what they have yet to show. `has_evidence` is False if no pod has moved."""

    waits: dict[PodOwner, str]
    has_evidence: bool


def moved_pods(view: View, baseline: WorkloadBaseline, hosts: Iterable[str]) -> list[PodView]:
    """Return the pods of stable workloads that have started on these changed hosts during the rollout."""
    moved = []
    for host in hosts:
        for pod in view.pods_on(host):
            is_new = pod.created >= baseline.newest  # the timestamps have whole seconds
            if not is_new or not pod.is_replica or pod.is_terminating:
                continue
            if pod.workload not in OWN and digest(pod.owner) in baseline.stable:
                moved.append(pod)
    return moved


def pods_of_last_batch(view: View, baseline: WorkloadBaseline, record: BatchBaseline) -> list[PodView]:
    """Return the pods of stable workloads on the hosts that changed last, for which no later gate would wait.

    The list is empty if the first host needed no uptime check, and no pod has started on these hosts either.
    """
    if record.is_rollback:
        return []
    hosts = [host for host in record.batch if host in baseline.changed]
    had_unready_pods = {counts.owner for counts in record.pod_counts if counts.unready > 0}
    pods = []
    for host in hosts:
        for pod in view.pods_on(host):
            if pod.is_terminating or pod.workload in OWN or digest(pod.owner) not in baseline.stable:
                continue
            # Such a pod may have been broken before the batch. If it was not, `missing` waits for it.
            if pod.is_ready or pod.owner not in had_unready_pods:
                pods.append(pod)
    newest_before = max((counts.newest for counts in record.pod_counts), default=baseline.newest)
    has_new_pod = any(pod.created > newest_before for pod in pods)
    has_restarted_pod = any(_restarts_of_staying_pods(view, host) > record.restarts.get(host, 0) for host in hosts)
    if baseline.proven or has_new_pod or has_restarted_pod:
        return pods
    return []


def _uptime_group(pod: PodView) -> tuple[PodOwner, str | None]:
    """Return the same value for pods of which one can pass for all. A DaemonSet's pod stands only for its own node."""
    return pod.owner, pod.node if pod.stays else None


def judge_uptimes(
    view: View, baseline: WorkloadBaseline, moved: Iterable[PodView], uptimes: Uptimes, gate: GateSettings
) -> UptimeVerdict:
    """Return whether the `moved_pods` or the `pods_of_last_batch` have run for long enough. It needs their owners.

    One pod of each controller is enough, so that a workload that keeps scaling up cannot prolong the uptime check.
    """
    evidence = [pod for pod in moved if not _is_changed_by_owner(view, baseline, pod.owner)]
    passed_groups = {
        _uptime_group(pod) for pod in evidence if pod.is_ready and uptimes.get(pod.uid, 0.0) >= gate.min_pod_uptime_s
    }
    waits = {}
    restarts = {pod.uid: _restarts_since_boot(baseline, pod) for pod in evidence}
    # The likeliest culprit comes first: an unready pod, and then the one with the most restarts.
    for pod in sorted(evidence, key=lambda pod: (pod.is_ready, -restarts[pod.uid])):
        if _uptime_group(pod) in passed_groups or pod.workload in waits:
            continue
        waiting_for = f"pod {pod.name} of {pod.workload} to stay ready on {pod.node} for {gate.min_pod_uptime_s:.0f} s"
        if restarts[pod.uid] > 0:
            waiting_for += f" (restarts: {restarts[pod.uid]})"
        waits[pod.workload] = waiting_for
    return UptimeVerdict(waits, has_evidence=bool(evidence))


def pods_under_way(
    view: View, baseline: WorkloadBaseline, record: BatchBaseline, kept: Collection[str]
) -> list[PodOwner]:
    """Return the stable workloads with a pod that has yet to get from the batch to the scheduler.

    Such a pod may land on a changed host, so the check must wait for it. `kept` has the UIDs of pods that stay.
    """
    workloads = []
    for counts in _counts_with_moving_pods(baseline, record):
        settled = 0
        for pod in view.by_owner.get(counts.owner, ()):
            is_scheduled = pod.node is not None or pod.unschedulable is not None
            if is_scheduled and not _must_leave(pod, record, counts, kept):
                settled += 1
        if settled < counts.ready:
            workloads.append(counts.workload)
    return workloads


def undrained_hosts(view: View, baseline: WorkloadBaseline, record: BatchBaseline, kept: Collection[str]) -> set[str]:
    """Return the hosts of the batch that some of the `pods_under_way` have yet to leave."""
    hosts = set()
    for counts in _counts_with_moving_pods(baseline, record):
        for pod in view.by_owner.get(counts.owner, ()):
            if pod.node is not None and _must_leave(pod, record, counts, kept):
                hosts.add(pod.node)
    return hosts


def _counts_with_moving_pods(baseline: WorkloadBaseline, record: BatchBaseline) -> Iterator[PodCounts]:
    """Yield the counts of the stable workloads whose pods the batch evicts."""
    for counts in record.pod_counts:
        is_replaced = counts.owner.kind != "Pod" and not counts.owner.is_daemon_set and counts.owner not in OWN
        if is_replaced and counts.displaced > 0 and digest(counts.owner) in baseline.stable:
            yield counts


def _must_leave(pod: PodView, record: BatchBaseline, counts: PodCounts, kept: Collection[str]) -> bool:
    """Return whether a pod has been on a host of the batch since before the batch, and the drain is to evict it."""
    return pod.node in record.batch and pod.created <= counts.newest and pod.uid not in kept


# The end


def concentrated_workloads(view: View, baseline: WorkloadBaseline) -> list[PodOwner]:
    """Return the workloads that were on several nodes, and now have several pods on one."""
    spread = set(baseline.spread)
    workloads = []
    for workload in dict.fromkeys(pod.workload for pod in view.pods if pod.is_replica):
        scheduled = sum(pod.node is not None for pod in view.pods_of(workload))
        if scheduled > 1 and len(_nodes_of(view, workload)) == 1 and digest(workload) in spread:
            workloads.append(workload)
    return workloads


def concentrated(view: View, baseline: WorkloadBaseline) -> list[str]:
    """Return a line for each of the `concentrated_workloads`, with a command that spreads it. It needs their owners."""
    lines = []
    for workload in concentrated_workloads(view, baseline):
        pods = [pod for pod in view.pods_of(workload) if pod.node is not None]
        state = view.owners.get(workload)
        if state is not None and state.can_roll and workload.kind in ("Deployment", "StatefulSet"):
            action = ["rollout", "restart", f"{workload.kind.lower()}/{workload.name}"]
        else:
            action = ["delete", "pod", pods[-1].name]
        command = shlex.join(["kubectl", "-n", workload.namespace, *action])
        line = f"all pods of {workload} are now on {pods[0].node}; to spread them, run `{command}`"
        lines.append(printable(line))  # a pod's owner can have any name
    return lines
