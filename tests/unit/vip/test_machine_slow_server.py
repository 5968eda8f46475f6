"""When a server counts as slow, and when the address leaves its host."""

import pytest
from kubefort.model.network.vip import VipHealth
from kubefort_agent.vip.health import ETCD_LAG_S, FailureCause, HealthCheckResult, HealthState, interpret_response
from kubefort_agent.vip.machine import (
    LATE_RELIEF_S,
    RELIEF_TAKE_S,
    TAKE_PRIORITY,
    Action,
    AnnounceVip,
    Claim,
    Prepare,
    ReleaseVip,
    Send,
    State,
    StateMachine,
)

from tests.support.vip.machine import A, B, C, I, machine, master

PASSED, TIMED_OUT = HealthCheckResult(None, ""), HealthCheckResult("hung", "")
READY, SLOW, DOWN = 254, 224, 154
STALL = 100.0


def checked(until: float, stall: tuple[float, float] = (0.0, 0.0), *, running: bool = False) -> HealthState:
    """Return the state after checks every 0.5 s, of which those during `stall` time out after a second."""
    state = HealthState(VipHealth(url="http://a"))
    for now in (step / 2 for step in range(int(2 * until) + 1)):
        if not stall[0] < now < stall[1]:
            state.add(now, PASSED)
        elif now >= stall[0] + 1.5:
            state.add(now, TIMED_OUT)
            if running:
                state.record_sign_of_life(now)
    return state


@pytest.mark.parametrize(
    ("seconds", "running", "slow", "hopeless"),
    [(2.9, False, False, False), (3, False, True, False), (5.9, True, False, False), (6, True, True, False),
     (9.9, False, True, False), (10, False, True, True), (10, True, True, True)],
)  # fmt: skip
def test_thresholds(seconds: float, running: bool, slow: bool, hopeless: bool) -> None:
    now = STALL + seconds
    state = checked(now, (STALL, 999), running=running)
    assert (state.down, state.slow(now), state.is_unresponsive(now)) == (False, slow, hopeless)


@pytest.mark.parametrize(("cause", "hopeless"), [("refused", True), ("http", False)])
def test_connections_are_hopeless_at_once_if_the_server_is_dead_but_not_if_it_shuts_down(
    cause: FailureCause, hopeless: bool
) -> None:
    state = checked(STALL)
    for _ in range(2):
        state.add(STALL, HealthCheckResult(cause, "", conclusive=True))
    assert (state.down, state.slow(STALL + 5), state.is_unresponsive(STALL)) == (True, False, hopeless)


@pytest.mark.parametrize("seconds", [3, 8, 30])
@pytest.mark.parametrize("recovers_earlier", [0, 1, 2.5])
@pytest.mark.parametrize(("etcd", "stalls_later"), [(False, 0), (False, 1), (True, 0), (True, ETCD_LAG_S + 1)])
def test_no_backup_is_better_if_all_stall(
    seconds: int, recovers_earlier: float, etcd: bool, stalls_later: float
) -> None:
    for now in (STALL + step / 4 for step in range(4 * seconds + 8)):
        holder = checked(now, (STALL, STALL + seconds), running=etcd)
        backup = checked(now, (STALL + stalls_later, STALL + seconds - recovers_earlier), running=etcd)
        shared = stalls_later + recovers_earlier + 1.5 < seconds
        assert (
            not (shared and holder.slow(now)) or backup.takeover_delay(now, harmless=True, returning=False) is None
        ), now


def test_slow_server_stays_slow_until_a_check_passes() -> None:
    state = checked(STALL + 4, (STALL, 999))
    state.record_sign_of_life(STALL + 4)
    assert state.slow(STALL + 4)


@pytest.mark.parametrize(
    ("code", "body", "hopeless"),
    [
        (500, "[-]etcd failed\n[-]etcd-readiness failed\n", True),
        (500, "[+]etcd ok\n[-]etcd-readiness failed\n", False),
        (500, "[+]etcd ok\n[-]kms-providers failed\n", False),
        (429, "", False),
    ],
)
def test_unready_server_keeps_its_connections_while_it_can_answer(code: int, body: str, hopeless: bool) -> None:
    state = checked(STALL)
    state.add(STALL + 60, interpret_response(code, body))
    assert (state.slow(STALL + 60), state.is_unresponsive(STALL + 60)) == (True, hopeless)


def test_backup_that_was_paused_must_prove_itself_again() -> None:
    state = checked(STALL)
    state.add(STALL + 4, PASSED)
    assert state.takeover_delay(STALL + 4, harmless=True, returning=False) is None


@pytest.mark.parametrize(
    ("steady", "harmless", "returning", "takeover_delay"),
    [(2.5, True, False, None), (3, True, False, 0), (3, False, False, 7), (9.5, True, True, 7), (10, True, True, 0)],
)
def test_takeover_delay(steady: float, harmless: bool, returning: bool, takeover_delay: float | None) -> None:
    state = checked(STALL + steady, (50, STALL))
    assert state.takeover_delay(STALL + steady, harmless=harmless, returning=returning) == takeover_delay


