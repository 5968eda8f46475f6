"""The steps and the schedule of `kfctl shutdown`, and what a host remembers of it.

Every host takes the same steps. It begins one when the coordinator says so, or else when the time of the previous one
is up. The coordinator therefore only makes a shutdown faster. All times are relative, so no wall clock matters.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Literal, get_args

from kubefort.errors import InvalidInput
from kubefort.model.document import Document, decode

Step = Literal["prepare", "applications", "critical-pods", "control-plane", "power-off"]
"""What a host does:

prepare        stop changing the host, and keep everything running while the coordinator saves a snapshot
applications   stop the kubelet, and then the pods, each with its grace period
critical-pods  stop the pods that applications need while they stop, such as DNS, storage and network plugins
control-plane  stop the API server, controller manager, scheduler and load balancer
power-off      stop etcd, and power off
"""
STEPS: tuple[Step, ...] = get_args(Step)

MIN_DEADLINE_S, MAX_DEADLINE_S = 30.0, 3600.0
SAME_DEADLINE_S = 5.0
"""Deadlines that differ by less are the same one, heard twice."""

_PREPARE_SHARE, _MAX_PREPARE_S = 0.2, 60.0
_RESERVE_SHARE, _MAX_RESERVE_S = 0.4, 90.0
"""The time for everything after the applications."""
_RESERVE_LEFT: dict[Step, float] = {"applications": 1.0, "critical-pods": 0.75, "control-plane": 0.5, "power-off": 0.35}
_FORCED_LEFT = 0.1


class Countdown(Document, frozen=True):
    """A shutdown as one machine sees it.

    Attributes:
        total_s: The seconds from the request to the deadline. The schedule follows from it.
        deadline: When the power may go, in the machine's monotonic seconds.
        step: The last step that the coordinator has ordered.
    """

    total_s: float
    deadline: float
    step: Step = "prepare"

    def limit(self, step: Step) -> float:
        """Return when the time for a step is up, in monotonic seconds. For the last step, this is etcd's time."""
        if step == "prepare":
            return self.deadline - self.total_s + min(self.total_s * _PREPARE_SHARE, _MAX_PREPARE_S)
        return self.deadline - self._reserve_s * _RESERVE_LEFT[step]

    @property
    def forced(self) -> float:
        """When a host that still runs is powered off without stopping its services, in monotonic seconds."""
        return self.deadline - self._reserve_s * _FORCED_LEFT

    @property
    def _reserve_s(self) -> float:
        return min(self.total_s * _RESERVE_SHARE, _MAX_RESERVE_S)

    def merged(self, other: Countdown) -> Countdown:
        """Return the earlier deadline with the later step. A shutdown can be hurried, but never delayed."""
        sooner = other if other.deadline < self.deadline - SAME_DEADLINE_S else self
        return Countdown(sooner.total_s, sooner.deadline, max(self.step, other.step, key=STEPS.index))


def countdown(total_s: float, left_s: float, step: str = "prepare", now: float | None = None) -> Countdown:
    """Return the countdown for times from the network. Raises InvalidInput if they or the step are out of range."""
    if not MIN_DEADLINE_S <= total_s <= MAX_DEADLINE_S:
        raise InvalidInput(
            f"the deadline is {total_s:g} s, expected {MIN_DEADLINE_S:g} to {MAX_DEADLINE_S:g} s",
            "pass a --deadline from 30s to 1h",
        )
    if not 0 <= left_s <= total_s:
        raise InvalidInput(f"{left_s:g} s are left of the shutdown, expected 0 to {total_s:g} s")
    for known in STEPS:
        if known == step:
            return Countdown(total_s, (time.monotonic() if now is None else now) + left_s, known)
    raise InvalidInput(f"unknown step {step[:40]!r} of a shutdown, expected one of {', '.join(STEPS)}")


def has_reached(step: Step | None, wanted: Step) -> bool:
    """Return whether `step` is `wanted` or a later one."""
    return step is not None and STEPS.index(step) >= STEPS.index(wanted)


def load(path: Path) -> Countdown | None:
    """Return the countdown that this host's agent has saved in `path`, or None if there is no valid one."""
    try:
        return decode(path.read_bytes(), Countdown, str(path))
    except (OSError, InvalidInput):
        return None
