"""Only one backup takes the address, and no later than RFC 9568 says."""

from __future__ import annotations

import itertools

import pytest
from kubefort_agent.vip.machine import HEALTH_PENALTY, Release, Send, StateMachine

from tests.support.vip.machine import A, B, I, machine, master

FIVE = (254, 253, 252, 251, 250)


def deadline(own: int, holder: int, *, unhealthy: bool = False, own_health: bool = True) -> float:
    """Return when a backup takes over, if the holder's last healthy advertisement came at time 0."""
    router: StateMachine = machine(own)
    router.startup(0.0)
    router.health(0.0, own_health)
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
    assert master(253, B).receive(0.302, A, 254, I) == [Send(253), Release(drain=False)]
