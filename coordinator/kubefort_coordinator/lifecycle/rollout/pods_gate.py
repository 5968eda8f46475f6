"""The gate `pods`: read the cluster, keep the running rollout's records, and apply rules.health to them."""

import dataclasses
from collections.abc import Collection, Iterable, Sequence

import msgspec
from kubefort.model.operations.operation import DrainSettings, GateSettings
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.table import Table
from kubefort_coordinator.lifecycle.rollout import records
from kubefort_coordinator.lifecycle.rollout.rules import health, reader
from kubefort_coordinator.lifecycle.rollout.rules.health import BatchBaseline, WorkloadBaseline
from kubefort_coordinator.lifecycle.rollout.rules.view import PodView, View
from kubefort_coordinator.lifecycle.workloads.owners import PodOwner

BATCH_BASELINES = Table("batch-baseline", BatchBaseline, key=lambda record: record.kind)
BASELINE_TABLE = Table("workload-baseline", WorkloadBaseline, key=lambda record: record.kind)
CONTINUE_S = 86400.0
"""For this long after a rollout has stopped, a new one of its kind continues its baseline."""


class UptimeWatch:
    """Measures for how long pods have been ready without a restart. A new coordinator starts at 0.

    The pods' own timestamps are not used, because they come from other hosts' clocks.
    """

    def __init__(self) -> None:
        # (pod UID, restart count) -> when that run was first seen ready. A restart thus starts from 0 again.
        self._ready_since: dict[tuple[str, int], float] = {}

    def observe(self, pods: Iterable[PodView], now: float) -> health.Uptimes:
        """Return the uptimes of these pods, and forget all others. `now` is in monotonic seconds."""
        runs = [(pod.uid, pod.restarts) for pod in pods if pod.is_ready]
        self._ready_since = {run: self._ready_since.get(run, now) for run in runs}
        return {uid: now - since for (uid, _), since in self._ready_since.items()}


# The running rollout


def settings(coordinator: Coordinator) -> GateSettings:
    """Return the gates of the running rollout."""
    running = records.running_operation(coordinator)
    return msgspec.convert(running.arguments.get("gate", {}) if running else {}, GateSettings)


def drain_settings(coordinator: Coordinator) -> DrainSettings:
    """Return the settings of the running rollout's drains, as in `with_ignored_workloads`."""
    running = records.running_operation(coordinator)
    drain = msgspec.convert(running.arguments.get("drain", {}) if running else {}, DrainSettings)
    return with_ignored_workloads(drain, settings(coordinator))


def with_ignored_workloads(drain: DrainSettings, gate: GateSettings) -> DrainSettings:
    """Return the settings of a drain that also skips the workloads that its rollout's gates skip."""
    return replace(drain, ignored_workloads=(*drain.ignored_workloads, *gate.ignored_workloads))


def has_failed_node(coordinator: Coordinator, host: str) -> bool:
    """Return whether a host's agent shows that the kubelet or the container runtime has failed, or has not started.

    Kubernetes keeps reporting such a node and its pods as Ready for about a minute.
    """
    status = coordinator.sessions.status_of(host)
    if status is None:
        return False
    kubelet = status.condition("kubelet")
    # After a boot, the agent reports no results until its first pass ends, which a dead runtime delays.
    if not status.converged and (kubelet is None or not kubelet.ok):
        return True
    conditions = (kubelet, status.condition("containerd"))
    return any(condition is not None and condition.failed for condition in conditions)


def _without_stale_readiness(coordinator: Coordinator, view: View) -> View:
    """Return a view in which no pod is ready on a node that had failed before the rollout, and has not recovered."""
    tolerated = records.running(coordinator).tolerated_problems
    if tolerated is None:
        return view
    failed = {name for name in tolerated.nodes if has_failed_node(coordinator, name)}
    if not failed:
        return view
    pods = [dataclasses.replace(pod, is_ready=False) if pod.node in failed else pod for pod in view.pods]
    return dataclasses.replace(view, pods=pods)


