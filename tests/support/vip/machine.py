"""Build VRRP state machines in a given state."""

from __future__ import annotations

import msgspec
from kubefort_agent.vip.machine import Machine, Settings, State

A, B, C = b"\x0a\0\0\x01", b"\x0a\0\0\x02", b"\x0a\0\0\x03"
I = 0.1  # noqa: E741 - the advertisement interval

USUAL = Settings(254, A, I, version=3, preempt=False, preempt_delay=0.0, hold=60.0, drain=False)


def machine(priority: int = 254, source: bytes = A, **more: object) -> Machine:
    return Machine(msgspec.structs.replace(USUAL, priority=priority, source=source, **more), healthy=True)


def active(priority: int = 254, source: bytes = A, since: float = 0.0, **more: object) -> Machine:
    one = machine(priority, source, **more)
    one.startup(since)
    assert one.deadline is not None
    one.timer(one.deadline)
    assert one.state is State.ACTIVE
    return one


def offered(one: Machine, now: float, source: bytes = B) -> None:
    one.advert(now, source, 0, I, offer=True)
    assert one.deadline is not None
