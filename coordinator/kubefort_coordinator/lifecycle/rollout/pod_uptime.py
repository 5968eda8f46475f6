"""The uptime check: pods must run for a while on the first and on the last changed hosts of a rollout that drains.

The first host of a role was empty when its gate passed, so the pods of the next drain are the first evidence that it
can run pods. The check holds that drained host. A fault on a later host holds a later gate, except on the last hosts,
so the check also holds the final gate.
"""

import asyncio
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf

from kubefort.model.operations.operation import DrainSettings, GateSettings
from kubefort.model.settings.cluster import Role
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Paused
from kubefort_coordinator.lifecycle.rollout import pods_gate
from kubefort_coordinator.lifecycle.rollout.rules import batches, health, reader
from kubefort_coordinator.lifecycle.rollout.rules.health import WorkloadBaseline
from kubefort_coordinator.lifecycle.rollout.rules.placement import Placement
from kubefort_coordinator.lifecycle.rollout.rules.view import PodView, View
from kubefort_coordinator.lifecycle.workloads.owners import PodOwner

POLL_INTERVAL_S = 1.0
POLL_REST_FACTOR = 2
"""In a large cluster, the check rests this multiple of the time that its last poll took."""


@dataclass
class UptimeCheck:
    """What the last poll found. All hosts of a batch share it, because a poll reads every pod.

    Attributes:
        is_due: False if no host of the role has changed, or one has passed already.
        can_prove: False if an earlier rollout has changed the hosts, so that they say nothing about this one.
        kept: Host -> the UIDs of its pods that cannot move; None before the first poll. The moved pods may need them,
            and they would be down for the whole check, so they leave after it.
        under_way: The workloads with a pod that has yet to get from the batch to the scheduler.
        undrained: The hosts of the batch that such a pod has yet to leave.
        last_terminating: When one of those workloads last had a terminating pod in the batch, in monotonic seconds;
            minus infinity if never.
        next_poll: The earliest time for the next poll, in monotonic seconds; minus infinity for at once.
    """

    is_due: bool = False
    can_prove: bool = False
    kept: dict[str | None, set[str]] | None = None
    verdict: health.UptimeVerdict = field(default_factory=lambda: health.UptimeVerdict({}, has_evidence=False))
    under_way: list[PodOwner] = field(default_factory=list)
    undrained: set[str] = field(default_factory=set)
    last_terminating: float = -inf
    next_poll: float = -inf
    uptimes: pods_gate.UptimeWatch = field(default_factory=pods_gate.UptimeWatch)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


def reset(coordinator: Coordinator) -> None:
    """Forget the check of the last batch, or of a rollout that has stopped."""
    coordinator.forget(UptimeCheck)


async def kept_pods(coordinator: Coordinator, name: str, settings: DrainSettings) -> set[str]:
    """Return the UIDs of the pods that the drain of a host must leave, until `release_kept_pods`."""
    check = await _poll(coordinator, name, settings)
    if not check.is_due or check.kept is None:
        return set()
    return check.kept.get(name, set())


def release_kept_pods(coordinator: Coordinator, name: str) -> None:
    """Let the drain of a host evict the pods that cannot move. If one moves after all, it is checked too."""
    check = coordinator.memory(UptimeCheck)
    if check.kept is not None:
        check.kept.pop(name, None)
    check.next_poll = -inf
    coordinator.timers.reset("moved-pods", name)


async def wait(coordinator: Coordinator, name: str, settings: DrainSettings) -> str | None:
    """Return what a drained host waits for before it is changed, or None. Raises Paused after the gate's timeout."""
    check = await _poll(coordinator, name, settings)
    if not check.is_due:
        return None
    gate = pods_gate.settings(coordinator)
    elapsed_s = coordinator.timers.elapsed("moved-pods", name)
    # First, the pods that have moved to a changed host must stay up for long enough. A timeout pauses the rollout.
    if check.verdict.waits:
        workload, waiting_for = next(iter(check.verdict.waits.items()))
        if elapsed_s < gate.timeout_s + gate.min_pod_uptime_s:
            return waiting_for
        coordinator.timers.reset("moved-pods", name)
        raise Paused(
            f"cannot change {name}: timed out after {gate.timeout_s:.0f} s waiting for {waiting_for}",
            "run `kubectl describe pod` to see whether the change to its host is the cause; if it is not, "
            f"resume with --ignore-workloads {shlex.quote(workload.full_name)}",
        )
    # Second, wait for the pods that may still move there. After the timeout, continue without them.
    if elapsed_s < gate.timeout_s:
        moving_pods = _pods_yet_to_move(coordinator, check, name, gate)
        if moving_pods:
            return moving_pods
    # If a pod has run on a host that this rollout changed, later hosts of the role need no check.
    if check.verdict.has_evidence and check.can_prove:
        _note_passed(coordinator, coordinator.records.require_host(name).role)
        check.is_due = False
    return None


async def last_batch_blocker(coordinator: Coordinator, view: View, watch: pods_gate.UptimeWatch) -> str | None:
    """Return what the final gate waits for until the pods on the last changed hosts have run for a while, or None."""
    gate = pods_gate.settings(coordinator)
    baseline = pods_gate.baseline(coordinator)
    if baseline is None or gate.min_pod_uptime_s == 0:
        return None
    baseline = health.without_failing(view, baseline, coordinator.clock())
    last_batch = pods_gate.batch_baseline(coordinator)
    pods = health.pods_of_last_batch(health.without_ignored(view, gate), baseline, last_batch)
    settings = pods_gate.drain_settings(coordinator)
    verdict = await _judge(coordinator, view, baseline, pods, watch=watch, settings=settings)
    return next(iter(verdict.waits.values()), None)


