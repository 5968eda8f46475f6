"""Choose the nodes that may hold each address. Pure.

The preferred holder of an address changes only if it must, or if that evens out the load. The backups are the nodes
that follow it in the order of names. So a node exchanges advertisements with about four others, however many addresses
and nodes there are. Addresses of Local Services add to that, because they follow their pods.

An address of a BGP pool has several announcers instead, in as many racks as possible. Each change of them can break
connections, so they change only if one is no longer eligible, or if that adds a node or evens out the racks.
"""

from __future__ import annotations

import bisect
import itertools
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from kubefort.model.network.service_addresses import MAX_ANNOUNCERS, MAX_CANDIDATES

ENOUGH = 2
"""With fewer eligible nodes than this, nothing could fail over, so the reserve is used too."""
_T = TypeVar("_T")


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


@dataclass(frozen=True)
class Demand:
    """An address and its present candidates.

    Attributes:
        nodes: The names of the nodes that it is restricted to, or None for any node.
        unready: The names of the nodes that remain candidates as long as there is no other.
    """

    address: str
    previous: tuple[str, ...] = ()
    nodes: frozenset[str] | None = None
    unready: frozenset[str] = frozenset()


class _Choice:
    """The ready nodes that an address may use, in tiers from best to worst. Each tier is sorted by name."""

    def __init__(self, members: Iterable[EligibleNode]) -> None:
        ready = sorted((member for member in members if member.ready), key=lambda each: each.name)
        staying = [each for each in ready if not each.leaving]
        if sum(each.steady and not each.reserve and not each.cordoned for each in staying) >= ENOUGH:
            staying = [each for each in staying if not each.reserve]
        tiers: dict[tuple[bool, bool], list[EligibleNode]] = {}
        for each in staying or ready:
            tiers.setdefault((each.cordoned, each.reserve), []).append(each)
        ordered = [tiers[key] for key in sorted(tiers)]
        self.rank = {each.address: number for number, tier in enumerate(ordered) for each in tier}
        steady = [kept for tier in ordered if (kept := [each for each in tier if each.steady])]
        self.tiers = steady or ordered
        self.best = [each.address for each in self.tiers[0]] if self.tiers else []

    def backups(self, holder: EligibleNode) -> Iterator[str]:
        for tier in self.tiers:
            start = bisect.bisect_right(tier, holder.name, key=lambda each: each.name)
            following = (tier[(start + step) % len(tier)] for step in range(min(len(tier), MAX_CANDIDATES)))
            yield from (each.address for each in following if each is not holder)


@dataclass
class _Slot:
    """An address and its holder. If `fixed` is not empty, those are its ready candidates."""

    demand: Demand
    choice: _Choice
    holder: str = ""
    fixed: list[str] = field(default_factory=list)


def place(members: Sequence[EligibleNode], demands: Sequence[Demand]) -> dict[str, tuple[str, ...]]:
    """Return address → the advertise addresses of its candidates, the preferred holder first.

    `demands` are in order of age. To even out the load, the newest addresses move, which are the least relied on.
    """
    by_address = {member.address: member for member in members}
    by_name = {member.name: member for member in members}
    choices = {
        nodes: _Choice(members if nodes is None else (by_name[name] for name in nodes if name in by_name))
        for nodes in {demand.nodes for demand in demands}
    }
    slots = [_keep(demand, choices[demand.nodes], by_address) for demand in demands]
    load = Counter(slot.holder for slot in slots if slot.holder)
    for slot in sorted(slots, key=lambda each: len(each.choice.best)):  # those with little choice first
        if not slot.holder and slot.choice.best:
            slot.holder = min(slot.choice.best, key=load.__getitem__)
            load[slot.holder] += 1
    movable = [slot for slot in reversed(slots) if slot.holder and not slot.fixed]
    while _move_one(movable, load):
        pass
    return {slot.demand.address: _candidates(slot, by_address) for slot in slots}


def _keep(demand: Demand, choice: _Choice, members: Mapping[str, EligibleNode]) -> _Slot:
    """Keep the holder or else a backup, if it is still among the best nodes."""
    allowed = sorted((each for each in demand.previous if each in choice.rank), key=choice.rank.__getitem__)
    if any(not members[each].steady for each in allowed):
        # That node may not advertise to a new candidate, which would then take the address too.
        holder = next((each for each in allowed if members[each].steady or each == demand.previous[0]), allowed[0])
        return _Slot(demand, choice, holder, [holder, *(each for each in allowed if each != holder)])
    kept = allowed and choice.rank[allowed[0]] == choice.rank[choice.best[0]]
    return _Slot(demand, choice, allowed[0] if kept else "")


