"""Plan a rollout: its hosts, their order, the batches and the phases."""

from __future__ import annotations

import fnmatch
import functools
import shutil
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import groupby, pairwise, takewhile
from typing import TypeVar, get_args

import msgspec
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm import upgrades
from kubefort.kubeadm.names import BALANCERS, PROXY
from kubefort.kubeadm.run_modes import VIP
from kubefort.model.network import bgp
from kubefort.model.operations.operation import GateSettings, RolloutOptions, Split
from kubefort.model.settings import windows
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.settings.rollout_defaults import MAX_GATE_SCRIPT, GateName
from kubefort.model.text import format_names

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.phases.shift_traffic import shift_traffic_phases
from kubefort_coordinator.core.rollout.gate import CheckCluster, HealthGate, NextBatch, RecordProblems
from kubefort_coordinator.core.rollout.order import in_journalled_order, rollout_order
from kubefort_coordinator.core.rules.forecast import InterchangeableHosts

A = TypeVar("A", bound=RolloutOptions)
Batch = tuple[str, ...]
Step = Callable[[Batch], Iterable[Phase]]
GATE = HealthGate.name
"""The name of the gate's phase, for Resumption.repeated_phases."""

SERVING = frozenset({"etcd", "kube-apiserver", *BALANCERS, VIP, bgp.COMPONENT})
"""Components whose restart on a control-plane host interrupts the API clients of that host."""
_UNDER_PODS = frozenset({"kubelet", "containerd", PROXY})
"""Components on which the pods of a host depend."""
_CONTROL_PLANE_GROUP = -1


def phases(
    options: RolloutOptions,
    coordinator: Coordinator,
    step: Step,
    *,
    order: Sequence[Batch] | None = None,
    restarts: Collection[str] = SERVING,
    affects_pods: bool = False,
    drains: bool = False,
    require_healthy: bool = False,
    is_rollback: bool = False,
    done: Callable[[str], bool] = lambda name: False,
    uncordon: bool = False,
    before: Iterable[Phase] = (),
    before_workers: Iterable[Phase] = (),
    after: Iterable[Phase] = (),
) -> tuple[Phase, ...]:
    """Return the phases of a rollout. If no host changes, there is no baseline and no gate.

    Args:
        step: Returns the phases that change a batch. If there are none, the batch is left out.
        order: The batches, if not those of `options.hosts`. For a subset, pass `batches(options, coordinator, hosts)`.
        restarts: The components that the step restarts. Traffic is shifted only if one of them serves the API.
        affects_pods: Check each batch's connectivity, even if `restarts` has no component on which pods depend.
        drains: The step drains its hosts, so a gate chooses hosts whose pods can move. Implies `affects_pods`.
        require_healthy: Start only on a healthy cluster, and check it again before the first batch and on a resume.
        is_rollback: The hosts that have yet to change may be breaking pods, so that does not hold a gate.
        done: Returns whether a host has the change by now, so that it needs no gate and no traffic shift.
        uncordon: See HealthGate.
        before, before_workers, after: Phases for after the baseline, the control plane, and the last batch.
    """
    planes = {host.name for host in coordinator.hosts.control_planes()}
    step_of = functools.cache(lambda batch: tuple(step(batch)))
    group_of = _groups(options, planes)
    planned = batches(options, coordinator) if order is None else order
    changed = _after_splits(options, list(filter(step_of, planned)), step_of, group_of)
    if not changed and not require_healthy:
        return (*before, *before_workers, *after)

    def next_batch(position: int) -> NextBatch:
        batch = changed[position]
        is_control_plane = batch[0] in planes
        has_canaries = bool(options.groups) and batch[0] in options.groups[0]

        def later() -> list[str]:
            if is_control_plane and not require_healthy:  # a repair needs these in its own order
                return []
            hosts = (name for later_batch in changed[position + 1 :] for name in later_batch)
            return [name for name in hosts if group_of(name) == group_of(batch[0])]

        return NextBatch(
            batch,
            everywhere=is_control_plane or has_canaries,
            drain_title=step_of(batch)[0].title if drains else None,
            later=later,
            is_size_fixed=is_control_plane or bool(options.max_unavailable),
            is_rollback=is_rollback,
            done=done,
        )

    ignored = options.gate.ignored
    checks_pods = (affects_pods or drains or _UNDER_PODS.intersection(restarts)) and "connectivity" not in ignored
    *gates, last_gate = _gate_settings(options, changed)
    sequence: list[Phase] = []
    if require_healthy:
        sequence.append(CheckCluster(ignored=ignored))
    else:
        sequence.append(RecordProblems(ignored=ignored, next_batch=next_batch(0)))
    sequence += before
    previous: Batch = ()
    for position, (batch, gate) in enumerate(zip(changed, gates, strict=True)):
        if batch[0] not in planes:
            sequence += before_workers
            before_workers = ()
        if require_healthy:  # a resume repeats the phases that have the `host` at which the operation stopped
            host = batch[0] if len(batch) == 1 else ""
            sequence.append(HealthGate(host, batch, gate, previous, uncordon=uncordon, next_batch=next_batch(position)))
        elif previous:
            sequence.append(HealthGate("", batch, gate, previous, tolerant=True, next_batch=next_batch(position)))
        elif gate.windows or gate.command:  # nothing has changed yet, so only the operator's own conditions apply
            own = msgspec.structs.replace(gate, settle_s=0.0, ignored=get_args(GateName))
            sequence.append(HealthGate("", batch, own, tolerant=True, next_batch=next_batch(position)))
        if checks_pods:
            sequence += feature.phases(coordinator, hooks.BeforeBatch(batch, done))
        if batch[0] in planes and SERVING.intersection(restarts):
            sequence += shift_traffic_phases(coordinator, batch[0], done)
        sequence += step_of(batch)
        if checks_pods:
            sequence += feature.phases(coordinator, hooks.AfterBatch(batch, options.gate))
        previous = batch
    final_gate = HealthGate(settings=last_gate, previous=previous, tolerant=not require_healthy, reports_spread=drains)
    return (*sequence, *before_workers, *after, final_gate)