def backup(priority: int = 253, takeover_delay: float | None = 0.0) -> StateMachine:
    router = machine(priority, B, drain=True)
    router.startup(0.0)
    router.takeover_delay = takeover_delay
    return router


def hear(router: StateMachine, *priorities: int) -> list[tuple[int, Action]]:
    """Deliver an advertisement in each interval, and return the actions with the number of their interval."""
    return [
        (step, action)
        for step, priority in enumerate(priorities)
        for action in (*router.timer(step * I), *router.receive(step * I, A, priority, I))
    ]


@pytest.mark.parametrize(("priority", "takeover_delay", "step"), [(253, 0.0, 1), (252, 0.01, 4), (253, 0.95, 11)])
def test_better_backup_prepares_in_priority_order_and_waits_for_the_rules(
    priority: int, takeover_delay: float, step: int
) -> None:
    router = backup(priority, takeover_delay)
    assert hear(router, READY, *[SLOW] * 30) == [(step, Prepare(A))]
    assert router.prepared(3.01) == [Claim(), Send(TAKE_PRIORITY)]
    assert router.priority(3.02 + RELIEF_TAKE_S) == priority
    assert router.predecessor == A


def test_backup_that_is_no_better_leaves_a_slow_master_alone() -> None:
    assert hear(backup(takeover_delay=None), *[SLOW] * 300) == []


def test_takeover_delay_starts_again_when_the_master_recovers() -> None:
    assert hear(backup(takeover_delay=0.95), *[*[SLOW] * 9, READY] * 5) == []


@pytest.mark.parametrize(("source", "priority"), [(A, READY), (C, 252)])
def test_takeover_is_cancelled_if_the_master_recovers_or_another_backup_is_faster(source: bytes, priority: int) -> None:
    router = backup()
    hear(router, SLOW)
    assert router.receive(I, source, priority, I) == router.prepared(I) == []
    assert router.state is State.BACKUP


@pytest.mark.parametrize("heard", [(SLOW,), (SLOW, DOWN)])
def test_nothing_is_forwarded_if_the_slow_master_fails_meanwhile(heard: tuple[int, ...]) -> None:
    router = backup()
    hear(router, *heard)
    assert router.deadline is not None
    assert router.deadline < 3.2 * I
    assert router.timer(router.deadline) == [Claim(), Send(253)]
    assert router.predecessor is None


def test_slow_backup_takes_over_from_a_master_that_is_down() -> None:
    router = backup(takeover_delay=None)
    router.set_health(0.0, healthy=True, slow=True)
    assert hear(router, DOWN, DOWN, DOWN)[0] == (2, Claim())


def test_slow_master_drains() -> None:
    router = master(READY)
    assert router.set_health(0.35, healthy=True, slow=True) == [Send(SLOW)]
    assert router.receive(0.44, B, 253, I) == [Send(SLOW), ReleaseVip(drain=True)]


def recovered(seconds: float) -> tuple[StateMachine, float]:
    """Return a master whose server was slow until some seconds ago, and the time."""
    router = master(READY)
    router.set_health(0.35, healthy=True, slow=True)
    router.set_health(0.36, healthy=True)
    while router.deadline is not None and router.deadline < 0.36 + seconds:
        router.timer(router.deadline)
    return router, 0.36 + seconds


@pytest.mark.parametrize("claim_s", [0.01, 0.5, 3.0])
def test_takeover_stands_if_the_master_recovers_while_the_backup_adds_the_address(claim_s: float) -> None:
    successor = backup()
    hear(successor, SLOW)
    _, first = successor.prepared(0.3)
    assert isinstance(first, Send)
    successor.postpone(claim_s)
    former, now = recovered(claim_s)
    assert former.receive(now, B, first.priority, I) == [Send(READY), ReleaseVip(drain=True)]
    assert former.relieved, "so its connections are served for as long as they last"
    successor.receive(0.31 + claim_s, A, READY, I)
    assert successor.state is State.MASTER


def test_recovered_master_keeps_the_address_from_a_router_that_only_missed_its_advertisements() -> None:
    router, now = recovered(1)
    assert AnnounceVip() in router.receive(now, B, 253, I)
    assert router.state is State.MASTER


@pytest.mark.parametrize(("seconds", "priority"), [(1, 253), (LATE_RELIEF_S + 1, TAKE_PRIORITY)])
def test_planned_move_after_a_recovery_is_no_relief(seconds: float, priority: int) -> None:
    router, now = recovered(seconds)
    router.move(now, B)
    assert (router.receive(now, B, priority, I), router.relieved) == ([ReleaseVip(drain=True)], False)


@pytest.mark.parametrize("seconds", [0.35, 0.5, 0.65, 0.75, 5.0])
def test_holder_stays_if_all_routers_are_paused(seconds: float) -> None:
    holder, other = master(252, C), backup(254)
    holder.timer(0.45)
    holder.reconfigure(0.5, holder.settings)
    other.receive(0.5, C, 252, I)
    assert other.timer(0.5 + seconds) == []
    if holder.timer(0.5 + seconds) != [Send(252)]:
        assert holder.deadline is not None
        assert other.deadline is not None
        assert holder.deadline < other.deadline - I / 4
