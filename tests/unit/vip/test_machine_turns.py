"""Only one backup takes the address, and no later than RFC 9568 says."""

import itertools

import pytest
from kubefort_agent.vip.machine import HEALTH_PENALTY, Claim, Prepare, ReleaseVip, Send, State, StateMachine

from tests.support.vip.machine import A, B, I, machine, master

FIVE = (254, 253, 252, 251, 250)


def deadline(own: int, holder: int, *, unhealthy: bool = False, own_health: bool = True) -> float:
    """Return when a backup takes over, if the holder's last healthy advertisement came at time 0."""
    router: StateMachine = machine(own)
    router.startup(0.0)
    router.set_health(0.0, healthy=own_health)
    router.receive(0.0, B, holder, I)
    for step in range(2 if unhealthy else 0):
        router.receive(0.09 + step * I, B, holder - HEALTH_PENALTY, I)
    assert router.deadline is not None
    return router.deadline


@pytest.mark.parametrize("unhealthy", [False, True])
@pytest.mark.parametrize("holder", FIVE)
def test_backups_are_10_ms_apart_and_the_first_is_not_delayed(holder: int, unhealthy: bool) -> None:
    backups = [priority for priority in FIVE if priority != holder]
    times = [deadline(own, holder, unhealthy=unhealthy) for own in backups]
    assert all(later - earlier >= 0.01 for earlier, later in itertools.pairwise(times))
    assert times[0] <= 3 * I + (256 - backups[0]) / 256 * I + 1e-9


def test_every_healthy_backup_comes_before_an_unhealthy_one() -> None:
    assert deadline(248, 254) < deadline(254, 253, own_health=False)


def test_priorities_of_another_implementation_keep_the_timing_of_the_rfc() -> None:
    assert deadline(100, 150) == pytest.approx(3 * I + 156 / 256 * I)


def test_router_that_held_the_address_for_an_instant_does_not_drain() -> None:
    assert master(253, B).receive(0.302, A, 254, I) == [Send(253), ReleaseVip(drain=False)]


def test_successor_that_missed_an_offer_gets_another() -> None:
    holder = master(254, A, drain=True)
    assert holder.move(0.35, B) == [Send(0, B, offer=True)]
    assert holder.timer(0.46) == [Send(254), Send(0, B, offer=True)]
    # There is no offer that the successor could not complete in time.
    assert [holder.timer(0.46 + step * I)[1:] for step in range(1, 9)][-2:] == [[], []]


def test_advertisement_that_crosses_the_successors_first_does_not_leave_the_address_without_a_holder() -> None:
    successor = machine(253, B, drain=True)
    successor.startup(0.0)
    successor.receive(0.1, A, 0, I, offer=True)
    assert successor.timer(0.102) == [Prepare(A)]
    assert successor.prepared(0.199) == [Claim(), Send(253)]
    assert successor.receive(0.201, A, 254, I) == []
    successor.timer(0.3)
    successor.timer(0.4)
    assert successor.state is State.MASTER
    assert ReleaseVip(drain=True) in successor.receive(0.41, A, 254, I)
