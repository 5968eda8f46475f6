import msgspec
import pytest
from kubefort.model.network.vip import VipFile
from kubefort_agent.vip.machine import AnnounceVip, Claim, Prepare, ReleaseVip, RouterSettings, Send, State, settings

from tests.support.vip.machine import A, B, C, I, machine, master, receive_offer, take


def test_startup_sets_the_master_down_timer_to_three_intervals_plus_skew() -> None:
    router = machine(254)
    assert router.startup(10.0) == []
    assert router.state is State.BACKUP
    assert router.deadline == pytest.approx(10.0 + 3 * I + 2 / 256 * I)


def test_version_2_skew_time_is_a_fraction_of_one_second() -> None:
    router = machine(254, interval=1.0, version=2)
    router.startup(0.0)
    assert router.deadline == pytest.approx(3.0 + 2 / 256)


def test_master_down_timer_claims_the_vip_before_advertising() -> None:
    router = machine()
    router.startup(0.0)
    assert router.timer(0.31) == [Claim(), Send(254)]
    assert router.deadline == pytest.approx(0.41)


def test_timer_does_nothing_before_the_deadline() -> None:
    router = machine()
    router.startup(0.0)
    assert router.timer(0.29) == []
    assert router.state is State.BACKUP


@pytest.mark.parametrize(
    ("preempt", "own", "received", "resets_timer"),
    [
        (True, 253, 254, True),
        (True, 253, 253, True),
        (True, 254, 253, False),
        (False, 254, 253, True),
        (False, 254, 205, True),
        (False, 254, 204, False),  # Only a failed health check causes a gap this large.
    ],
)
def test_backup_resets_its_timer_unless_it_preempts(preempt: bool, own: int, received: int, resets_timer: bool) -> None:
    router = machine(own, preempt=preempt)
    router.startup(0.0)
    before = router.deadline
    router.receive(0.2, B, received, I)
    assert (router.deadline != before) == resets_timer


def test_preemption_waits_for_its_delay() -> None:
    router = machine(254, preempt=True, preempt_delay=5.0)
    router.startup(0.0)
    before = router.deadline
    router.receive(0.2, B, 253, I)
    assert router.deadline != before
    before = router.deadline
    router.receive(5.1, B, 253, I)
    assert router.deadline == before


def test_backup_adopts_the_interval_of_the_master() -> None:
    router = machine(253)
    router.startup(0.0)
    router.receive(0.1, B, 254, 1.0)
    assert router.deadline == pytest.approx(0.1 + 3.0 + 3 / 256 * 1.0)


def test_priority_0_shortens_the_timer_to_the_skew_time() -> None:
    router = machine(253)
    router.startup(0.0)
    router.receive(0.1, B, 0, I)
    assert router.deadline == pytest.approx(0.1 + 3 / 256 * I)


@pytest.mark.parametrize(
    ("received", "source", "yields"),
    [(254, B, True), (253, B, True), (253, C, True), (252, C, False), (255, B, True)],
)
def test_master_yields_to_a_higher_priority_or_address(received: int, source: bytes, yields: bool) -> None:
    router = master(253, A)
    router.timer(0.41)
    actions = router.receive(0.45, source, received, I)
    assert (router.state is State.BACKUP) == yields
    assert (ReleaseVip(drain=True) in actions) == yields


def test_winner_of_two_masters_announces_the_vip_again() -> None:
    stays, yields = master(254, A), master(253, B)
    actions = yields.receive(0.45, A, 254, I)
    assert actions == [Send(253), ReleaseVip(drain=True)]
    assert AnnounceVip() in stays.receive(0.451, B, 253, I)


def test_master_ignores_an_equal_priority_from_a_lower_address() -> None:
    router = master(253, C)
    assert router.receive(0.45, B, 253, I) == [AnnounceVip(), Send(253)]


def test_master_rate_limits_its_replies_to_a_flood() -> None:
    router = master(254)
    sent = sum(Send(254) in router.receive(0.31 + step / 10000, B, 0, I) for step in range(1))
    sent += sum(Send(254) in router.receive(0.31 + step / 100000, B, 1, I) for step in range(1000))
    assert sent <= 3


def test_advertisement_schedule_does_not_drift() -> None:
    router = master(254)
    first = router.deadline
    assert first is not None
    for step in range(100):
        assert router.timer(first + step * I + 0.003) == [Send(254)]
    assert router.deadline == pytest.approx(first + 100 * I)


def test_late_master_keeps_the_vip_if_no_other_router_has_advertised() -> None:
    router = master(254)
    assert router.deadline is not None
    assert router.timer(router.deadline + 5.9 * I) == [Send(254)]
    assert (router.state, router.late_timers) == (State.MASTER, 1)


