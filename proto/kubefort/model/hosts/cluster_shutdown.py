"""The steps and the schedule of `kfctl shutdown`, and what a host remembers of it.

Every host takes the same steps. It begins one when the coordinator says so, or else when the time of the previous one
is up. The coordinator therefore only makes a shutdown faster. All times are relative, so no wall clock matters.
"""

import time
from collections.abc import Collection
from pathlib import Path
from typing import Literal, NamedTuple, get_args

from kubefort.errors import InvalidInput
from kubefort.model.document import Document, decode

Step = Literal[
    "prepare",
    "applications",
    "high-priority",
    "highest-priority",
    "cluster-critical",
    "node-critical",
    "control-plane",
    "power-off",
]
"""What a host does:

prepare        stop changing the host, and keep everything running while the coordinator saves a snapshot
each of TIERS  stop the kubelet and the tier's pods, each with its grace period; then unmount their volumes, and sync
control-plane  stop the API server, controller manager, scheduler and load balancer
power-off      stop etcd, sync the disks, and power off
"""
STEPS: tuple[Step, ...] = get_args(Step)


class Tier(NamedTuple):
    """The pods with a priority of at most `priority` that are in no earlier tier. `weight` is their share of time."""

    priority: int
    weight: int


NODE_CRITICAL_PRIORITY = 2_000_001_000
TIERS: dict[Step, Tier] = {
    "applications": Tier(0, 6),
    "high-priority": Tier(999_999_999, 4),
    "highest-priority": Tier(1_000_000_000, 2),  # the most that a user's PriorityClass can have
    "cluster-critical": Tier(2_000_000_000, 1),
    "node-critical": Tier(NODE_CRITICAL_PRIORITY, 2),
}
"""The bounds are fixed, so that hosts agree on them without a coordinator."""

MIN_DEADLINE_S = 30.0
MAX_DEADLINE_S = 3600.0
SAME_DEADLINE_S = 5.0
"""Deadlines that differ by less are the same one, heard twice."""

_PREPARE_SHARE = 0.2
_MAX_PREPARE_S = 60.0
_RESERVE_SHARE = 0.4
_MAX_RESERVE_S = 90.0
"""The reserve is the end of a shutdown, which is kept for the last steps: that share of the time, up to this much."""
_RESERVE_LEFT: dict[Step, float] = {"node-critical": 0.75, "control-plane": 0.5, "power-off": 0.35}
"""Step → the share of the reserve that is left when its time is up."""
_FORCED_LEFT = 0.1
"""The share of the reserve that is left when a host is powered off by force."""


class Countdown(Document, frozen=True):
    """A shutdown as one machine sees it.

    Attributes:
        total_s: The seconds from the request to the deadline. The schedule follows from it.
        deadline: When the power may go, in the machine's monotonic seconds.
        step: The last step that the coordinator has ordered.
        empty_tiers: The tiers in which no host has a pod. They are skipped, and the others get their time.
    """

    total_s: float
    deadline: float
    step: Step = "prepare"
    empty_tiers: tuple[Step, ...] = ()

    def limit(self, step: Step) -> float:
        """Return when the time for a step is up, in monotonic seconds. For the last step, this is etcd's time."""
        if step == "prepare":
            started = self.deadline - self.total_s
            return started + min(self.total_s * _PREPARE_SHARE, _MAX_PREPARE_S)
        if step in _RESERVE_LEFT:
            return self.deadline - self._reserve_s * _RESERVE_LEFT[step]

        # The tiers that have pods share the time between these two limits, by weight.
        tiers_start = self.limit("prepare")
        tiers_end = self.limit("node-critical")
        weights = {name: tier.weight for name, tier in TIERS.items() if name not in self.empty_tiers}
        weight_up_to_step = sum(weight for name, weight in weights.items() if has_reached(step, name))
        share = weight_up_to_step / sum(weights.values())
        return tiers_start + (tiers_end - tiers_start) * share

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
        step = max(self.step, other.step, key=STEPS.index)
        return Countdown(sooner.total_s, sooner.deadline, step, self.empty_tiers or other.empty_tiers)


def countdown(
    total_s: float, left_s: float, step: str = "prepare", now: float | None = None, empty_tiers: Collection[str] = ()
) -> Countdown:
    """Return the countdown for a shutdown of `total_s` seconds, of which `left_s` are left at the monotonic time `now`.

    The values come from the network. Raises InvalidInput if they or the step are out of range.
    """
    if not MIN_DEADLINE_S <= total_s <= MAX_DEADLINE_S:
        raise InvalidInput(
            f"the deadline is {total_s:g} s, expected {MIN_DEADLINE_S:g} to {MAX_DEADLINE_S:g} s",
            "pass a --deadline from 30s to 1h",
        )
    if not 0 <= left_s <= total_s:
        raise InvalidInput(f"{left_s:g} s are left of the shutdown, expected 0 to {total_s:g} s")
    if step not in STEPS:
        raise InvalidInput(f"unknown step {step[:40]!r} of a shutdown, expected one of {', '.join(STEPS)}")
    if now is None:
        now = time.monotonic()
    return Countdown(total_s, deadline=now + left_s, step=step, empty_tiers=skippable(empty_tiers))


def tier_of(priority: int) -> Step:
    """Return the step in which a pod with this priority stops."""
    for name, tier in TIERS.items():
        if priority <= tier.priority:
            return name
    return "node-critical"


def skippable(names: Collection[str]) -> tuple[Step, ...]:
    """Return the tiers among `names`, in order, except the last one, which stops whatever pods are left."""
    return tuple(name for name in list(TIERS)[:-1] if name in names)


def has_reached(step: Step | None, wanted: Step) -> bool:
    """Return whether `step` is `wanted` or a later one."""
    return step is not None and STEPS.index(step) >= STEPS.index(wanted)


def load(path: Path) -> Countdown | None:
    """Return the countdown that this host's agent has saved in `path`, or None if there is no valid one."""
    try:
        return decode(path.read_bytes(), Countdown, str(path))
    except OSError, InvalidInput:
        return None
