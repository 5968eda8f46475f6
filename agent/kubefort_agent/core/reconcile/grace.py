"""Decide whether a probe that got no answer in time shows a fault, or only a busy host (docs/concepts/health.md)."""

from __future__ import annotations

import contextlib
import math
import os
import re
import time
from collections.abc import Callable
from pathlib import Path

from kubefort.model.reports.health import BUSY_GRACE_S
from kubefort.system.files import text_or_empty

from kubefort_agent.system import processes

BUSY_LOAD = 2.0
"""A host is busy if more than this many tasks for each processor are running or waiting for a processor or a disk."""
BUSY_PRESSURE = 25.0
"""Or if it was stalled on I/O or memory for this percentage of the last 10 s. Many processors hide that in the load."""

_PROCESSES = {"docker": "dockerd"}


class GracePeriods:
    """Remembers what has not answered since when. A subject is the name of a component or of a check."""

    def __init__(self, root: Path = Path("/"), clock: Callable[[], float] = time.monotonic) -> None:
        self._root = root
        self._clock = clock
        self._excused_until: dict[str, float] = {}

    def is_busy(self) -> bool:
        """Return whether the host is overloaded. The number of runnable tasks shows that before the average does."""
        try:
            average, _, _, tasks, _ = (self._root / "proc/loadavg").read_text().split()
        except OSError:
            return False
        loaded = max(float(average), int(tasks.partition("/")[0])) > BUSY_LOAD * (os.cpu_count() or 1)
        return loaded or max(map(self._pressure, ("io", "memory"))) > BUSY_PRESSURE

    def _pressure(self, resource: str) -> float:
        text = text_or_empty(self._root / "proc/pressure" / resource)  # empty if the kernel does not measure it
        found = re.search(r"full avg10=([\d.]+)", text)
        return float(found[1]) if found else 0.0

    def has_failed(self, subject: str) -> bool:
        """Return whether the subject has failed, and has not passed since."""
        return self._excused_until.get(subject) == -math.inf

    def is_unknown(self, subject: str, *, ok: bool, timed_out: bool) -> bool:
        """Record the result of a probe, and return whether it shows neither health nor a fault.

        That is a timeout on a busy host, for at most BUSY_GRACE_S, unless the subject had failed before.
        """
        if ok:
            self._excused_until.pop(subject, None)
            return False
        now = self._clock()
        until = self._excused_until.setdefault(subject, now + BUSY_GRACE_S)
        if timed_out and now < until and self.is_busy() and not self._is_stopped(subject):
            return True
        self._excused_until[subject] = -math.inf
        return False

    def _is_stopped(self, subject: str) -> bool:
        with contextlib.suppress(OSError):
            pids = processes.named(_PROCESSES.get(subject, subject), self._root)
            return any(processes.is_stopped(pid, self._root) for pid in pids)
        return False