def test_very_late_master_releases_the_vip() -> None:
    router = master(254)
    assert router.deadline is not None
    assert router.timer(router.deadline + 6.1 * I) == [ReleaseVip()]
    assert router.state is State.BACKUP
    assert router.late_timers == 1


def test_master_with_a_late_timer_does_not_reply_to_queued_packets() -> None:
    router = master(254)
    actions = router.receive(5.0, B, 253, I)
    assert actions == [ReleaseVip()]
    assert router.state is State.BACKUP


def test_suspended_backup_restarts_its_master_down_timer() -> None:
    router = machine(254)
    router.startup(0.0)
    assert router.timer(10.0) == []
    assert (router.state, router.late_timers) == (State.BACKUP, 1)
    assert router.deadline == pytest.approx(10.0 + 3 * I + 2 / 256 * I)
    assert router.timer(10.31) == [Claim(), Send(254)]


def test_unhealthy_master_keeps_the_vip_until_a_healthy_router_takes_over() -> None:
    router = master(254)
    assert router.set_health(1.0, healthy=False) == [Send(154)]
    assert router.state is State.MASTER
    assert router.receive(1.05, B, 253, I) == [Send(154), ReleaseVip(drain=False)]


def test_move_keeps_the_vip_until_the_successor_advertises() -> None:
    router = master(254, preempt=True)
    assert router.move(1.0, B) == [Send(0, B)]
    assert router.state is State.MASTER
    assert router.receive(1.002, B, 253, I) == [ReleaseVip(drain=True)]
    assert router.reason == "handed over"
    before = router.deadline
    router.receive(1.1, B, 253, I)  # The old master must not preempt its successor immediately.
    assert router.deadline != before


def test_move_without_a_successor_stays_master() -> None:
    router = master(254)
    router.move(1.0, None)
    assert router.deadline is not None
    assert router.timer(router.deadline) == [Send(254)]
    assert router.state is State.MASTER
    assert not router.handing_over


def test_master_shutdown_waits_for_the_successor() -> None:
    router = master(254)
    assert router.shutdown(1.0) == [Send(0)]
    assert router.receive(1.002, B, 253, I) == [ReleaseVip(drain=True)]
    assert router.state is State.INITIALIZE


def test_shutdown_ends_without_a_successor() -> None:
    router = master(254)
    router.shutdown(1.0)
    assert router.timer(60.0) == [Send(0), ReleaseVip()]
    assert router.state is State.INITIALIZE


def test_take_advertises_priority_255_for_the_hold_time() -> None:
    router = machine(100)
    router.startup(0.0)
    assert take(router, 0.1, 60.0) == [Claim(), Send(255)]
    assert router.receive(0.2, B, 254, I) == [AnnounceVip(), Send(255)]
    assert router.priority(61.0) == 100


def test_master_steps_down_if_another_master_ignores_it() -> None:
    router = master(254, preempt=True)
    now = 0.31
    for _ in range(100):
        now += I
        if router.deadline is not None and now >= router.deadline:
            router.timer(now)
        router.receive(now, B, 253, I)
    assert router.state is State.BACKUP
    assert "does not receive" in router.reason


def test_leaving_the_group_releases_the_vip() -> None:
    router = master()
    assert router.leave("eth0 is down") == [ReleaseVip()]
    assert (router.state, router.deadline, router.reason) == (State.INITIALIZE, None, "eth0 is down")
    assert router.receive(1.0, B, 1, I) == []


def test_master_keeps_advertising_after_an_offer_until_the_successor_advertises() -> None:
    router = master(254, drain=True)
    assert router.move(1.0, B) == [Send(0, B, offer=True)]
    assert router.timer(1.1) == [Send(254), Send(0, B, offer=True)]  # Keeps the other backups from timing out.
    assert router.handing_over
    assert router.receive(1.15, B, 253, I) == [ReleaseVip(drain=True)]


def test_offer_expires_without_a_successor() -> None:
    router = master(254, drain=True)
    router.move(1.0, None)
    for step in range(1, 12):
        router.timer(1.0 + step * I)
        assert router.handing_over == (step < 10)
    assert router.state is State.MASTER
    assert "timed out" in router.reason


def test_a_backup_prepares_before_it_takes_an_offer() -> None:
    router = machine(253, A, drain=True)
    router.startup(0.0)
    receive_offer(router, 0.2)
    assert router.timer(0.2 + I) == [Prepare(B)]
    assert router.receive(0.31, B, 254, I) == []  # B stays the master until this router advertises.
    assert router.prepared(0.32) == [Claim(), Send(253)]


