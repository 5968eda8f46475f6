"""Test the timers that measure how long a condition has been true."""

from kubefort_coordinator.core.util.timers import Timers


def test_each_purpose_and_host_has_its_own_timer() -> None:
    now = 100.0
    timers = Timers(lambda: now)
    assert timers.elapsed("drain", "w1") == 0
    now = 107.0
    assert timers.elapsed("drain", "w2") == 0
    assert timers.elapsed("healthy", "w1") == 0
    assert timers.elapsed("drain", "w1") == 7


def test_a_timer_restarts_after_its_condition_was_false() -> None:
    now = 100.0
    timers = Timers(lambda: now)
    timers.elapsed("healthy", "w1")
    now = 105.0
    assert timers.elapsed("healthy", "w1", active=False) == 0
    now = 110.0
    assert timers.elapsed("healthy", "w1") == 0
    now = 112.0
    assert timers.elapsed("healthy", "w1") == 2
