"""Choose the nodes that may hold each address. Pure.

The preferred holder of an address changes only if it must, or if that evens out the load. The backups are the nodes
that follow it in the order of names. So a node exchanges advertisements with about four others, however many addresses
and nodes there are. Addresses of Local Services add to that, because they follow their pods.

An address of a BGP pool has several announcers instead, in as many racks as possible. Each change of them can break
connections, so they change only if one is no longer eligible, or if that adds a node or evens out the racks.
"""

import bisect
import itertools
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from kubefort.model.network.service_addresses import MAX_ANNOUNCERS, MAX_CANDIDATES

MIN_REDUNDANCY = 2
"""With fewer eligible nodes than this, nothing could fail over, so the reserve is used too."""


@dataclass(frozen=True, slots=True)
class EligibleNode:
    """A node that may hold addresses.

    Attributes:
        steady: Whether its agent would apply a new spec now, and its readiness has not changed lately. If not, it keeps
            its addresses, and gets others only if no node is steady.
        leaving: Whether an operation is draining it.
        reserve: Whether it is a control plane with the label that excludes it from load balancers.
        rack: Nodes with the same value may fail together.
    """

    name: str
    address: str
    ready: bool = True
    steady: bool = True
    cordoned: bool = False
    leaving: bool = False
    reserve: bool = False
    rack: str = ""

    @property
    def tier_key(self) -> tuple[bool, bool]:
        """The sort key of the node's tier. Ordinary nodes are best, then the reserve, and cordoned nodes are worst."""
        return self.cordoned, self.reserve


@dataclass(frozen=True)
class Demand:
    """An address and its present candidates.

    Attributes:
        previous: The advertise addresses of its present candidates, the preferred holder first.
        nodes: The names of the nodes that it is restricted to, or None for any node.
        unready: The names of the nodes that remain candidates as long as there is no other.
    """

    address: str
    previous: tuple[str, ...] = ()
    nodes: frozenset[str] | None = None
    unready: frozenset[str] = frozenset()


def _in_tiers(nodes: Iterable[EligibleNode]) -> list[list[EligibleNode]]:
    """Group nodes that are equally suitable, the best group first. Each group keeps the order of `nodes`."""
    tiers: dict[tuple[bool, bool], list[EligibleNode]] = {}
    for node in nodes:
        tiers.setdefault(node.tier_key, []).append(node)
    return [tiers[key] for key in sorted(tiers)]


def _restricted_to(names: frozenset[str] | None, by_name: Mapping[str, EligibleNode]) -> list[EligibleNode]:
    """Return the nodes with these names, sorted by name. None stands for all nodes, in their original order."""
    if names is None:
        return list(by_name.values())
    return [by_name[name] for name in sorted(names) if name in by_name]


class _Ranking:
    """The ready nodes that a layer 2 address may use, in tiers from best to worst. Each tier is sorted by name.

    Attributes:
        rank: Advertise address → the number of the node's tier, 0 being the best. It includes unsteady nodes.
        tiers: The nodes that can get an address that they do not have yet.
        best: The advertise addresses of the first of those tiers.
    """

    def __init__(self, members: Iterable[EligibleNode]) -> None:
        ready = sorted((node for node in members if node.ready), key=lambda node: node.name)
        staying = [node for node in ready if not node.leaving]
        first_choice = [node for node in staying if node.steady and not node.reserve and not node.cordoned]
        # The reserve (control-plane hosts) is left out if enough ordinary nodes can back each other up.
        if len(first_choice) >= MIN_REDUNDANCY:
            staying = [node for node in staying if not node.reserve]
        # Nodes that are being drained are used only if there is no other.
        usable = staying or ready
        all_tiers = _in_tiers(usable)

        self.rank: dict[str, int] = {}
        for number, tier in enumerate(all_tiers):
            for node in tier:
                self.rank[node.address] = number
        # An unsteady node keeps its addresses, so it has a rank, but it gets new ones only if no node is steady.
        steady_tiers = _in_tiers(node for node in usable if node.steady)
        self.tiers = steady_tiers or all_tiers
        self.best = [node.address for node in self.tiers[0]] if self.tiers else []

    def backups(self, holder: EligibleNode) -> Iterator[str]:
        """Yield the advertise addresses of a few nodes of each tier, which follow the holder in the order of names."""
        for tier in self.tiers:
            after_holder = bisect.bisect_right(tier, holder.name, key=lambda node: node.name)
            for node in _rotated(tier, after_holder, MAX_CANDIDATES):
                if node is not holder:
                    yield node.address


@dataclass
class _Slot:
    """A layer 2 address and the advertise address of its holder.

    Attributes:
        fixed_candidates: Its ready candidates if they must not change, or None if they are chosen freely.
    """

    demand: Demand
    ranking: _Ranking
    holder: str
    fixed_candidates: list[str] | None = None


