"""VRRP's state machine at its corners: what it ignores, and exactly how long it waits."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from kubefort_agent.vip.machine import Action, Announce, Claim, Machine, Prepare, Release, Send, State

from tests.support.vip.machine import USUAL, B, I, active, machine, offered


def asked(one: Machine, now: float) -> list[list[Action]]:
    """The answers to everything that only an Active acts upon."""
    return [one.move(now, B), one.release(now, 60.0), one.reconfigure(now, USUAL), one.health(now, not one.healthy)]


def test_before_it_is_started_nothing_moves_it() -> None:
    one = machine()
    assert (one.reason, one.transitions, one.late_timers) == ("not started", 0, 0)
    assert (one.stopping, one.handing_over) == (False, False)
    assert asked(one, 1.0) == [[], [], [], []]
    assert [one.timer(1.0), one.advert(1.0, B, 254, I), one.take(1.0, 60.0), one.prepared(1.0)] == [[], [], [], []]
    assert (one.state, one.deadline) == (State.INITIALIZE, None)


def test_a_backup_has_nothing_to_give() -> None:
    one = machine()
    one.startup(0.0)
    due = one.deadline
    one.postpone(1.0)
    assert asked(one, 0.1) == [[], [], [], []]
    assert (one.state, one.deadline) == (State.BACKUP, due)
    assert one.shutdown(0.2) == []
    assert (one.state, one.reason, one.deadline) == (State.INITIALIZE, "stopped", None)


def test_who_enters_the_group_again_waits_by_its_own_interval() -> None:
    one = machine()
    one.startup(0.0)
    one.advert(0.1, B, 255, 1.0)
    one.leave("eth0 is down")
    one.startup(1.0)
    assert one.deadline == pytest.approx(1.0 + 3 * I + 2 / 256 * I)
    assert one.transitions == 3


@pytest.mark.parametrize(("own", "sick"), [(254, 154), (102, 2), (101, 1), (7, 1)])
def test_a_sick_router_never_says_0_which_would_mean_that_it_leaves(own: int, sick: int) -> None:
    one = machine(own)
    one.health(0.0, False)
    assert one.priority(0.0) == sick


def test_an_active_says_at_once_what_is_new() -> None:
    one = active(254)
    assert one.health(0.35, True) == []
    assert one.take(0.35, 60.0) == [Send(255)]
    assert (one.priority(60.3), one.priority(60.4)) == (255, 254)
    assert one.reconfigure(61.0, msgspec.structs.replace(USUAL, priority=200, interval=0.2)) == [Send(200)]
    assert one.deadline == pytest.approx(61.2)
    assert one.advert(61.1, B, 0, I) == [Send(200)]


def test_who_hands_over_says_nothing_more_and_is_no_longer_above_all() -> None:
    one = active(254)
    one.take(0.4, 60.0)
    one.move(0.5, B)
    assert one.priority(0.5) == 254
    assert one.advert(0.51, B, 0, I) == one.health(0.52, False) == one.reconfigure(0.53, USUAL) == []


def test_who_was_told_to_release_does_not_preempt_for_a_while() -> None:
    one = active(254, preempt=True)
    one.take(0.4, 60.0)
    assert one.release(0.5, 60.0) == [Send(0), Release()]
    assert (one.state, one.reason, one.priority(0.5)) == (State.BACKUP, "told to release", 254)
    assert preempts(one, 60.4, 60.6) == [False, True]


def preempts(one: Machine, *times: float) -> list[bool]:
    """Whether a lower Active's advert at each time leaves the timer running."""
    found = []
    for now in times:
        before = one.deadline
        one.advert(now, B, 253, I)
        found.append(one.deadline == before)
    return found


@pytest.mark.parametrize(
    ("more", "said", "waits"),
    [
        ({}, Send(0), I + 0.05),
        ({"version": 2, "interval": 2.0, "drain": True}, Send(0), 1.05),
        ({"drain": True}, Send(0, offer=True), I),
    ],
)
def test_how_long_a_successor_has(more: dict[str, Any], said: Send, waits: float) -> None:
    one = active(254, **more)
    assert one.move(10.0, None) == [said]
    assert one.deadline == pytest.approx(10.0 + waits)