def _groups(options: RolloutOptions, planes: Collection[str]) -> Callable[[str], int]:
    """Return a function that gives the hosts that can take each other's place the same number."""
    numbers = {name: number for number, group in enumerate(options.groups) for name in group}
    numbers |= dict.fromkeys(planes, _CONTROL_PLANE_GROUP)
    return lambda name: numbers.get(name, len(options.groups))


def host_groups(options: RolloutOptions, coordinator: Coordinator, hosts: Sequence[str]) -> list[InterchangeableHosts]:
    """Return hosts that are in rollout order as the groups from which the gates choose each batch."""
    planes = {host.name for host in coordinator.hosts.control_planes()}
    workers = sum(name not in planes for name in hosts)
    largest_batch = upgrades.max_unavailable_count(options.max_unavailable, workers)
    groups = []
    for number, names in groupby(hosts, _groups(options, planes)):
        if number == _CONTROL_PLANE_GROUP:
            groups.append(InterchangeableHosts(list(names)))
        else:
            groups.append(InterchangeableHosts(list(names), largest_batch, is_size_fixed=bool(options.max_unavailable)))
    return groups


def batches(options: RolloutOptions, coordinator: Coordinator, hosts: Iterable[str] | None = None) -> list[Batch]:
    """Return each control-plane host alone, then the workers in batches, group by group. Skipped hosts are left out.

    `hosts` replaces `options.hosts`, which then only gives the order.
    """
    skipped = set(options.skipped)
    planes = {host.name for host in coordinator.hosts.control_planes()}
    ordered = options.hosts if hosts is None else in_journalled_order(hosts, options.hosts)
    workers = dict.fromkeys(name for name in ordered if name not in planes and name not in skipped)
    most = upgrades.max_unavailable_count(options.max_unavailable, len(workers))
    named = {name for group in options.groups for name in group}
    groups = [[name for name in group if name in workers] for group in options.groups]
    groups.append([name for name in workers if name not in named])
    return [
        *((name,) for name in ordered if name in planes),
        *upgrades.batches(groups, most if options.max_unavailable else 1, most),
    ]


