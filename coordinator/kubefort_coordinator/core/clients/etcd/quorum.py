"""Decide whether an etcd member can be added, removed or stopped without risking quorum. No I/O.

A cluster of n voting members needs n // 2 + 1 of them for every write, including a membership change.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class MemberHealth:
    """The state of one member: whether it has ever started, is healthy now, and is a learner."""

    id: int
    name: str
    started: bool
    healthy: bool
    learner: bool


def quorum(voters: int) -> int:
    """Return the quorum for this number of voting members."""
    return voters // 2 + 1


def add_blocker(members: Sequence[MemberHealth]) -> str:
    """Return why a learner cannot be added now, or "" if it can. Adding a learner does not change the quorum."""
    voters = [m for m in members if not m.learner]
    waiting = [m for m in members if m.learner]
    if waiting:
        return f"{_names(waiting)} is still a learner and must be promoted before another member is added"
    return without_quorum(voters) or _unhealthy_blocker(voters)


def remove_blocker(members: Sequence[MemberHealth], member_id: int, forced: bool = False) -> str:
    """Return why this member cannot be removed, or "" if it can.

    Without `forced`, the remaining members must tolerate one more failure (which rules out 3 → 2 and 2 → 1), unless the
    removed member is unhealthy anyway. With `forced`, the remaining members only need to have quorum.
    """
    removed = next((m for m in members if m.id == member_id), None)
    if removed is None or removed.learner:
        return ""
    voters = [m for m in members if not m.learner]
    rest = [m for m in voters if m.id != member_id]
    if not rest:
        return f"{_names([removed])} is the last etcd member: removing it would lose the cluster's data"
    lost = without_quorum(voters)
    if lost:
        return lost
    healthy = [m for m in rest if m.started and m.healthy]
    if len(healthy) < quorum(len(rest)):
        return (
            f"without {_names([removed])} only {len(healthy)} of {len(rest)} etcd members would be healthy, "
            f"and {quorum(len(rest))} are needed"
        )
    if forced:
        return ""
    if not removed.started or not removed.healthy or len(healthy) > quorum(len(rest)):
        return ""
    return fault_tolerance_warning(_names([removed]), len(rest), len(healthy))


def fault_tolerance_warning(name: str, members: int, healthy: int) -> str:
    """Describe the loss of fault tolerance if `members` members remain after the one on host `name` is removed."""
    if healthy < members:
        return f"without {name} only {healthy} of {members} etcd members would be healthy, with no fault tolerance"
    return f"without {name} etcd would have {members} member{'s' * (members > 1)}, with no fault tolerance"


def stop_blocker(members: Sequence[MemberHealth], member_id: int) -> str:
    """Return why this member cannot be stopped briefly, or "" if it can.

    With three or more voting members, the others must have quorum on their own. With one or two, a short outage is
    unavoidable, so the other member must be healthy for quorum to return afterwards.
    """
    voters = [m for m in members if not m.learner]
    rest = [m for m in voters if m.id != member_id]
    if len(rest) == len(voters):
        return ""
    if len(voters) < 3:
        return _unhealthy_blocker(rest)
    healthy = [m for m in rest if m.started and m.healthy]
    if len(healthy) >= quorum(len(voters)):
        return ""
    return f"only {len(healthy)} of the other etcd members are healthy, and {quorum(len(voters))} are needed for quorum"


def without_quorum(members: Sequence[MemberHealth]) -> str:
    """Return a description of the lost quorum, or "" if the voting members have quorum."""
    voters = [m for m in members if not m.learner]
    healthy = [m for m in voters if m.started and m.healthy]
    if len(healthy) >= quorum(len(voters)):
        return ""
    return f"etcd has no quorum: {len(healthy)} of {len(voters)} members are healthy, {quorum(len(voters))} are needed"


def _unhealthy_blocker(voters: Sequence[MemberHealth]) -> str:
    unhealthy = [m for m in voters if not (m.started and m.healthy)]
    if not unhealthy:
        return ""
    return f"the etcd member{'s' if len(unhealthy) > 1 else ''} {_names(unhealthy)} must be healthy (or removed) first"


def _names(members: Sequence[MemberHealth]) -> str:
    return ", ".join(m.name or f"{m.id:x}" for m in members)
