"""The rollout order and batches of an upgrade."""

from __future__ import annotations

import fnmatch
import shutil
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise
from typing import TypeVar

import msgspec
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm import upgrades
from kubefort.model import windows
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.operation import GateSettings, UpgradeArguments

from kubefort_coordinator.cluster.rollout_order import rollout_order
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.state.records import UpgradeRecord
from kubefort_coordinator.util.text import format_names

A = TypeVar("A", bound=UpgradeArguments)


def resolve(arguments: A, coordinator: Coordinator) -> A:
    """Choose the hosts and their order, expand the patterns in `groups`, and find the workers to skip.

    Raises InvalidInput if a pattern matches no worker.
    """
    members = coordinator.hosts.members()
    workers = [host.name for host in members if host.role != CONTROL_PLANE]
    unreachable = [name for name in workers if coordinator.sessions.is_overdue(name)]
    return msgspec.structs.replace(
        arguments,
        hosts=rollout_order(coordinator, arguments.hosts or [host.name for host in members]),
        groups=_expand(arguments.groups, workers),
        skipped=tuple(dict.fromkeys((*arguments.skipped, *(unreachable if arguments.skip_unreachable else ())))),
        skip_unreachable=False,
    )


def _expand(groups: tuple[tuple[str, ...], ...], workers: list[str]) -> tuple[tuple[str, ...], ...]:
    """Put each worker into the first group that has a matching pattern."""
    remaining, found = list(workers), []
    for patterns in groups:
        for pattern in patterns:
            if not fnmatch.filter(workers, pattern):
                raise InvalidInput(
                    f"no worker matches {pattern}", f"choose from the workers: {format_names(workers, 20) or 'none'}"
                )
        group = [name for pattern in patterns for name in fnmatch.filter(remaining, pattern)]
        found.append(tuple(dict.fromkeys(group)))
        taken = {*group}
        remaining = [name for name in remaining if name not in taken]
    return tuple(group for group in found if group)


def require_same_hosts(arguments: UpgradeArguments, coordinator: Coordinator) -> None:
    """Raise Refused if a host joined after the upgrade started: it would be upgraded without a drain or a gate."""
    planned = {*arguments.hosts}
    joined = [host.name for host in coordinator.hosts.members() if host.name not in planned]
    if joined:
        command = "rollback" if arguments.rollback else f"apply {arguments.version}"
        raise Refused(
            f"{format_names(joined, 20)} joined after this upgrade started and is not part of its plan",
            f"run `kfctl upgrade {command}` to continue with all hosts",
        )


def plan_for(arguments: UpgradeArguments, coordinator: Coordinator) -> UpgradeRecord:
    """Return the plan recorded when the upgrade started if it still applies, otherwise a new plan."""
    recorded, plan = coordinator.records.require_cluster().upgrade, make_plan(arguments, coordinator)
    if recorded is None or recorded.done or _comparable(recorded) != _comparable(plan):
        return plan
    return recorded


def make_plan(arguments: UpgradeArguments, coordinator: Coordinator) -> UpgradeRecord:
    """Return the control-plane hosts in rollout order and the workers in batches."""
    record, skipped = coordinator.records.require_cluster(), {*arguments.skipped}
    hosts = [coordinator.records.require_host(name) for name in arguments.hosts if name not in skipped]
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
    previous = record.upgrade
    if previous is None or previous.new != arguments.version:
        return plan
    plan = msgspec.structs.replace(plan, old=previous.old, adopted=previous.adopted)
    if previous.done:  # that upgrade skipped hosts, or was rolled back
        return plan
    return msgspec.structs.replace(plan, snapshot=previous.snapshot)


def single_host(batch: tuple[str, ...]) -> str:
    """Return the batch's only host, or "" if it has several."""
    return batch[0] if len(batch) == 1 else ""


def _groups(arguments: UpgradeArguments, workers: list[str]) -> Iterator[list[str]]:
    named, known = {name for group in arguments.groups for name in group}, {*workers}
    for group in arguments.groups:
        yield [name for name in group if name in known]
    yield [name for name in workers if name not in named]


def gates(arguments: UpgradeArguments, plan: UpgradeRecord) -> list[GateSettings]:
    """Return the settings of the gate before each worker batch, and of the final gate."""
    first = {*arguments.groups[0]} if arguments.groups else set()
    soaked = msgspec.structs.replace(arguments.gate, settle_s=max(arguments.gate.settle_s, arguments.gate.soak_s))
    in_first = [False, *({*batch} <= first for batch in plan.workers), False]
    return [soaked if before and not after else arguments.gate for before, after in pairwise(in_first)]


def _comparable(plan: UpgradeRecord) -> tuple[object, ...]:
    """Return the plan without the order of the control-plane hosts, which depends on the virtual IP's holder."""
    return plan.new, plan.workers, {*plan.control_planes}, plan.skipped


def check(arguments: UpgradeArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput if the hosts, groups, maintenance windows or gate command are invalid."""
    members = coordinator.hosts.members()
    if {host.name for host in members} != {*arguments.hosts} or len(members) != len(arguments.hosts):
        raise InvalidInput(
            f"an upgrade must include all hosts: {format_names([host.name for host in members], 20)}",
            "list each host once",
        )
    upgrades.max_unavailable_count(arguments.max_unavailable, len(members))
    workers = {host.name for host in members if host.role != CONTROL_PLANE}
    named = Counter((*arguments.skipped, *(name for group in arguments.groups for name in group)))
    wrong = [name for name in named if name not in workers or named[name] > 1]
    if wrong:
        raise InvalidInput(
            f"{', '.join(dict.fromkeys(wrong))}: not a worker, or listed twice", "run `kfctl nodes` to list the hosts"
        )
    for text in arguments.gate.windows:
        windows.parse(text)
    if arguments.gate.command and shutil.which(arguments.gate.command[0]) is None:
        raise InvalidInput(
            f"executable {arguments.gate.command[0]} not found on the coordinator's host",
            "pass an absolute path to --gate-command, and make the file executable",
        )
