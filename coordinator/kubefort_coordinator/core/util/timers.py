"""Measure how long a condition has been true."""

from collections.abc import Callable, Collection, Mapping
from typing import Literal, get_args

Purpose = Literal[
    "addon-check",
    "admission",
    "detach",
    "dns-move",
    "drain",
    "drain-api",
    "drain-overtime",
    "etcd-data-lost",
    "etcd-unreachable",
    "forced-reset",
    "healthy",
    "import-failed",
    "keepalived",
    "moved-pods",
    "long-drain",
    "kube-proxy",
    "lease-renewal",
    "pods-work",
    "no-node",
    "new-address",
    "paused-not-converged",
    "ready-to-move",
    "reboot",
    "returned",
    "service-addresses",
    "serving",
    "snapshot-copy",
    "uncordon",
]
BOUNDS: tuple[Purpose, ...] = ("admission", "drain", "reboot")
"""Timers that limit a long wait for a host. The runner journals them, so that a new leader continues them. The others
are short, or are evidence that a condition has lasted, which a new leader must collect itself."""


class Timers:
    """In-memory timers, keyed by purpose and subject. The subject is a host name, or the token of an etcd restore.

    The clock is monotonic, so setting the system time has no effect. A new leader starts all timers but BOUNDS at 0.
    """

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._started: dict[tuple[Purpose, str], float] = {}
        self._least_left: dict[tuple[Purpose, str], int] = {}

    def elapsed(self, purpose: Purpose, subject: str, *, active: bool = True) -> float:
        """Return the seconds since the timer started, and start it if it is not running.

        If `active` is false, reset the timer and return 0.
        """
        if not active:
            self.reset(purpose, subject)
            return 0.0
        now = self._monotonic()
        return now - self._started.setdefault((purpose, subject), now)

    def reset(self, purpose: Purpose, subject: str) -> None:
        """Stop the timer. The next call to `elapsed` starts it from 0."""
        self._started.pop((purpose, subject), None)
        self._least_left.pop((purpose, subject), None)

    def reset_all(self, subject: str) -> None:
        """Stop all timers of a subject, such as a host that was removed."""
        for purpose in get_args(Purpose):
            self.reset(purpose, subject)

    def note_progress(self, purpose: Purpose, subject: str, left: int) -> None:
        """Start the timer again if less is `left` to do than at any earlier call since it was reset."""
        key = purpose, subject
        if left < self._least_left.setdefault(key, left):
            self._least_left[key] = left
            self._started[key] = self._monotonic()

    def bounds(self, subjects: Collection[str]) -> dict[str, float]:
        """Return the seconds on the running BOUNDS of these subjects, like {"drain w1": 75.0}."""
        seconds: dict[str, float] = {}
        for purpose in BOUNDS:
            for subject in subjects:
                if (purpose, subject) in self._started:
                    seconds[f"{purpose} {subject}"] = self.elapsed(purpose, subject)
        return seconds

    def continue_bounds(self, subjects: Collection[str], saved: Mapping[str, float]) -> None:
        """Start the timers in `saved`, a result of `bounds`, at their values. One that is running is left as it is."""
        for purpose in BOUNDS:
            for subject in subjects:
                if seconds := saved.get(f"{purpose} {subject}"):
                    self._started.setdefault((purpose, subject), self._monotonic() - seconds)


class Activity:
    """Tells for how long no work has been in progress. Use it as a context manager around each piece of work."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._running = 0
        self._ended = float("-inf")

    def __enter__(self) -> None:
        self._running += 1

    def __exit__(self, *_: object) -> None:
        self._running -= 1
        self._ended = self._monotonic()

    @property
    def idle_s(self) -> float:
        """The seconds since the last work ended: 0 while any is in progress, and infinity if there never was any."""
        return 0.0 if self._running else self._monotonic() - self._ended