def _after_splits(
    options: RolloutOptions, order: list[Batch], step: Step, group_of: Callable[[str], int]
) -> list[Batch]:
    """Apply the splits to the batches. A split that matches no batch has no effect."""
    largest = max(map(len, order), default=1)
    start = 0
    for split in options.splits:
        positions = range(start, len(order))
        position = next((at for at in positions if any(phase.title == split.step for phase in step(order[at]))), None)
        if position is None:
            continue
        if group_of(order[position][0]) == _CONTROL_PLANE_GROUP:
            order = order[:position] + _reorder_control_plane(order[position:], split, group_of)
        else:
            size = largest if options.max_unavailable else _size_after(split, largest)
            order = order[:position] + _regroup(order[position:], split, group_of, size, largest)
        start = position
    return list(filter(step, order))


def _size_after(split: Split, largest: int) -> int:
    """Return the size of the batch that follows a split, if batches grow."""
    if split.failed:
        return 1
    return max(1, min(largest, 2 * len(split.first)))


def _reorder_control_plane(order: list[Batch], split: Split, group_of: Callable[[str], int]) -> list[Batch]:
    """Reorder the control-plane hosts with which `order` begins. They stay alone, and the workers stay as they are."""
    planes = list(takewhile(lambda batch: group_of(batch[0]) == _CONTROL_PLANE_GROUP, order))
    planes.sort(key=lambda batch: (batch[0] not in split.first, batch[0] in split.last))
    return planes + order[len(planes) :]


def _regroup(order: list[Batch], split: Split, group_of: Callable[[str], int], size: int, largest: int) -> list[Batch]:
    """Return the split's own batch, and then the other hosts of `order` in new batches that begin with `size` hosts."""
    hosts = [name for batch in order for name in batch]
    chosen = set(split.first)
    first = tuple(name for name in hosts if name in chosen)
    groups = []
    for number, names in groupby((name for name in hosts if name not in chosen), group_of):
        if number == _CONTROL_PLANE_GROUP:  # in a rollback, they follow the workers
            groups += [[name] for name in names]
        else:
            groups.append(sorted(names, key=lambda name: name in split.last))
    later = upgrades.batches(groups, size, largest)
    return [first, *later] if first else later


def _gate_settings(options: RolloutOptions, order: Sequence[Batch]) -> list[GateSettings]:
    """Return the settings of the gate before each batch, and of the final gate. The one after the canaries soaks."""
    first = set(options.groups[0]) if options.groups else set()
    soaked = msgspec.structs.replace(options.gate, settle_s=max(options.gate.settle_s, options.gate.soak_s))
    in_first = [False, *(set(batch) <= first for batch in order), False]
    return [soaked if before and not after else options.gate for before, after in pairwise(in_first)]


def resolve(options: A, coordinator: Coordinator, hosts: Iterable[str] | None = None, first: Collection[str] = ()) -> A:
    """Choose the hosts and their order, expand the patterns in `groups`, and find the workers to skip.

    The hosts are `hosts`, or else those of `options`, or else all. For `first`, see `rollout_order`.
    Raises InvalidInput if a pattern matches no worker.
    """
    members = coordinator.hosts.members()
    workers = [host.name for host in members if host.role != CONTROL_PLANE]
    unreachable = [name for name in workers if options.skip_unreachable and coordinator.sessions.is_overdue(name)]
    if hosts is None:
        hosts = options.hosts or [host.name for host in members]
    return msgspec.structs.replace(
        options,
        hosts=rollout_order(coordinator, hosts, first),
        groups=_expand(options.groups, workers),
        skipped=tuple(dict.fromkeys((*options.skipped, *unreachable))),
        skip_unreachable=False,
    )