def test_preparation_times_out() -> None:
    router = machine(253, A, drain=True)
    router.startup(0.0)
    receive_offer(router, 0.2)
    router.timer(0.25)
    assert router.timer(0.6) == [Claim(), Send(253)]


def test_another_successor_cancels_the_preparation() -> None:
    router = machine(252, A, drain=True)
    router.startup(0.0)
    receive_offer(router, 0.2)
    router.timer(0.25)
    router.receive(0.26, C, 253, I)
    assert router.prepared(0.27) == []
    assert router.state is State.BACKUP


@pytest.mark.parametrize(("received", "first"), [(252, Prepare(B)), (154, Claim())])
def test_preemption_prepares_forwarding_unless_the_master_is_unhealthy(received: int, first: object) -> None:
    router = machine(253, A, drain=True, preempt=True)
    router.startup(0.0)
    for step in range(1, 4):
        assert router.receive(step * I, B, received, I) == []
    assert router.timer(0.32)[0] == first


@pytest.mark.parametrize(("alive_s", "claims_at"), [(2.0, 2.3), (60.0, 10.6)])
def test_preemption_waits_for_forwarding_while_the_master_is_alive(alive_s: float, claims_at: float) -> None:
    router, now = machine(254, A, drain=True, preempt=True), 0.0
    router.startup(now)
    while Claim() not in router.timer(now + I / 10):
        now += I
        if now < alive_s:
            router.receive(now, B, 253, I)
    assert now == pytest.approx(claims_at, abs=1.5 * I)


@pytest.mark.parametrize("news", ["own server fails", "master offers"])
def test_long_preparation_follows_what_happens_meanwhile(news: str) -> None:
    router = machine(254, A, drain=True, preempt=True)
    router.startup(0.0)
    router.receive(0.3, B, 253, I)
    assert router.timer(0.31) == [Prepare(B)]
    if news == "master offers":
        receive_offer(router, 0.4)
    else:
        router.set_health(0.4, healthy=False)
    router.receive(0.6, B, 253, I)
    assert router.timer(0.71) == ([Claim(), Send(254)] if news == "master offers" else [])
    assert router.prepared(0.72) == []


def test_takeover_from_a_dead_master_skips_preparation() -> None:
    router = machine(253, A, drain=True)
    router.startup(0.0)
    router.receive(0.05, B, 254, I)
    assert router.deadline is not None
    assert router.timer(router.deadline) == [Claim(), Send(253)]


def test_takeover_from_a_live_master_prepares_first() -> None:
    router = machine(100, A, drain=True)
    router.startup(0.0)
    router.receive(0.1, B, 120, I)
    assert take(router, 0.15, 60.0) == [Prepare(B)]
    assert router.prepared(0.16) == [Claim(), Send(255)]


def test_backup_with_a_late_timer_extends_it_once_before_claiming() -> None:
    router = machine(253, A)
    router.startup(0.0)
    assert router.receive(0.0, B, 254, I) == []
    due = router.deadline
    assert due is not None
    assert router.timer(due + I / 4) == []
    assert (router.state, router.late_timers) == (State.BACKUP, 1)
    assert router.deadline == due + I / 4 + I / 2
    assert router.timer(router.deadline + I / 4)
    assert router.state is State.MASTER


def test_backup_with_a_late_timer_stays_backup_if_the_master_advertises() -> None:
    router = machine(253, A)
    router.startup(0.0)
    assert router.receive(0.0, B, 254, I) == []
    assert router.deadline is not None
    late = router.deadline + I / 4
    assert router.timer(late) == []
    assert router.receive(late + 0.001, B, 254, I) == []
    assert router.timer(late + I / 2) == []
    assert router.state is State.BACKUP


def test_timer_is_not_extended_after_priority_0() -> None:
    router = machine(253, A)
    router.startup(0.0)
    assert router.receive(0.0, B, 254, I) == []
    assert router.receive(0.01, B, 0, I) == []
    assert router.deadline is not None
    assert router.timer(router.deadline + I / 4)
    assert router.state is State.MASTER


def test_settings_come_from_the_configuration_file() -> None:
    file = VipFile(
        interface="eth0",
        addresses=("10.0.0.100/24",),
        vrid=51,
        priority=253,
        source="10.0.0.1",
        interval_ms=200,
        preempt=True,
        preempt_delay_s=3.0,
        hold_s=5.0,
        drain_s=1,
    )
    assert settings(file) == RouterSettings(253, A, 0.2, 3, True, 3.0, 5.0, True)
    assert not settings(msgspec.structs.replace(file, drain_s=0)).drain