def _move_one(slots: Sequence[_Slot], load: Counter[str]) -> bool:
    """Move an address from the busiest node that has two more than another. Return whether there was one."""
    idlest = {choice: min(choice.best, key=load.__getitem__) for choice in {slot.choice for slot in slots}}
    uneven = (slot for slot in slots if load[slot.holder] - load[idlest[slot.choice]] > 1)
    # Each move risks connections, so prefer an address that has to move anyway.
    slot = max(uneven, key=lambda each: (load[each.holder], each.holder not in each.demand.previous[:1]), default=None)
    if slot is not None:
        load[slot.holder] -= 1
        slot.holder = idlest[slot.choice]
        load[slot.holder] += 1
    return slot is not None


def _candidates(slot: _Slot, members: Mapping[str, EligibleNode]) -> tuple[str, ...]:
    chosen = slot.fixed
    if slot.holder and not chosen:
        backups = list(slot.choice.backups(members[slot.holder]))[: MAX_CANDIDATES - 1]
        if len({slot.choice.rank[backup] for backup in backups}) == 1 and zlib.crc32(slot.demand.address.encode()) & 1:
            backups.reverse()  # so that a failed node's addresses do not all go to one node
        chosen = [slot.holder, *backups]
    return _with_unready(chosen, slot.demand, members)[:MAX_CANDIDATES]


def _with_unready(chosen: Sequence[str], demand: Demand, members: Mapping[str, EligibleNode]) -> tuple[str, ...]:
    previous = [members[each] for each in demand.previous if each in members]
    if not chosen:  # No node is better, so the open connections keep their address.
        return tuple(each.address for each in previous if not each.ready or each.name in demand.unready)
    # A node that is not Ready may only be cut off from the API. It stays, last, unless there is a replacement.
    return (*chosen, *(each.address for each in previous if not each.ready and not each.leaving))


def spread(members: Sequence[EligibleNode], demands: Sequence[Demand]) -> dict[str, tuple[str, ...]]:
    """Return address → the advertise addresses of the nodes that announce it over BGP."""
    by_address = {member.address: member for member in members}
    by_name = {member.name: member for member in members}
    tiers = {
        nodes: _tiers(members if nodes is None else (by_name[name] for name in sorted(nodes) if name in by_name))
        for nodes in {each.nodes for each in demands}
    }
    found = {}
    for demand in demands:
        chosen: list[EligibleNode] = []
        for tier in tiers[demand.nodes]:
            if len(chosen) < ENOUGH:
                chosen += tier.offer(demand)
            elif len({each.rack for each in chosen}) < ENOUGH:
                others = [each for each in tier.offer(demand) if each.rack != chosen[0].rack][:ENOUGH]
                chosen = chosen[: MAX_ANNOUNCERS - len(others)] + others
        # Every announcer gets traffic, so a node that is not Ready cannot stay as a backup.
        nodes = [each.address for each in chosen] or _with_unready((), demand, by_address)
        found[demand.address] = tuple(sorted(nodes[:MAX_ANNOUNCERS]))
    return found


class _Tier:
    """Ready nodes that are equally suitable. The cost of `offer` does not depend on their number."""

    def __init__(self, members: Iterable[EligibleNode], *, any_steady: bool) -> None:
        self._members = {member.address: member for member in members}
        self._new: dict[str, list[EligibleNode]] = {}
        for each in self._members.values():
            if each.steady or not any_steady:
                self._new.setdefault(each.rack, []).append(each)
        self._racks = sorted(self._new, key=lambda rack: zlib.crc32(rack.encode()))

    def offer(self, demand: Demand) -> list[EligibleNode]:
        """Return at most MAX_ANNOUNCERS nodes, from each rack in turn. Present announcers come first in their rack."""
        racks: dict[str, list[EligibleNode]] = {}
        for each in filter(None, map(self._members.get, demand.previous)):
            racks.setdefault(each.rack, []).append(each)
        number = zlib.crc32(demand.address.encode())
        order = dict.fromkeys((*sorted(racks, key=lambda rack: -len(racks[rack])), *_some(self._racks, number)))
        queues = []
        for rack in itertools.islice(order, MAX_ANNOUNCERS):
            new = _some(self._new.get(rack, ()), number >> 12)
            queues.append([*racks.get(rack, ()), *(each for each in new if each.address not in demand.previous)])
        return [each for turn in itertools.zip_longest(*queues) for each in turn if each][:MAX_ANNOUNCERS]


def _some(items: Sequence[_T], start: int) -> Iterator[_T]:
    return (items[(start + step) % len(items)] for step in range(min(len(items), MAX_ANNOUNCERS)))


def _tiers(members: Iterable[EligibleNode]) -> list[_Tier]:
    ready = [member for member in members if member.ready]
    usable = [each for each in ready if not each.leaving] or ready
    any_steady = any(each.steady for each in usable)
    return [
        _Tier((each for each in usable if (each.cordoned, each.reserve) == key), any_steady=any_steady)
        for key in sorted({(each.cordoned, each.reserve) for each in usable})
    ]
