"""Edge cases of the VRRP state machine: the events that it ignores, and its exact timeouts."""

from typing import Any

import msgspec
import pytest
from kubefort_agent.vip.machine import Action, AnnounceVip, Claim, Prepare, Send, State, StateMachine

from tests.support.vip.machine import DEFAULTS, B, I, machine, master, receive_offer, take


def master_only_events(router: StateMachine, now: float) -> list[list[Action]]:
    """Send each event that only a master reacts to, and return the resulting actions."""
    return [
        router.move(now, B),
        router.reconfigure(now, DEFAULTS),
        router.set_health(now, healthy=not router.healthy),
    ]


def test_events_before_startup_are_ignored() -> None:
    router = machine()
    assert (router.reason, router.transitions, router.late_timers) == ("not started", 0, 0)
    assert (router.stopping, router.handing_over) == (False, False)
    assert master_only_events(router, 1.0) == [[], [], []]
    assert [router.timer(1.0), router.receive(1.0, B, 254, I), router.prepared(1.0)] == [[], [], []]
    assert (router.state, router.deadline) == (State.INITIALIZE, None)


def test_backup_ignores_master_only_events() -> None:
    router = machine()
    router.startup(0.0)
    due = router.deadline
    router.postpone(1.0)
    assert master_only_events(router, 0.1) == [[], [], []]
    assert (router.state, router.deadline) == (State.BACKUP, due)
    assert router.shutdown(0.2) == []
    assert (router.state, router.reason, router.deadline) == (State.INITIALIZE, "stopped", None)


def test_rejoining_resets_the_master_interval_to_the_configured_one() -> None:
    router = machine()
    router.startup(0.0)
    router.receive(0.1, B, 255, 1.0)
    router.leave("eth0 is down")
    router.startup(1.0)
    assert router.deadline == pytest.approx(1.0 + 3 * I + 2 / 256 * I)
    assert router.transitions == 3


@pytest.mark.parametrize(("own", "sick"), [(254, 154), (102, 2), (101, 1), (7, 1)])
def test_unhealthy_priority_never_drops_to_the_reserved_value_0(own: int, sick: int) -> None:
    router = machine(own)
    router.set_health(0.0, healthy=False)
    assert router.priority(0.0) == sick


def test_master_advertises_changes_immediately() -> None:
    router = master(254)
    assert router.set_health(0.35, healthy=True) == []
    assert take(router, 0.35, 60.0) == [Send(255)]
    assert (router.priority(60.3), router.priority(60.4)) == (255, 254)
    assert router.reconfigure(61.0, msgspec.structs.replace(DEFAULTS, priority=200, interval=0.2)) == [Send(200)]
    assert router.deadline == pytest.approx(61.2)
    assert router.receive(61.1, B, 0, I) == [Send(200)]


def test_handover_suppresses_extra_advertisements_and_ends_priority_255() -> None:
    router = master(254)
    take(router, 0.4, 60.0)
    router.move(0.5, B)
    assert router.priority(0.5) == 254
    assert (
        router.receive(0.51, B, 0, I)
        == router.set_health(0.52, healthy=False)
        == router.reconfigure(0.53, DEFAULTS)
        == []
    )


def test_a_handover_disables_preemption_for_the_hold_time() -> None:
    router = master(254, preempt=True)
    router.move(0.4, B)
    router.receive(0.5, B, 253, I)
    assert router.state is State.BACKUP
    assert preempts(router, 60.4, 60.6) == [False, True]


def preempts(router: StateMachine, *times: float) -> list[bool]:
    """Return for each time whether a lower-priority advertisement leaves the master down timer running."""
    found = []
    for now in times:
        before = router.deadline
        router.receive(now, B, 253, I)
        found.append(router.deadline == before)
    return found


@pytest.mark.parametrize(
    ("overrides", "expected", "timeout"),
    [
        ({}, Send(0), I + 0.05),
        ({"version": 2, "interval": 2.0, "drain": True}, Send(0), 1.05),
        ({"drain": True}, Send(0, offer=True), I),
    ],
)
def test_handover_deadline_depends_on_version_and_drain(
    overrides: dict[str, Any], expected: Send, timeout: float
) -> None:
    router = master(254, **overrides)
    assert router.move(10.0, None) == [expected]
    assert router.deadline == pytest.approx(10.0 + timeout)