def replan(options: A, coordinator: Coordinator) -> A:
    """Follow joins and removals, for a change of all hosts. One that is left out would change without a gate."""
    members = dict.fromkeys(host.name for host in coordinator.hosts.members())
    if not options.hosts or members.keys() == set(options.hosts):
        return options
    return msgspec.structs.replace(without_removed(options, coordinator), hosts=tuple(members))


def without_removed(options: A, coordinator: Coordinator) -> A:
    """Leave out the hosts that are no longer members. Before `resolve`, the groups still hold patterns."""
    members = {host.name for host in coordinator.hosts.members()}
    hosts, skipped, *groups = (
        tuple(name for name in each if name in members or fnmatch.filter(members, name))
        for each in (options.hosts, options.skipped, *options.groups)
    )
    return msgspec.structs.replace(options, hosts=hosts, skipped=skipped, groups=tuple(filter(None, groups)))


def _expand(groups: tuple[tuple[str, ...], ...], workers: list[str]) -> tuple[tuple[str, ...], ...]:
    """Put each worker into the first group that has a matching pattern."""
    remaining = list(workers)
    found = []
    for patterns in groups:
        for pattern in patterns:
            if not fnmatch.filter(workers, pattern):
                raise InvalidInput(
                    f"no worker matches {pattern}", f"choose from the workers: {format_names(workers, 20) or 'none'}"
                )
        group = [name for pattern in patterns for name in fnmatch.filter(remaining, pattern)]
        found.append(tuple(dict.fromkeys(group)))
        taken = set(group)
        remaining = [name for name in remaining if name not in taken]
    return tuple(group for group in found if group)


def check(options: RolloutOptions, coordinator: Coordinator) -> None:
    """Raise InvalidInput if the options are invalid, and Refused if a host has not joined or is paused."""
    members = coordinator.hosts.members()
    if outside := sorted(set(options.hosts) - {host.name for host in members}):
        raise Refused(f"{format_names(outside)} has not joined the cluster yet", "run `kfctl nodes` to check its state")
    upgrades.max_unavailable_count(options.max_unavailable, len(members))
    workers = {host.name for host in members if host.role != CONTROL_PLANE}
    named = Counter((*options.skipped, *(name for group in options.groups for name in group)))
    wrong = [name for name in named if name not in workers or named[name] > 1]
    if wrong:
        raise InvalidInput(
            f"{', '.join(dict.fromkeys(wrong))}: not a worker, or listed twice", "run `kfctl nodes` to list the hosts"
        )
    upgrades.require_workload_patterns(options.gate.ignored_workloads)
    for text in options.gate.windows:
        windows.parse(text)
    if len(options.gate.script) > MAX_GATE_SCRIPT:
        raise InvalidInput(
            f"the gate's script has {len(options.gate.script)} characters, expected at most {MAX_GATE_SCRIPT}"
        )
    if options.gate.command and not options.gate.script and shutil.which(options.gate.command[0]) is None:
        raise InvalidInput(
            f"executable {options.gate.command[0]} not found on {coordinator.records.settings().address}",
            "pass an executable script to --gate-command, or install the binary on every control-plane host",
        )
    coordinator.hosts.require_unpaused(*sorted(set(options.hosts) - set(options.skipped)))


def warnings(options: RolloutOptions, coordinator: Coordinator) -> tuple[str, ...]:
    """Name the workers that the rollout skips, and the unreachable hosts that it will wait for."""
    skipped = set(options.skipped)
    session = coordinator.sessions.session
    found = [f"unreachable and skipped: {format_names(options.skipped)}"] if skipped else []
    absent = [name for name in options.hosts if name not in skipped and not session(name).connections]
    if off := [name for name in absent if coordinator.records.require_host(name).power.off_at]:
        found.append(f"powered off: {format_names(off)}; the rollout waits until you run `kfctl node power on HOST`")
    if absent:
        found.append(f"unreachable: {format_names(absent)}; to skip unreachable workers, pass --on-unreachable=skip")
    return tuple(found)
