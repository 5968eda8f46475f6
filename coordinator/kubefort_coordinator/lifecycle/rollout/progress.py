"""How far a rollout has come, and which hosts go next. All functions are pure.

pending ─▶ active ─▶ done
   │        │  ▲
   │        ▼  │
   └─────▶ put off
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, groupby
from typing import NamedTuple

from kubefort.model.document import Document
from msgspec.structs import replace

from kubefort_coordinator.lifecycle.rollout.rules.zones import Zones

Batch = tuple[str, ...]

CONTROL_PLANE_GROUP = -1
"""The group number of all control-plane hosts. The groups of workers count from 0."""
GENTLE_GROWTH = 8
"""If a change restarts nothing, a batch has up to this many workers for each one that has passed the checks."""


class Progress(Document, frozen=True):
    """The state of each host of a rollout. One that is not done, active or put off is pending.

    Attributes:
        done: The batches that have the change, in order.
        active: The batch that is being changed or checked. It is empty if the next one has yet to be picked.
        put_off: The hosts that go after the others of their role and group, in this order.
        postponed: The hosts whose drain has been put off. That happens only once to a host.
        next_size: How many workers the next batch may have, if batches grow.
        growth_start: The position of the batch with which they last began to grow from one host.
    """

    done: tuple[Batch, ...] = ()
    active: Batch = ()
    put_off: tuple[str, ...] = ()
    postponed: tuple[str, ...] = ()
    next_size: int = 1
    growth_start: int = 0

    @property
    def begun(self) -> tuple[Batch, ...]:
        """Return the batches that are done or active."""
        return (*self.done, self.active) if self.active else self.done


@dataclass(frozen=True)
class BatchRules:
    """What decides the batches of a rollout, apart from its progress.

    Attributes:
        order: All its hosts, in the order in which they go unless one is put off.
        group_of: Gives the hosts that can take each other's place the same number.
        largest: The size up to which batches grow, or which they all have if `is_size_fixed`.
        is_gentle: Batches grow by GENTLE_GROWTH, and beyond `largest`.
    """

    order: Sequence[str]
    group_of: Callable[[str], int]
    zones: Zones
    largest: int
    is_size_fixed: bool = False
    is_gentle: bool = False

    def is_worker(self, host: str) -> bool:
        return self.group_of(host) != CONTROL_PLANE_GROUP


class PlannedBatch(NamedTuple):
    """The hosts of a batch, and Progress.next_size while they are active."""

    hosts: Batch
    next_size: int


def next_batches(progress: Progress, rules: BatchRules) -> Iterator[PlannedBatch]:
    """Yield the batch that goes next, and then those that follow it if nothing intervenes.

    A control-plane host goes alone. A batch of workers has a part of one group and one zone, and the size doubles after
    each full one.
    """
    size = rules.largest if rules.is_size_fixed else min(progress.next_size, rules.largest)
    checked_workers = sum(len(batch) for batch in progress.begun[progress.growth_start :] if rules.is_worker(batch[0]))
    for hosts in _waiting_hosts(progress, rules):
        if not rules.is_worker(hosts[0]):
            yield from (PlannedBatch((name,), size) for name in hosts)
            continue
        start = 0
        while start < len(hosts):
            most_if_gentle = GENTLE_GROWTH * checked_workers if rules.is_gentle else 0
            end = start
            # A gentle change takes several ordinary batches at once.
            while end < len(hosts):
                count = min(rules.zones.limit(hosts[start], size), len(hosts) - end)
                if end > start and end + count - start > most_if_gentle:
                    break
                end += count
                if count == size:
                    size = min(rules.largest, 2 * size)
            yield PlannedBatch(tuple(hosts[start:end]), size)
            checked_workers += end - start
            start = end


def _waiting_hosts(progress: Progress, rules: BatchRules) -> Iterator[list[str]]:
    """Yield the hosts that are pending or put off, in order, cut wherever the group or the zone changes."""
    begun = set(chain.from_iterable(progress.begun))
    rank = {name: position for position, name in enumerate(progress.put_off, start=1)}
    for _, group in groupby((name for name in rules.order if name not in begun), rules.group_of):
        yield from rules.zones.consecutive(sorted(group, key=lambda name: rank.get(name, 0)))


def starting_with(batch: Batch, rules: BatchRules) -> Progress:
    """Return the progress of a rollout that has just begun with this batch."""
    return Progress(active=batch, next_size=2 * len(batch) if rules.is_worker(batch[0]) else 1)


def with_chosen(progress: Progress, chosen: Batch, rules: BatchRules) -> Progress:
    """Make other hosts active than the planned ones. The zones that they overtake are put off."""
    waiting = [*progress.active, *chain.from_iterable(_waiting_hosts(progress, rules))]
    is_chosen = set(chosen).__contains__
    active = tuple(filter(is_chosen, waiting))
    passed_over = rules.zones.passed_over(waiting, active)
    put_off = [name for name in progress.put_off if name not in passed_over and not is_chosen(name)]
    put_off += [name for name in waiting if name in passed_over]
    next_size = _size_after(progress, active, rules)
    return replace(progress, active=active, put_off=tuple(put_off), next_size=next_size)


def with_postponed(progress: Progress, host: str, rules: BatchRules) -> Progress:
    """Put off an active host whose drain cannot go on. The rest of its batch stays active."""
    rest = tuple(name for name in progress.active if name != host)
    return replace(
        progress,
        active=rest,
        put_off=(*progress.put_off, host),
        postponed=(*progress.postponed, host),
        next_size=_size_after(progress, rest, rules),
    )


def from_one_host(progress: Progress, unchanged: Batch) -> Progress:
    """Make the batches grow from one host again. Of the active hosts, those that are `unchanged` become pending."""
    pending = set(unchanged)
    progress = replace(progress, active=tuple(name for name in progress.active if name not in pending))
    return replace(progress, next_size=1, growth_start=len(progress.begun))


def _size_after(progress: Progress, instead: Batch, rules: BatchRules) -> int:
    """Return Progress.next_size if the hosts `instead` take the place of the active batch."""
    if not rules.is_worker(progress.active[0]):
        return progress.next_size
    sizes = [len(batch) for batch in (*progress.done[progress.growth_start :], instead)]
    return max(1, rules.zones.grown_size(sizes))