def test_slow_claim_postpones_the_next_advertisement() -> None:
    router = master()
    due = router.deadline
    assert due is not None
    router.postpone(0.05)
    assert router.deadline == due + 0.05


def test_late_advertisement_shifts_the_schedule() -> None:
    router = master()
    assert router.deadline is not None
    late = router.deadline + 1.5 * I
    assert router.timer(late) == [Send(254)]
    assert router.deadline == pytest.approx(late + I)


def test_address_conflict_delays_the_claim() -> None:
    router = machine()
    router.startup(0.0)
    router.address_conflict(0.31, "02:00:00:00:00:01 answers for it")
    assert (router.state, router.reason) == (State.BACKUP, "02:00:00:00:00:01 answers for it")
    assert router.deadline == pytest.approx(1.31)


def test_preempted_master_adopts_the_new_interval_and_late_master_keeps_its_own() -> None:
    router, other = master(253), master(253)
    router.receive(0.35, B, 254, 1.0)
    assert router.deadline == pytest.approx(0.35 + 3.0 + 3 / 256)
    other.timer(2.0)
    assert other.deadline == pytest.approx(2.0 + 2.5 * I + 3 / 256 * I)


def test_suspend_during_preparation_cancels_the_takeover() -> None:
    router = machine(253, drain=True)
    router.startup(0.0)
    receive_offer(router, 0.2)
    assert router.timer(0.25) == [Prepare(B)]
    assert router.timer(10.0) == router.prepared(10.01) == []


@pytest.mark.parametrize(("intervals", "first"), [(1.9, Prepare(B)), (2.1, Claim())])
def test_master_counts_as_alive_for_two_intervals(intervals: float, first: object) -> None:
    router = machine(100, drain=True)
    router.startup(0.0)
    router.receive(0.1, B, 120, I)
    assert take(router, 0.1 + intervals * I, 60.0)[0] == first


def test_priority_0_without_an_offer_skips_forwarding() -> None:
    router = machine(253, drain=True)
    router.startup(0.0)
    router.receive(0.1, B, 0, I)
    assert router.timer(0.11) == [Claim(), Send(253)]


def test_timer_is_extended_once_each_time_it_is_late() -> None:
    router = machine(253)
    router.startup(0.0)
    for received in (0.0, 1.0, 2.0):
        assert router.deadline is not None
        assert router.timer(router.deadline + I / 4) == []
        router.receive(received + 0.5, B, 254, I)
    assert router.deadline is not None
    assert router.timer(router.deadline + 0.12 * I) == [Claim(), Send(253)]  # This delay is within the tolerance.
    router.receive(router.deadline, B, 254, I)
    assert router.timer(router.deadline + I / 4) == []
    assert router.state is State.BACKUP


def test_master_rate_limits_replies_to_a_lower_priority_master() -> None:
    router = master(254)
    assert router.deadline is not None
    since = router.deadline - I
    replies = [router.receive(since + part * I, B, 253, I) for part in (0.22, 0.27, 1.1, 1.2, 2.2)]
    assert replies == [[], [Send(254)], [AnnounceVip(), Send(254)], [], [AnnounceVip(), Send(254)]]


@pytest.mark.parametrize(
    ("spacing", "advertisements"),
    [
        (1.0, 8),
        (0.55, 9),  # Eight arrive in too short a time to be conclusive.
        (2.5, 0),  # The first one leaves the window before the eighth arrives.
    ],
)
def test_number_of_ignored_advertisements_before_the_master_steps_down(spacing: float, advertisements: int) -> None:
    router = master(254, since=100.0, preempt=True)
    now, received = 100.31, 0
    while router.state is State.MASTER and received < 50:
        now += spacing * I
        while router.deadline is not None and router.deadline <= now:
            router.timer(router.deadline)
        router.receive(now, B, 253, I)
        received += 1
    assert received == (advertisements or 50)
    if advertisements:
        assert preempts(router, now + 29.9, now + 30.1) == [False, True]
