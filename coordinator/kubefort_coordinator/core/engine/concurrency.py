"""Decide what happens to a new operation while another one runs, from what each of them needs.

Two operations conflict if one needs something to itself that the other needs at all. The resources are:

    cluster      the cluster as it exists         host          everything on a host
    members      the list of hosts                host/cordon   whether its node is schedulable
    removals     the right to remove a host       host/labels   its labels and taints
    vip          where the virtual IP is
    cordons      which nodes are schedulable

A resource whose name starts with "host" exists once for each host. docs/reference/operation-concurrency.md has the
table that follows from all this.
"""

from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Literal

Interruption = Literal["concurrent", "queue", "refuse", "interrupt"]
"""concurrent: both run (steps that must not overlap set Phase.exclusive); queue: the new operation waits; refuse: the
new operation does not start; interrupt: the running operation is aborted."""


class Time(IntEnum):
    """Roughly how long an operation lasts, or is willing to wait."""

    SECONDS = 1
    MINUTES = 2
    HOURS = 3


class Urgency(IntEnum):
    """How urgent an operation is, from least to most."""

    NONE = 1
    CORDON = 2
    REMOVAL = 3
    RESTORE = 4


@dataclass(frozen=True)
class Needs:
    """What a kind of operation needs, and how it behaves in a conflict.

    Attributes:
        name: Its row and column in the documentation.
        exclusive, shared: The resources that it needs to itself, and those that it can share.
        after: The resources that it does not hold, but that no operation may have to itself when it starts.
        urgency, yields_to: A new operation aborts a running one that yields to its urgency or to a lower one. One
            that yields to None is never aborted.
        lasts, waits: Otherwise it is queued if it waits as long as the running one lasts, and else refused.
    """

    name: str
    exclusive: tuple[str, ...] = ()
    shared: tuple[str, ...] = ()
    after: tuple[str, ...] = ()
    urgency: Urgency = Urgency.NONE
    yields_to: Urgency | None = Urgency.RESTORE
    lasts: Time = Time.MINUTES
    waits: Time = Time.MINUTES


NOTHING = Needs("other")
"""For what disturbs no operation, and for what any other operation may be waiting for."""
BOOTSTRAP = Needs("bootstrap", exclusive=("cluster", "host"), yields_to=None, lasts=Time.HOURS, waits=Time.SECONDS)
JOIN = Needs(
    "join",
    exclusive=("host",),
    shared=("members",),
    after=("cluster", "removals"),
    yields_to=Urgency.REMOVAL,
    waits=Time.HOURS,
)
"""A host can stall its own join, so a join keeps neither a bootstrap nor the removal of another host from starting."""
RESET = Needs(
    "reset",
    exclusive=("host", "removals", "vip"),
    shared=("cluster", "members"),
    urgency=Urgency.REMOVAL,
    yields_to=Urgency.REMOVAL,
)
ROLLING = Needs("rolling", exclusive=("members", "vip"), shared=("cluster",), lasts=Time.HOURS, waits=Time.SECONDS)
UPGRADE = replace(ROLLING, name="upgrade", exclusive=(*ROLLING.exclusive, "cordons"))
"""A rollout that drains nodes."""
VIP = Needs("vip", exclusive=("vip",), shared=("cluster",), yields_to=Urgency.REMOVAL, lasts=Time.SECONDS)
CORDON = Needs(
    "cordon",
    exclusive=("host/cordon",),
    shared=("cluster", "host", "cordons"),
    urgency=Urgency.CORDON,
    lasts=Time.SECONDS,
)
DRAIN = replace(CORDON, name="drain", yields_to=Urgency.CORDON, lasts=Time.MINUTES)
LABEL = Needs("label", exclusive=("host/labels",), shared=("cluster", "host"), lasts=Time.SECONDS, waits=Time.HOURS)
RESTORE = Needs(
    "restore", exclusive=("cluster", "members"), urgency=Urgency.RESTORE, yields_to=None, waits=Time.SECONDS
)


def interruption(running: Needs, new: Needs, *, same_host: bool) -> Interruption:
    """Return what happens to a new operation. `same_host` says whether the two have a host in common."""
    if not _contested_resources(running, new, same_host=same_host):
        return "concurrent"
    is_urgent_enough = running.yields_to is not None and new.urgency >= running.yields_to
    # For example, the removal of one host does not abort that of another.
    is_same_work_on_other_host = new == running and not same_host
    if is_urgent_enough and not is_same_work_on_other_host:
        return "interrupt"
    return "queue" if running.lasts <= new.waits else "refuse"


def _contested_resources(running: Needs, new: Needs, *, same_host: bool) -> set[str]:
    """Return the resources that one of the two operations needs to itself, and the other needs at all."""
    contested = set(running.exclusive) & {*new.exclusive, *new.shared, *new.after}
    contested |= set(running.shared) & set(new.exclusive)
    if same_host:
        return contested
    return {resource for resource in contested if not resource.startswith("host")}