def test_after_a_claim_that_took_long_the_next_advert_is_later() -> None:
    one = active()
    due = one.deadline
    assert due is not None
    one.postpone(0.05)
    assert one.deadline == due + 0.05


def test_an_advert_that_is_late_moves_those_after_it() -> None:
    one = active()
    assert one.deadline is not None
    late = one.deadline + 1.5 * I
    assert one.timer(late) == [Send(254)]
    assert one.deadline == pytest.approx(late + I)


def test_an_address_that_somebody_else_has_is_waited_for() -> None:
    one = machine()
    one.startup(0.0)
    one.obstructed(0.31, "02:00:00:00:00:01 answers for it")
    assert (one.state, one.reason) == (State.BACKUP, "02:00:00:00:00:01 answers for it")
    assert one.deadline == pytest.approx(1.31)


def test_who_yields_waits_by_the_interval_of_the_new_active_and_who_gives_up_by_its_own() -> None:
    one, other = active(253), active(253)
    one.advert(0.35, B, 254, 1.0)
    assert one.deadline == pytest.approx(0.35 + 3.0 + 3 / 256)
    other.timer(1.0)
    assert other.deadline == pytest.approx(1.0 + 3 * I + 3 / 256 * I)


def test_who_was_suspended_while_it_prepared_looks_again() -> None:
    one = machine(253, drain=True)
    one.startup(0.0)
    offered(one, 0.2)
    assert one.timer(0.25) == [Prepare(B)]
    assert one.timer(10.0) == one.prepared(10.01) == []


@pytest.mark.parametrize(("intervals", "first"), [(1.9, Prepare(B)), (2.1, Claim())])
def test_an_active_counts_as_living_for_two_intervals(intervals: float, first: object) -> None:
    one = machine(100, drain=True)
    one.startup(0.0)
    one.advert(0.1, B, 120, I)
    assert one.take(0.1 + intervals * I, 60.0)[0] == first


def test_who_leaves_without_an_offer_is_not_forwarded_to() -> None:
    one = machine(253, drain=True)
    one.startup(0.0)
    one.advert(0.1, B, 0, I)
    assert one.timer(0.11) == [Claim(), Send(253)]


def test_each_time_that_its_timer_is_late_a_backup_listens_once() -> None:
    one = machine(253)
    one.startup(0.0)
    for heard in (0.0, 1.0, 2.0):
        assert one.deadline is not None
        assert one.timer(one.deadline + I / 4) == []
        one.advert(heard + 0.5, B, 254, I)
    assert one.deadline is not None
    assert one.timer(one.deadline + 0.12 * I) == [Claim(), Send(253)]  # as late as any timer may be
    one.advert(one.deadline, B, 254, I)
    assert one.timer(one.deadline + I / 4) == []
    assert one.state is State.BACKUP


def test_an_active_answers_a_lower_rival_now_and_then() -> None:
    one = active(254)
    assert one.deadline is not None
    since = one.deadline - I
    answers = [one.advert(since + part * I, B, 253, I) for part in (0.22, 0.27, 1.1, 1.2, 2.2)]
    assert answers == [[], [Send(254)], [Announce(), Send(254)], [], [Announce(), Send(254)]]


@pytest.mark.parametrize(
    ("apart", "adverts"),
    [
        (1.0, 8),
        (0.55, 9),  # 8 are too soon to tell
        (2.5, 0),  # the first is forgotten before the eighth comes
    ],
)
def test_how_many_adverts_of_a_lower_rival_mean_that_it_does_not_hear_us(apart: float, adverts: int) -> None:
    one = active(254, since=100.0, preempt=True)
    now, heard = 100.31, 0
    while one.state is State.ACTIVE and heard < 50:
        now += apart * I
        while one.deadline is not None and one.deadline <= now:
            one.timer(one.deadline)
        one.advert(now, B, 253, I)
        heard += 1
    assert heard == (adverts or 50)
    if adverts:
        assert preempts(one, now + 29.9, now + 30.1) == [False, True]