async def _judge(
    coordinator: Coordinator,
    view: View,
    baseline: WorkloadBaseline,
    pods: Sequence[PodView],
    *,
    watch: pods_gate.UptimeWatch,
    settings: DrainSettings,
) -> health.UptimeVerdict:
    """Note in `watch` which of the `pods` are ready, and return whether they have run for long enough."""
    if settings.answered:  # the operator has seen the state of these workloads, and accepts that they are down
        pods = [pod for pod in pods if str(pod.workload) not in settings.downtime]
    changeable_owners = [pod.owner for pod in pods if health.can_change(pod.owner)]
    view = await reader.with_owners(coordinator.kubernetes(), view, changeable_owners)
    uptimes = watch.observe(pods, coordinator.monotonic())
    return health.judge_uptimes(view, baseline, pods, uptimes, pods_gate.settings(coordinator))


def _pods_yet_to_move(coordinator: Coordinator, check: UptimeCheck, name: str, gate: GateSettings) -> str | None:
    """Return what to wait for while pods may still move to a changed host, or None."""
    drained_s = coordinator.timers.elapsed("moved-pods", name)
    since_terminating_s = coordinator.monotonic() - check.last_terminating
    # A controller may never replace a pod. The next gate reports that, so the wait here is short.
    may_be_replaced_soon = min(drained_s, since_terminating_s) < gate.min_pod_uptime_s
    if check.under_way and may_be_replaced_soon:
        return f"a pod of {check.under_way[0]} to be scheduled"
    other_hosts = sorted(check.undrained - {name})
    if other_hosts and not check.verdict.has_evidence:
        return f"the pods of {format_names(other_hosts)} to move, because none has run on a changed host yet"
    return None


def _note_passed(coordinator: Coordinator, role: Role) -> None:
    """Record that a changed host of this role can run pods, so that the rollout does not check the role again."""
    baseline = pods_gate.baseline(coordinator)
    if baseline is not None:
        pods_gate.BASELINE_TABLE.put(coordinator.records, replace(baseline, proven=(*baseline.proven, role)))


async def _poll(coordinator: Coordinator, name: str, settings: DrainSettings) -> UptimeCheck:
    """Return the batch's shared check, after updating it if the next poll is due."""
    check = coordinator.memory(UptimeCheck)
    async with check.lock:
        began = coordinator.monotonic()
        if began < check.next_poll:
            return check
        gate = pods_gate.settings(coordinator)
        baseline = pods_gate.baseline(coordinator) or WorkloadBaseline(kind="")
        changed_hosts = _hosts_to_check(coordinator, baseline, coordinator.records.require_host(name).role, gate)
        if changed_hosts:
            visited = set(pods_gate.batch_baseline(coordinator).visited)
            changed_by_this_rollout = [host for host in changed_hosts if host in visited]
            # Until this rollout has changed a host, watch those of an earlier one. They cannot end the role's checks.
            check.can_prove = bool(changed_by_this_rollout)
            watched_hosts = changed_by_this_rollout or changed_hosts
            await _update_check(coordinator, check, baseline, watched_hosts, settings)
        check.is_due = bool(changed_hosts)
        now = coordinator.monotonic()
        check.next_poll = now + max(POLL_INTERVAL_S, POLL_REST_FACTOR * (now - began))
    return check


def _hosts_to_check(coordinator: Coordinator, baseline: WorkloadBaseline, role: Role, gate: GateSettings) -> list[str]:
    """Return the changed hosts of a role, or none if the role needs no uptime check."""
    is_turned_off = gate.min_pod_uptime_s == 0 or "pods" in gate.ignored
    if is_turned_off or role in baseline.proven or not baseline.stable:
        return []
    hosts = [coordinator.records.host(name) for name in baseline.changed]
    return [host.name for host in hosts if host is not None and host.role == role]


async def _update_check(
    coordinator: Coordinator, check: UptimeCheck, baseline: WorkloadBaseline, hosts: list[str], settings: DrainSettings
) -> None:
    """Read the cluster's pods, and store in `check` how those on the changed `hosts` are doing."""
    api = coordinator.kubernetes()
    gate = pods_gate.settings(coordinator)
    batch_baseline = pods_gate.batch_baseline(coordinator)
    view = await reader.read_pods(api)
    if check.kept is None:
        check.kept = await _unmovable_pods_by_host(api, view, batch_baseline.batch)

    baseline = health.without_failing(view, baseline, coordinator.clock())
    moved = health.moved_pods(health.without_ignored(view, gate), baseline, hosts)
    check.verdict = await _judge(coordinator, view, baseline, moved, watch=check.uptimes, settings=settings)
    kept_uids = {uid for uids in check.kept.values() for uid in uids}
    check.under_way = health.pods_under_way(view, baseline, batch_baseline, kept_uids)
    check.undrained = health.undrained_hosts(view, baseline, batch_baseline, kept_uids)
    # A StatefulSet replaces a pod only when that has terminated, and the other hosts of the batch must wait for it.
    for host in batch_baseline.batch:
        if any(pod.is_terminating and pod.workload in check.under_way for pod in view.pods_on(host)):
            check.last_terminating = coordinator.monotonic()
            break


async def _unmovable_pods_by_host(
    api: KubernetesClient, view: View, batch: Sequence[str]
) -> dict[str | None, set[str]]:
    """Return host -> the UIDs of its pods that no node outside the batch can run."""
    full_view = await reader.with_placement(api, view)
    unmovable = await asyncio.to_thread(lambda: batches.unmovable(Placement(full_view), batch))
    uids_by_host: dict[str | None, set[str]] = {}
    for pod in unmovable:
        uids_by_host.setdefault(pod.node, set()).add(pod.uid)
    return uids_by_host
