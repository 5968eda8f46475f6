"""Test the quorum checks. Each row has the members, the target, and the start of the blocker ("" if allowed)."""

import pytest
from kubefort_coordinator.core.clients.etcd.quorum import (
    MemberHealth,
    add_blocker,
    quorum,
    remove_blocker,
    stop_blocker,
)


def members(pattern: str) -> list[MemberHealth]:
    """Build members a, b, c... from letters: v healthy voter, s unhealthy voter, l learner, n unstarted learner."""
    return [
        MemberHealth(
            index, chr(ord("a") + index - 1), started=letter != "n", healthy=letter in "vl", learner=letter in "ln"
        )
        for index, letter in enumerate(pattern, start=1)
    ]


@pytest.mark.parametrize(("voters", "needed"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (7, 4)])
def test_quorum(voters: int, needed: int) -> None:
    assert quorum(voters) == needed


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("v", ""),
        ("vv", ""),
        ("vvv", ""),
        ("vl", "b is still a learner"),
        ("vn", "b is still a learner"),
        ("vs", "etcd has no quorum: 1 of 2"),
        ("vvs", "the etcd member c must be healthy"),
        ("vvvss", "the etcd members d, e must be healthy"),
        ("ss", "etcd has no quorum: 0 of 2"),
    ],
)
def test_add_blocker(pattern: str, expected: str) -> None:
    blocker = add_blocker(members(pattern))
    assert (blocker or "").startswith(expected) if expected else blocker is None


@pytest.mark.parametrize(
    ("pattern", "member_id", "forced", "expected"),
    [
        ("vvv", 3, False, "without c etcd would have 2 members, with no fault tolerance"),
        ("vvv", 3, True, ""),
        ("vvvv", 1, False, ""),
        ("vvvvv", 5, False, ""),
        ("vvl", 3, False, ""),
        ("vvn", 3, False, ""),
        ("vvv", 9, False, ""),
        ("v", 1, False, "a is the last etcd member"),
        ("v", 1, True, "a is the last etcd member"),
        ("vv", 2, False, "without b etcd would have 1 member, with no fault tolerance"),
        ("vv", 2, True, ""),
        ("vvs", 3, False, ""),
        ("vvs", 1, False, "without a only 1 of 2 etcd members would be healthy"),
        ("vvs", 1, True, "without a only 1 of 2 etcd members would be healthy"),
        ("vvvvs", 1, False, "without a only 3 of 4 etcd members would be healthy, with no fault tolerance"),
        ("vvvvvs", 1, False, ""),
        ("vvvvs", 1, True, ""),
        ("vss", 3, False, "etcd has no quorum: 1 of 3"),
        ("vss", 3, True, "etcd has no quorum: 1 of 3"),
    ],
)
def test_remove_blocker(pattern: str, member_id: int, forced: bool, expected: str) -> None:
    blocker = remove_blocker(members(pattern), member_id, forced=forced)
    assert (blocker or "").startswith(expected) if expected else blocker is None


def test_removal_is_not_forced_by_default() -> None:
    assert remove_blocker(members("vvv"), 3)


@pytest.mark.parametrize(
    ("pattern", "member_id", "expected"),
    [
        ("v", 1, ""),
        ("vv", 1, ""),
        ("vs", 1, "the etcd member b must be healthy"),
        ("vs", 2, ""),
        ("vvv", 1, ""),
        ("vvs", 1, "only 1 of the other etcd members are healthy, and 2 are needed"),
        ("vvs", 3, ""),
        ("vvvvs", 1, ""),
        ("vvvss", 1, "only 2 of the other etcd members are healthy, and 3 are needed"),
        ("vvl", 3, ""),
        ("vsl", 3, ""),
        ("vv", 9, ""),
    ],
)
def test_stop_blocker(pattern: str, member_id: int, expected: str) -> None:
    blocker = stop_blocker(members(pattern), member_id)
    assert (blocker or "").startswith(expected) if expected else blocker is None
