"""Who has a turn in an upgrade, and when."""

from __future__ import annotations

import fnmatch
import shutil
from collections.abc import Iterator
from itertools import pairwise
from typing import TypeVar

import msgspec
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm import upgrades
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.operation import GateSettings, UpgradeArguments

from kubefort_coordinator.cluster.rollout_order import rollout_order
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.operations.upgrade import windows
from kubefort_coordinator.state.records import UpgradeRecord

A = TypeVar("A", bound=UpgradeArguments)


def resolve(arguments: A, coordinator: Coordinator) -> A:
    """Choose the hosts and their order, expand the patterns in `groups`, and find the workers to skip.

    Raises InvalidInput if a pattern matches no worker.
    """
    members = coordinator.hosts.members()
    workers = [host.name for host in members if host.role != CONTROL_PLANE]
    unreachable = [name for name in workers if not coordinator.sessions.session(name).connections]
    return msgspec.structs.replace(
        arguments,
        hosts=rollout_order(coordinator, arguments.hosts or [host.name for host in members]),
        groups=_expand(arguments.groups, workers),
        skipped=tuple(dict.fromkeys((*arguments.skipped, *(unreachable if arguments.skip_unreachable else ())))),
        skip_unreachable=False,
    )


def _expand(groups: tuple[tuple[str, ...], ...], workers: list[str]) -> tuple[tuple[str, ...], ...]:
    """Put each worker into the first group that has a matching pattern."""
    left, found = list(workers), []
    for patterns in groups:
        for pattern in patterns:
            if not fnmatch.filter(workers, pattern):
                raise InvalidInput(f"no worker matches {pattern}", f"the workers are: {', '.join(workers) or 'none'}")
        group = [name for pattern in patterns for name in fnmatch.filter(left, pattern)]
        found.append(tuple(dict.fromkeys(group)))
        left = [name for name in left if name not in group]
    return tuple(group for group in found if group)


def require_same_hosts(arguments: UpgradeArguments, coordinator: Coordinator) -> None:
    """Raises Refused where a host joined since the upgrade began: it would get the new version all at once."""
    joined = [host.name for host in coordinator.hosts.members() if host.name not in arguments.hosts]
    if joined:
        raise Refused(
            f"{', '.join(joined)} joined since this upgrade began, and has no turn in it",
            f"`kfctl upgrade {'rollback' if arguments.rollback else f'apply {arguments.version}'}` goes on with all hosts",
        )


def plan_for(arguments: UpgradeArguments, coordinator: Coordinator) -> UpgradeRecord:
    """Who has his turn when: as recorded when the upgrade began, or as it would be now."""
    recorded, plan = coordinator.records.require_cluster().upgrade, make_plan(arguments, coordinator)
    if recorded is None or recorded.done or _turns(recorded) != _turns(plan):
        return plan
    return recorded


def make_plan(arguments: UpgradeArguments, coordinator: Coordinator) -> UpgradeRecord:
    """Return the control-plane hosts in rollout order and the workers in batches."""
    record = coordinator.records.require_cluster()
    hosts = [coordinator.records.require_host(name) for name in arguments.hosts if name not in arguments.skipped]
    planes = [host.name for host in hosts if host.role == CONTROL_PLANE]
    workers = [host.name for host in hosts if host.role != CONTROL_PLANE]
    size = upgrades.max_unavailable_count(arguments.max_unavailable, len(workers))
    plan = UpgradeRecord(
        old=record.cluster.kubernetes_version,
        new=arguments.version,
        control_planes=rollout_order(coordinator, planes),
        workers=tuple(batch for group in _groups(arguments, workers) for batch in upgrades.batches(group, str(size))),
        skipped=arguments.skipped,
    )
    former = record.upgrade
    if former is None or former.new != arguments.version:
        return plan
    plan = msgspec.structs.replace(plan, old=former.old, adopted=former.adopted)
    if former.done:  # hosts were left out then, or the cluster went back since
        return plan
    return msgspec.structs.replace(plan, snapshot=former.snapshot)


def single_host(batch: tuple[str, ...]) -> str:
    """The host that a phase of one is about; "": several."""
    return batch[0] if len(batch) == 1 else ""


def _groups(arguments: UpgradeArguments, workers: list[str]) -> Iterator[list[str]]:
    named = [name for group in arguments.groups for name in group]
    for group in arguments.groups:
        yield [name for name in group if name in workers]
    yield [name for name in workers if name not in named]


def gates(arguments: UpgradeArguments, plan: UpgradeRecord) -> list[GateSettings]:
    """The settings of the gate before each batch of workers, and of the one behind the last."""
    first = {*arguments.groups[0]} if arguments.groups else set()
    soaked = msgspec.structs.replace(arguments.gate, settle_s=max(arguments.gate.settle_s, arguments.gate.soak_s))
    in_first = [False, *({*batch} <= first for batch in plan.workers), False]
    return [soaked if before and not after else arguments.gate for before, after in pairwise(in_first)]


def _turns(plan: UpgradeRecord) -> tuple[object, ...]:
    """All but the order of the control planes: that depends on who has the virtual IP."""
    return plan.new, plan.workers, {*plan.control_planes}, plan.skipped


def check(arguments: UpgradeArguments, coordinator: Coordinator) -> None:
    """Raises InvalidInput where the arguments make no sense."""
    members = coordinator.hosts.members()
    if {host.name for host in members} != {*arguments.hosts} or len(members) != len(arguments.hosts):
        raise InvalidInput(f"an upgrade is of all hosts: {', '.join(host.name for host in members)}", "name each once")
    upgrades.max_unavailable_count(arguments.max_unavailable, len(members))
    workers = {host.name for host in members if host.role != CONTROL_PLANE}
    named = [*arguments.skipped, *(name for group in arguments.groups for name in group)]
    wrong = [name for name in named if name not in workers or named.count(name) > 1]
    if wrong:
        raise InvalidInput(f"{', '.join(dict.fromkeys(wrong))}: not a worker, or named twice", "see `kfctl nodes`")
    for text in arguments.gate.windows:
        windows.parse(text)
    if arguments.gate.command and shutil.which(arguments.gate.command[0]) is None:
        raise InvalidInput(
            f"{arguments.gate.command[0]} is no program on the coordinator's host",
            "give --gate-command its whole path there, and make it executable",
        )
