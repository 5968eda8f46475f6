"""Choose the hosts that a rollout drains next."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from kubefort.model.operations.operation import DrainSettings
from msgspec.structs import replace

from kubefort_coordinator.lifecycle.rollout.rules import drain
from kubefort_coordinator.lifecycle.rollout.rules.placement import BudgetName, Placement
from kubefort_coordinator.lifecycle.rollout.rules.view import PodView
from kubefort_coordinator.lifecycle.rollout.rules.zones import NO_ZONES, Zones
from kubefort_coordinator.lifecycle.workloads.owners import PodOwner

STOP_THEN_START = 3
"""How much longer it takes to replace a pod if its replacement starts only after it has stopped."""


class _Moves(NamedTuple):
    """The replacements that were given a node, and the pods for which there is none."""

    placed: list[PodView]
    unplaced: list[PodView]


class _Downtime(NamedTuple):
    """By workload and by budget: how many pods may be down until a host returns, and how many are allowed to be."""

    pods_down: Counter[PodOwner | BudgetName]
    limits: dict[PodOwner | BudgetName, int]


def choose(
    placement: Placement,
    hosts: Sequence[str],
    size: int,
    settings: DrainSettings,
    *,
    is_size_fixed: bool,
    zones: Zones = NO_ZONES,
) -> list[str]:
    """Return between one and `size` of `hosts`, which have the same role and group, to drain together.

    A host with the last ready pod of a workload goes only if no other is left. Unless the operator has fixed the size,
    hosts that budgets would hold up go late too. The result has a part of one zone.
    """
    settings = replace(settings, answered=False)  # despite consent, a workload gets time to recover, as in the plan
    if zones:
        hosts = _next_zone(placement, zones.consecutive(hosts), settings, is_size_fixed=is_size_fixed)
        size = zones.limit(hosts[0], size)
    if is_size_fixed:
        candidates = list(islice(unblocked(placement, hosts, settings), size))
    else:
        candidates = _quickest_to_drain(placement, list(unblocked(placement, hosts, settings)), size)
    if not candidates:  # every host is blocked, but one has to go
        return [hosts[0]]
    if len(candidates) == 1:
        return candidates
    return _drainable_together(placement, candidates, is_size_fixed=is_size_fixed)


def _next_zone(
    placement: Placement, hosts_by_zone: Sequence[Sequence[str]], settings: DrainSettings, *, is_size_fixed: bool
) -> Sequence[str]:
    """Return the hosts of the first zone in which one need not wait, as `choose` describes."""
    held_by_budgets = None
    for hosts in hosts_by_zone:
        for host in unblocked(placement, hosts, settings):
            if is_size_fixed or _budgets_allow_eviction(placement, _eviction_rounds(placement, host)):
                return hosts
            if held_by_budgets is None:
                held_by_budgets = hosts
    return held_by_budgets or hosts_by_zone[0]


def _budgets_allow_eviction(placement: Placement, budgets: Iterable[BudgetName]) -> bool:
    return all(placement.spare(budget) > 0 for budget in budgets)


def unblocked(placement: Placement, hosts: Iterable[str], settings: DrainSettings) -> Iterator[str]:
    """Yield the hosts that have no last ready pod that must stay."""
    for host in hosts:
        if not drain.holds_before_cordon(placement.view_around([host]), host, settings):
            yield host


def unmovable(placement: Placement, batch: Sequence[str]) -> list[PodView]:
    """Return the pods of a batch that are down from their eviction until a host of the batch returns."""
    originally_cordoned = set(placement.cordoned)
    placement.cordoned.update(batch)
    moves_by_host = [_place_replacements(placement, host) for host in batch]
    unplaced: list[PodView] = []
    for moves in moves_by_host:
        unplaced += moves.unplaced
        _remove_replacements(placement, moves)
    placement.cordoned = originally_cordoned
    return unplaced


def _drainable_together(placement: Placement, candidates: Sequence[str], *, is_size_fixed: bool) -> list[str]:
    """Return the first candidate, and the others that can be drained with it.

    A pod that cannot move is down until its host returns. If a budget or the last ready pod of a workload made two
    hosts wait for each other's return, neither would finish. A batch that grows also ends when the cluster is full.
    """
    originally_cordoned = set(placement.cordoned)
    placement.cordoned.update(candidates)
    chosen: dict[str, _Moves] = {}
    chosen_pods_down: Counter[PodOwner | BudgetName] = Counter()
    for host in candidates:
        moves = _place_replacements(placement, host)
        fills_cluster = not is_size_fixed and any(placement.lacks_only_capacity(pod) for pod in moves.unplaced)
        downtime = _downtime_of(placement, moves)
        # Only a limit that this host shares with a chosen one can make the two wait for each other.
        exceeds_shared_limit = any(
            chosen_pods_down[key] > 0 and chosen_pods_down[key] + downtime.pods_down[key] > limit
            for key, limit in downtime.limits.items()
        )
        # The first candidate is always accepted, so that the batch is never empty.
        if chosen and (fills_cluster or exceeds_shared_limit):
            _remove_replacements(placement, moves)
            continue
        chosen[host] = moves
        chosen_pods_down += downtime.pods_down
        if fills_cluster:
            break

    for moves in chosen.values():
        _remove_replacements(placement, moves)
    placement.cordoned = originally_cordoned
    return list(chosen)


def _downtime_of(placement: Placement, moves: _Moves) -> _Downtime:
    """Count the pods of one host that have no other node, or whose replacement may not start there."""
    doubtful = [pod for pod in moves.placed if _depends_on_more_than_its_node(pod)]
    downtime = _Downtime(Counter(), {})
    for pod in moves.unplaced + doubtful:
        limits = _downtime_limits(placement, pod)
        downtime.limits.update(limits)
        downtime.pods_down.update(limits.keys())
    return downtime


def _depends_on_more_than_its_node(pod: PodView) -> bool:
    """Return whether a volume or another pod may keep a replacement from starting, although a node seems to suit it."""
    constraints = pod.constraints
    depends_on_pods = constraints.affinity or constraints.anti_affinity or constraints.spread or constraints.host_ports
    return bool(pod.claims or depends_on_pods or not constraints.is_complete)


def _downtime_limits(placement: Placement, pod: PodView) -> dict[PodOwner | BudgetName, int]:
    """Return the workload and the budgets of a pod, each with how many of its pods may be down at once."""
    ready = sum(sibling.is_ready and sibling.keeps_running for sibling in placement.pods_of(pod.workload))
    limits: dict[PodOwner | BudgetName, int] = {pod.workload: (ready - 1) // 2}  # a majority stays, for a quorum
    for budget in placement.budgets_of(pod):
        limits[budget] = placement.spare(budget)
    return limits


def _place_replacements(placement: Placement, host: str) -> _Moves:
    """Add to the placement a replacement for each pod of a host that has a node to go to."""
    moves = _Moves([], [])
    for pod in placement.pods_on(host):
        if pod.workload.kind == "Pod":  # it has no controller, so nothing replaces it
            continue
        node = placement.find_node(pod)
        if node is None:
            moves.unplaced.append(pod)
            continue
        replacement = placement.copy_of(pod, node)
        placement.add(replacement)
        moves.placed.append(replacement)
    return moves


def _remove_replacements(placement: Placement, moves: _Moves) -> None:
    for replacement in moves.placed:
        placement.remove(replacement)


def _quickest_to_drain(placement: Placement, hosts: Sequence[str], size: int) -> list[str]:
    """Return at most `size` hosts, in order, that have few pods under the same budget.

    A batch lasts as long as its slowest budget. A host with a budget that allows no eviction goes last.
    """
    if not hosts:
        return []
    rounds_by_host = {host: _eviction_rounds(placement, host) for host in hosts}
    candidates = [host for host in hosts if _budgets_allow_eviction(placement, rounds_by_host[host])]
    # If every host has a budget that allows no eviction, choose among all of them.
    if not candidates:
        candidates = list(hosts)

    # A round is the time that a pod takes to start. `batch_rounds` has, for each budget, the rounds that the chosen
    # hosts need. Add the hosts that fit into `allowed_rounds`, and allow more rounds until the batch is full.
    chosen = {candidates[0]}
    batch_rounds = rounds_by_host[candidates[0]].copy()
    allowed_rounds = 1
    while len(chosen) < min(size, len(candidates)):
        for host in candidates:
            if len(chosen) == size or host in chosen:
                continue
            # A budget serves as many pods at once as it can spare.
            fits = all(
                batch_rounds[budget] + rounds <= allowed_rounds * max(1, placement.spare(budget))
                for budget, rounds in rounds_by_host[host].items()
            )
            if fits:
                chosen.add(host)
                batch_rounds += rounds_by_host[host]
        allowed_rounds += 1 + allowed_rounds // 8  # growing steps keep the number of passes small
    return [host for host in candidates if host in chosen]


def _eviction_rounds(placement: Placement, host: str) -> Counter[BudgetName]:
    """Return how long the pods of a host occupy each budget, in multiples of the time that a pod takes to start."""
    rounds: Counter[BudgetName] = Counter()
    for pod in placement.pods_on(host):
        if not pod.is_ready:
            continue
        for budget in placement.budgets_of(pod):
            rounds[budget] += 1 if pod.workload.kind == "Deployment" else STOP_THEN_START
    return rounds
