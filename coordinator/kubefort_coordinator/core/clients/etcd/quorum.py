"""Decide whether an etcd member can be added, removed or stopped without risking quorum. No I/O.

A cluster of n voting members needs n // 2 + 1 of them for every write, including a membership change.
"""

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


def add_blocker(members: Sequence[MemberHealth]) -> str | None:
    """Return why a learner cannot be added now, or None if it can. Adding a learner does not change the quorum."""
    learners = [member for member in members if member.learner]
    if learners:
        return f"{_join_names(learners)} is still a learner and must be promoted before another member is added"
    if lost_quorum := without_quorum(members):
        return lost_quorum
    return _unhealthy_blocker(members)


def remove_blocker(members: Sequence[MemberHealth], member_id: int, *, forced: bool = False) -> str | None:
    """Return why this member cannot be removed, or None if it can.

    Without `forced`, the remaining members must tolerate one more failure (which rules out 3 → 2 and 2 → 1), unless the
    removed member is unhealthy anyway. With `forced`, the remaining members only need to have quorum.
    """
    removed = next((member for member in members if member.id == member_id), None)
    if removed is None or removed.learner:
        return None
    name = _display_name(removed)
    remaining = [voter for voter in _voters(members) if voter.id != member_id]
    if not remaining:
        return f"{name} is the last etcd member: removing it would lose the cluster's data"
    if lost_quorum := without_quorum(members):
        return lost_quorum

    healthy = _count_healthy(remaining)
    needed = quorum(len(remaining))
    if healthy < needed:
        return (
            f"without {name} only {healthy} of {len(remaining)} etcd members would be healthy, and {needed} are needed"
        )
    tolerates_another_failure = healthy > needed
    if forced or tolerates_another_failure or not _is_healthy(removed):
        return None
    return fault_tolerance_warning(name, len(remaining), healthy)


def fault_tolerance_warning(name: str, members: int, healthy: int) -> str:
    """Describe the loss of fault tolerance if `members` members remain after the one on host `name` is removed."""
    if healthy < members:
        return f"without {name} only {healthy} of {members} etcd members would be healthy, with no fault tolerance"
    noun = "members" if members > 1 else "member"
    return f"without {name} etcd would have {members} {noun}, with no fault tolerance"


def stop_blocker(members: Sequence[MemberHealth], member_id: int) -> str | None:
    """Return why this member cannot be stopped briefly, or None if it can.

    With three or more voting members, the others must have quorum on their own. With one or two, a short outage is
    unavoidable, so the other member must be healthy for quorum to return afterwards.
    """
    voters = _voters(members)
    is_voter = any(voter.id == member_id for voter in voters)
    if not is_voter:
        return None
    remaining = [voter for voter in voters if voter.id != member_id]
    if len(voters) < 3:
        return _unhealthy_blocker(remaining)
    healthy = _count_healthy(remaining)
    needed = quorum(len(voters))
    if healthy >= needed:
        return None
    return f"only {healthy} of the other etcd members are healthy, and {needed} are needed for quorum"


def without_quorum(members: Sequence[MemberHealth]) -> str | None:
    """Return a description of the lost quorum, or None if the voting members have quorum."""
    voters = _voters(members)
    healthy = _count_healthy(voters)
    needed = quorum(len(voters))
    if healthy >= needed:
        return None
    return f"etcd has no quorum: {healthy} of {len(voters)} members are healthy, {needed} are needed"


def _unhealthy_blocker(voters: Sequence[MemberHealth]) -> str | None:
    """Return a message that names the unhealthy members, or None if all are healthy."""
    unhealthy = [voter for voter in voters if not _is_healthy(voter)]
    if not unhealthy:
        return None
    noun = "members" if len(unhealthy) > 1 else "member"
    return f"the etcd {noun} {_join_names(unhealthy)} must be healthy (or removed) first"


def _voters(members: Sequence[MemberHealth]) -> list[MemberHealth]:
    return [member for member in members if not member.learner]


def _is_healthy(member: MemberHealth) -> bool:
    return member.started and member.healthy


def _count_healthy(members: Sequence[MemberHealth]) -> int:
    return sum(1 for member in members if _is_healthy(member))


def _display_name(member: MemberHealth) -> str:
    """Return the member's name, or its ID if it has never started and so has no name."""
    return member.name or f"{member.id:x}"


def _join_names(members: Sequence[MemberHealth]) -> str:
    return ", ".join(_display_name(member) for member in members)
