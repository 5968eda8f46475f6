"""Build VRRP state machines in a given state."""

import msgspec
from kubefort_agent.vip.machine import Action, RouterSettings, State, StateMachine

A, B, C = b"\x0a\0\0\x01", b"\x0a\0\0\x02", b"\x0a\0\0\x03"
I = 0.1  # noqa: E741 - the advertisement interval

DEFAULTS = RouterSettings(254, A, I, version=3, preempt=False, preempt_delay=0.0, hold=60.0, drain=False)


def machine(priority: int = 254, source: bytes = A, **overrides: object) -> StateMachine:
    return StateMachine(msgspec.structs.replace(DEFAULTS, priority=priority, source=source, **overrides), healthy=True)


def take(router: StateMachine, now: float, hold: float) -> list[Action]:
    """Make a router take over with priority 255 for `hold` seconds, as it does when it relieves a slow master."""
    if router.state is State.INITIALIZE:
        return []
    router._take_priority_until = now + hold
    return router._advertise(now) if router.state is State.MASTER else router._take_over(now, "test")


def master(priority: int = 254, source: bytes = A, since: float = 0.0, **overrides: object) -> StateMachine:
    router = machine(priority, source, **overrides)
    router.startup(since)
    assert router.deadline is not None
    router.timer(router.deadline)
    assert router.state is State.MASTER
    return router


def receive_offer(router: StateMachine, now: float, source: bytes = B) -> None:
    router.receive(now, source, 0, I, offer=True)
    assert router.deadline is not None