def place(members: Sequence[EligibleNode], demands: Sequence[Demand]) -> dict[str, tuple[str, ...]]:
    """Return address → the advertise addresses of its candidates, the preferred holder first.

    `demands` are in order of age. To even out the load, the newest addresses move, which are the least relied on.
    """
    by_address = {member.address: member for member in members}
    by_name = {member.name: member for member in members}
    # Many addresses have the same restriction, so they share a ranking.
    restrictions = {demand.nodes for demand in demands}
    rankings = {names: _Ranking(_restricted_to(names, by_name)) for names in restrictions}

    slots: dict[str, _Slot] = {}
    unplaced = []
    for demand in demands:
        slot = _keep_holder(demand, rankings[demand.nodes], by_address)
        if slot is None:
            unplaced.append(demand)
        else:
            slots[demand.address] = slot

    # The addresses with the fewest nodes to choose from get theirs first.
    load = Counter(slot.holder for slot in slots.values())
    for demand in sorted(unplaced, key=lambda demand: len(rankings[demand.nodes].best)):
        ranking = rankings[demand.nodes]
        if ranking.best:
            holder = _least_loaded(ranking, load)
            slots[demand.address] = _Slot(demand, ranking, holder)
            load[holder] += 1

    newest_first = [slots[demand.address] for demand in reversed(demands) if demand.address in slots]
    _even_out(newest_first, load)
    return {demand.address: _candidates(demand, slots.get(demand.address), by_address) for demand in demands}


def _keep_holder(demand: Demand, ranking: _Ranking, members: Mapping[str, EligibleNode]) -> _Slot | None:
    """Choose the holder from an address's present candidates, or return None if it needs a new one.

    If one of the usable candidates is unsteady (see EligibleNode), the address keeps exactly those, and is not
    moved to even out the load. Otherwise the best-ranked candidate holds it, provided that it is in the best
    tier.
    """
    usable_candidates = [node for node in demand.previous if node in ranking.rank]
    if not usable_candidates:
        return None
    # The sort is stable, so the present holder stays first within its tier.
    usable_candidates.sort(key=lambda node: ranking.rank[node])

    if any(not members[node].steady for node in usable_candidates):
        # An unsteady node may not advertise to a new candidate, which would then take the address too. So add none.
        old_holder = demand.previous[0]
        # An unsteady node may keep the address, but newly gets it only if no candidate is steady.
        suitable = [node for node in usable_candidates if members[node].steady or node == old_holder]
        holder = suitable[0] if suitable else usable_candidates[0]
        backups = [node for node in usable_candidates if node != holder]
        return _Slot(demand, ranking, holder, fixed_candidates=[holder, *backups])

    best_rank = ranking.rank[ranking.best[0]]
    if ranking.rank[usable_candidates[0]] == best_rank:
        return _Slot(demand, ranking, holder=usable_candidates[0])
    return None


def _least_loaded(ranking: _Ranking, load: Counter[str]) -> str:
    """Return the node of the best tier that holds the fewest addresses."""
    return min(ranking.best, key=load.__getitem__)


def _even_out(slots: Sequence[_Slot], load: Counter[str]) -> None:
    """Move addresses, one at a time, until none could go to a node that holds at least two fewer.

    `load` counts the addresses of each node. Of two addresses that are equally good to move, the earlier one moves.
    """
    movable = [slot for slot in slots if slot.fixed_candidates is None]
    rankings = {slot.ranking for slot in movable}

    def priority(slot: _Slot) -> tuple[int, bool]:
        # Relieve the busiest node first. Each move risks connections, so prefer an address that moves anyway.
        keeps_holder = bool(slot.demand.previous) and slot.holder == slot.demand.previous[0]
        return load[slot.holder], not keeps_holder

    while True:
        targets = {ranking: _least_loaded(ranking, load) for ranking in rankings}
        overloaded = [slot for slot in movable if load[slot.holder] > load[targets[slot.ranking]] + 1]
        if not overloaded:
            return
        moving = max(overloaded, key=priority)
        load[moving.holder] -= 1
        moving.holder = targets[moving.ranking]
        load[moving.holder] += 1


def _candidates(demand: Demand, slot: _Slot | None, members: Mapping[str, EligibleNode]) -> tuple[str, ...]:
    """Return the candidates of a layer 2 address. `slot` is None if no ready node can hold it."""
    if slot is None:
        return _last_resort(demand, members)[:MAX_CANDIDATES]

    candidates = list(slot.fixed_candidates or [slot.holder, *_backups(slot, members)])
    # A node that is not Ready may only be cut off from the API. It stays, last, unless there is a replacement.
    for node in _previous_nodes(demand, members):
        if not node.ready and not node.leaving:
            candidates.append(node.address)
    return tuple(candidates[:MAX_CANDIDATES])


def _backups(slot: _Slot, members: Mapping[str, EligibleNode]) -> list[str]:
    """Return the nodes that take over from the holder, in order."""
    backups = list(slot.ranking.backups(members[slot.holder]))[: MAX_CANDIDATES - 1]
    # Half of the addresses use the reverse order, so that those of a failed node do not all go to one node.
    are_equally_good = len({slot.ranking.rank[backup] for backup in backups}) == 1
    if are_equally_good and _stable_hash(slot.demand.address) % 2 == 1:
        backups.reverse()
    return backups


