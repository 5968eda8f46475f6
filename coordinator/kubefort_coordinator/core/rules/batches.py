"""Choose the hosts that a rollout drains next."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from kubefort.model.operations.operation import DrainSettings
from msgspec.structs import replace

from kubefort_coordinator.core.clients.kubernetes.owners import PodOwner
from kubefort_coordinator.core.rules import drain
from kubefort_coordinator.core.rules.placement import BudgetName, Placement
from kubefort_coordinator.core.rules.view import PodView

STOP_THEN_START = 3
"""How much longer it takes to replace a pod if its replacement starts only after it has stopped."""


class _Moves(NamedTuple):
    """The replacements that were given a node, and the pods for which there is none."""

    placed: list[PodView]
    unplaced: list[PodView]


def choose(
    placement: Placement, hosts: Sequence[str], size: int, settings: DrainSettings, *, is_size_fixed: bool
) -> list[str]:
    """Return between one and `size` of `hosts`, which have the same role and group, to drain together.

    A host with the last ready pod of a workload goes only if no other is left. Unless the operator has fixed the size,
    hosts that budgets would hold up go late too.
    """
    settings = replace(settings, answered=False)  # despite consent, a workload gets time to recover, as in the plan
    if is_size_fixed:
        candidates = list(islice(unblocked(placement, hosts, settings), size))
    else:
        candidates = _quickest(placement, list(unblocked(placement, hosts, settings)), size)
    if len(candidates) < 2:
        return candidates or [hosts[0]]
    return _compatible(placement, candidates, is_size_fixed=is_size_fixed)


def unblocked(placement: Placement, hosts: Iterable[str], settings: DrainSettings) -> Iterator[str]:
    """Yield the hosts that have no last ready pod that must stay."""
    for host in hosts:
        if not drain.holds_before_cordon(placement.view_around([host]), host, settings):
            yield host


def unmovable(placement: Placement, batch: Sequence[str]) -> list[PodView]:
    """Return the pods of a batch that are down from their eviction until a host of the batch returns."""
    cordoned = set(placement.cordoned)
    placement.cordoned.update(batch)
    moves = [_reserve(placement, host) for host in batch]
    for move in moves:
        _undo(placement, move)
    placement.cordoned = cordoned
    return [pod for move in moves for pod in move.unplaced]


def _compatible(placement: Placement, candidates: Sequence[str], *, is_size_fixed: bool) -> list[str]:
    """Return the first candidate, and the others that can be drained with it.

    A pod that cannot move is down until its host returns. If a budget or the last ready pod of a workload made two
    hosts wait for each other's return, neither would finish. A batch that grows also ends when the cluster is full.
    """
    cordoned = set(placement.cordoned)
    placement.cordoned.update(candidates)
    chosen: dict[str, _Moves] = {}
    down = Counter[PodOwner | BudgetName]()
    for host in candidates:
        moves = _reserve(placement, host)
        is_full = not is_size_fixed and any(map(placement.lacks_only_capacity, moves.unplaced))
        doubtful = [pod for pod in moves.placed if _depends_on_more_than_its_node(pod)]
        limits: dict[PodOwner | BudgetName, int] = {}
        also_down = Counter[PodOwner | BudgetName]()
        for pod in (*moves.unplaced, *doubtful):
            pod_limits = _limits(placement, pod)
            limits.update(pod_limits)
            also_down.update(pod_limits.keys())
        exceeds_limit = any(down[key] > 0 and down[key] + also_down[key] > most for key, most in limits.items())
        if chosen and (is_full or exceeds_limit):
            _undo(placement, moves)
            continue
        chosen[host] = moves
        down += also_down
        if is_full:
            break
    for moves in chosen.values():
        _undo(placement, moves)
    placement.cordoned = cordoned
    return list(chosen)


def _depends_on_more_than_its_node(pod: PodView) -> bool:
    """Return whether a volume or another pod may keep a replacement from starting, although a node seems to suit it."""
    constraints = pod.constraints
    depends_on_pods = constraints.affinity or constraints.anti_affinity or constraints.spread or constraints.host_ports
    return bool(pod.claims or depends_on_pods or not constraints.is_complete)


def _limits(placement: Placement, pod: PodView) -> dict[PodOwner | BudgetName, int]:
    """Return the workload and the budgets of a pod, each with how many of its pods may be down at once."""
    ready = sum(sibling.is_ready and sibling.keeps_running for sibling in placement.pods_of(pod.workload))
    limits: dict[PodOwner | BudgetName, int] = {pod.workload: (ready - 1) // 2}  # a majority stays, for a quorum
    for budget in placement.budgets_of(pod):
        limits[budget] = placement.spare(budget)
    return limits


def _reserve(placement: Placement, host: str) -> _Moves:
    """Add a replacement for each pod of a host that has a node to go to."""
    moves = _Moves([], [])
    for pod in placement.pods_on(host):
        if pod.workload.kind == "Pod":
            continue
        node = placement.find_node(pod)
        if node is None:
            moves.unplaced.append(pod)
            continue
        replacement = placement.copy_of(pod, node)
        placement.add(replacement)
        moves.placed.append(replacement)
    return moves


def _undo(placement: Placement, moves: _Moves) -> None:
    for replacement in moves.placed:
        placement.remove(replacement)


def _quickest(placement: Placement, hosts: Sequence[str], size: int) -> list[str]:
    """Return at most `size` hosts, in order, that have few pods under the same budget.

    A batch lasts as long as its slowest budget. A host with a budget that allows no eviction goes last.
    """
    if not hosts:
        return []
    rounds = {host: _eviction_rounds(placement, host) for host in hosts}
    candidates = [host for host in hosts if all(placement.spare(budget) > 0 for budget in rounds[host])]
    if not candidates:
        candidates = list(hosts)
    chosen = {candidates[0]}
    total = rounds[candidates[0]].copy()
    most_rounds = 1
    while len(chosen) < min(size, len(candidates)):
        for host in candidates:
            if len(chosen) == size or host in chosen:
                continue
            needs = rounds[host].items()
            if all(total[budget] + more <= most_rounds * max(1, placement.spare(budget)) for budget, more in needs):
                chosen.add(host)
                total += rounds[host]
        most_rounds += 1 + most_rounds // 8
    return [host for host in candidates if host in chosen]


def _eviction_rounds(placement: Placement, host: str) -> Counter[BudgetName]:
    """Return how long the pods of a host occupy each budget, in multiples of the time that a pod takes to start."""
    rounds = Counter[BudgetName]()
    for pod in placement.pods_on(host):
        if not pod.is_ready:
            continue
        for budget in placement.budgets_of(pod):
            rounds[budget] += 1 if pod.workload.kind == "Deployment" else STOP_THEN_START
    return rounds