def _running_kind(coordinator: Coordinator) -> str:
    """Return the kind of the running rollout, which is the key of its records; or "", which no rollout has."""
    running = records.running_operation(coordinator)
    return running.state.kind if running else ""


# Its records


def batch_baseline(coordinator: Coordinator) -> BatchBaseline:
    """Return what is at stake in the running rollout. It is empty before the first batch."""
    kind = _running_kind(coordinator)
    return BATCH_BASELINES.get(coordinator.records, kind) or BatchBaseline(kind)


def baseline(coordinator: Coordinator) -> WorkloadBaseline | None:
    """Return the baseline of the running rollout, or None before the first batch."""
    return BASELINE_TABLE.get(coordinator.records, _running_kind(coordinator))


def forget(coordinator: Coordinator) -> None:
    """Delete the records of the running rollout."""
    kind = _running_kind(coordinator)
    BATCH_BASELINES.delete(coordinator.records, kind)
    BASELINE_TABLE.delete(coordinator.records, kind)


def start_again(coordinator: Coordinator) -> None:
    """Delete the records that an earlier rollout has left, except for the baseline of one that has just stopped.

    Otherwise the workloads that it broke would count as broken before, and a second try would break the other hosts.
    """
    kind = _running_kind(coordinator)
    BATCH_BASELINES.delete(coordinator.records, kind)
    old_baseline = BASELINE_TABLE.get(coordinator.records, kind)
    # The baseline of a rollback has no stable workloads, so neither uptimes nor restarts would count.
    if old_baseline is not None and old_baseline.stable and has_just_stopped(coordinator, kind):
        BASELINE_TABLE.put(coordinator.records, replace(old_baseline, proven=()))  # this one may bring another change
    else:
        BASELINE_TABLE.delete(coordinator.records, kind)


def has_just_stopped(coordinator: Coordinator, kind: str) -> bool:
    """Return whether the last operation of a kind to end has paused or failed, within CONTINUE_S."""
    states = (operation.state for operation in coordinator.records.operations())
    ended = [state for state in states if state.kind == kind and state.status not in ("running", "queued")]
    if not ended:
        return False
    last = ended[-1]
    return last.status in ("paused", "failed") and abs(coordinator.clock() - last.ended) < CONTINUE_S


async def record(
    coordinator: Coordinator, view: View, batch: Sequence[str], *, everywhere: bool, is_rollback: bool, drains: bool
) -> None:
    """Record which ready pods the next batch can affect. Before the first batch, also record the baseline.

    With `everywhere`, it can affect the pods of all nodes.
    """
    now = coordinator.clock()
    view = _without_stale_readiness(coordinator, view)
    changeable_owners = [owner for owner in view.by_owner if health.can_change(owner)]
    view = await reader.with_owners(coordinator.kubernetes(), view, changeable_owners)
    previous_batch = batch_baseline(coordinator)
    visited = tuple(dict.fromkeys((*previous_batch.visited, *batch)))
    next_batch = BatchBaseline(
        previous_batch.kind,
        batch=tuple(batch),
        visited=visited,
        everywhere=everywhere,
        is_rollback=is_rollback,
        drains=drains,
    )

    workload_baseline = baseline(coordinator)
    follows_stopped_rollback = previous_batch.is_rollback and not is_rollback
    is_first_batch_of_attempt = not previous_batch.batch
    if workload_baseline is None or follows_stopped_rollback:
        workload_baseline = health.take_baseline(view, previous_batch.kind, now, is_repair=is_rollback)
    elif is_first_batch_of_attempt:
        # This attempt continues an earlier baseline, and other workloads may have become stable since.
        workload_baseline = health.with_stable_workloads(view, workload_baseline, now)
    workload_baseline = health.without_failing(view, workload_baseline, now)

    # A host that is changed again counts as changed only after this batch.
    changed = {host: restarts for host, restarts in workload_baseline.changed.items() if host not in batch}
    with coordinator.records.transaction():
        BATCH_BASELINES.put(coordinator.records, health.count_pods(view, next_batch, now, workload_baseline))
        BASELINE_TABLE.put(coordinator.records, replace(workload_baseline, changed=changed))