def _last_resort(demand: Demand, members: Mapping[str, EligibleNode]) -> tuple[str, ...]:
    """Return the previous candidates that keep an address that no ready node can take, for its open connections."""
    previous = _previous_nodes(demand, members)
    return tuple(node.address for node in previous if not node.ready or node.name in demand.unready)


def _previous_nodes(demand: Demand, members: Mapping[str, EligibleNode]) -> list[EligibleNode]:
    """Return the previous candidates of an address that are among `members`."""
    return [members[address] for address in demand.previous if address in members]


def _stable_hash(text: str) -> int:
    """Return a hash that, unlike `hash`, is the same in every process."""
    return zlib.crc32(text.encode())


def spread(members: Sequence[EligibleNode], demands: Sequence[Demand]) -> dict[str, tuple[str, ...]]:
    """Return address → the advertise addresses of the nodes that announce it over BGP."""
    by_address = {member.address: member for member in members}
    by_name = {member.name: member for member in members}
    # Many addresses have the same restriction, so they share their tiers.
    restrictions = {demand.nodes for demand in demands}
    tiers = {names: _announcer_tiers(_restricted_to(names, by_name)) for names in restrictions}

    announcers = {}
    for demand in demands:
        nodes = [node.address for node in _choose_announcers(demand, tiers[demand.nodes])]
        # Every announcer gets traffic, so a node that is not Ready stays only if there is no other.
        if not nodes:
            nodes = list(_last_resort(demand, by_address))
        announcers[demand.address] = tuple(sorted(nodes[:MAX_ANNOUNCERS]))
    return announcers


def _choose_announcers(demand: Demand, tiers: Iterable[_AnnouncerTier]) -> list[EligibleNode]:
    """Take nodes from the best tier, and from worse ones only to get a second node or a second rack."""
    chosen: list[EligibleNode] = []
    for tier in tiers:
        if len(chosen) < MIN_REDUNDANCY:
            chosen += tier.offer(demand)
        elif len({node.rack for node in chosen}) < MIN_REDUNDANCY:
            only_rack = chosen[0].rack
            in_other_racks = [node for node in tier.offer(demand) if node.rack != only_rack]
            added = in_other_racks[:MIN_REDUNDANCY]
            chosen = chosen[: MAX_ANNOUNCERS - len(added)] + added
    return chosen


class _AnnouncerTier:
    """Ready nodes that are equally suitable. The cost of `offer` does not depend on their number.

    With `steady_only`, an unsteady node keeps its addresses but gets no new ones.
    """

    def __init__(self, members: Iterable[EligibleNode], *, steady_only: bool) -> None:
        self._members = {member.address: member for member in members}
        self._available_by_rack: dict[str, list[EligibleNode]] = {}
        for node in self._members.values():
            if node.steady or not steady_only:
                self._available_by_rack.setdefault(node.rack, []).append(node)
        self._racks = sorted(self._available_by_rack, key=_stable_hash)

    def offer(self, demand: Demand) -> list[EligibleNode]:
        """Return at most MAX_ANNOUNCERS nodes, from each rack in turn. Present announcers come first in their rack."""
        present_by_rack: dict[str, list[EligibleNode]] = {}
        for node in _previous_nodes(demand, self._members):
            present_by_rack.setdefault(node.rack, []).append(node)

        # Each address starts at another rack and node, which spreads the load. Different bits of the hash choose each.
        rack_offset = _stable_hash(demand.address)
        node_offset = rack_offset >> 12

        # The racks with the most present announcers come first, so that few announcers change.
        racks = sorted(present_by_rack, key=lambda rack: len(present_by_rack[rack]), reverse=True)
        for rack in _rotated(self._racks, rack_offset, MAX_ANNOUNCERS):
            if rack not in present_by_rack:
                racks.append(rack)

        queues = []
        for rack in racks[:MAX_ANNOUNCERS]:
            available = _rotated(self._available_by_rack.get(rack, ()), node_offset, MAX_ANNOUNCERS)
            newcomers = [node for node in available if node.address not in demand.previous]
            queues.append(present_by_rack.get(rack, []) + newcomers)
        return _round_robin(queues)[:MAX_ANNOUNCERS]


def _rotated[T](items: Sequence[T], start: int, limit: int) -> list[T]:
    """Return at most `limit` items, beginning at index `start` and wrapping around at the end."""
    count = min(len(items), limit)
    return [items[(start + step) % len(items)] for step in range(count)]


def _round_robin(queues: Iterable[list[EligibleNode]]) -> list[EligibleNode]:
    """Return the first node of each queue, then the second of each, and so on."""
    nodes = []
    for row in itertools.zip_longest(*queues):
        nodes += [node for node in row if node is not None]
    return nodes


def _announcer_tiers(members: Iterable[EligibleNode]) -> list[_AnnouncerTier]:
    """Return the ready nodes in tiers, the best first. Nodes that are being drained count only if there is no other."""
    ready = [node for node in members if node.ready]
    staying = [node for node in ready if not node.leaving]
    usable = staying or ready
    any_is_steady = any(node.steady for node in usable)
    return [_AnnouncerTier(tier, steady_only=any_is_steady) for tier in _in_tiers(usable)]