def note_changed(coordinator: Coordinator, hosts: Iterable[str]) -> None:
    """Record that these hosts have been changed, and may still be booting."""
    workloads = baseline(coordinator)
    if workloads is not None:
        booting = {host: None for host in hosts if host not in workloads.changed}
        BASELINE_TABLE.put(coordinator.records, replace(workloads, changed=workloads.changed | booting))


def note_recovered(coordinator: Coordinator, view: View) -> None:
    """Record that the changed hosts have booted, and that the pods of the last batch have been replaced."""
    workloads = baseline(coordinator)
    if workloads is not None:
        with coordinator.records.transaction():
            BASELINE_TABLE.put(coordinator.records, health.after_boot(view, workloads))
            BATCH_BASELINES.put(coordinator.records, health.after_recovery(view, batch_baseline(coordinator)))


# The checks


async def waits(coordinator: Coordinator, view: View, next_batch: Collection[str]) -> dict[PodOwner, str]:
    """Return workload -> what the gate waits for, for each workload that the rollout has to account for."""
    gate = settings(coordinator)
    at_stake = batch_baseline(coordinator)
    workloads = baseline(coordinator) or WorkloadBaseline(at_stake.kind)
    workloads = health.without_failing(view, workloads, coordinator.clock())
    view = _without_stale_readiness(coordinator, health.without_ignored(view, gate))

    short_of_pods = health.short_of_pods(view, at_stake, gate)
    restarted = health.restarted_pods(view, workloads, next_batch)
    owners = [counts.owner for counts in short_of_pods]
    owners += [pod.owner for pod in restarted if health.can_change(pod.owner)]
    view = await reader.with_owners(coordinator.kubernetes(), view, owners)

    uptimes = coordinator.memory(UptimeWatch).observe(restarted, coordinator.monotonic())
    missing_waits = health.missing(view, at_stake, short_of_pods)
    restart_waits = health.restarting(view, workloads, restarted, uptimes, gate)
    return missing_waits | restart_waits


async def left_by_stopped_rollout(coordinator: Coordinator, view: View, kind: str, gate: GateSettings) -> list[str]:
    """Return what a new attempt of a stopped rollout would wait for, because of what the stopped one has changed.

    That is the workloads that lack ready pods, and the pods that have restarted on or moved to a changed host and
    now fail. The list is also empty if there is no stopped rollout of this `kind` to continue, or if the gate is
    ignored.
    """
    workload_baseline = BASELINE_TABLE.get(coordinator.records, kind)
    upgrade = coordinator.records.require_cluster().upgrade
    if workload_baseline is None or "pods" in gate.ignored:
        return []
    continues_upgrade = kind == "upgrade" and upgrade is not None and not upgrade.done  # even after an abort
    if not continues_upgrade and not has_just_stopped(coordinator, kind):
        return []

    now = coordinator.clock()
    at_stake = BatchBaseline(kind)
    if continues_upgrade:  # any other new attempt counts the ready pods again; see `start_again`
        at_stake = BATCH_BASELINES.get(coordinator.records, kind) or at_stake
    workload_baseline = health.without_failing(view, workload_baseline, now)
    view = health.without_ignored(view, gate)

    short_of_pods = health.short_of_pods(view, at_stake, gate)
    restarted = health.restarted_pods(view, workload_baseline, batch=())
    moved = health.moved_pods(view, workload_baseline, workload_baseline.changed)
    failing = [pod for pod in restarted + moved if not pod.is_ready or health.is_crash_looping(pod, now)]
    owners = [counts.owner for counts in short_of_pods] + [pod.owner for pod in failing]
    view = await reader.with_owners(coordinator.kubernetes(), view, owners)

    uptime_waits = health.judge_uptimes(view, workload_baseline, failing, uptimes={}, gate=gate).waits
    missing_waits = health.missing(view, at_stake, short_of_pods)
    return list((missing_waits | uptime_waits).values())
