"""Decide whether a probe that got no answer in time shows a fault, or only a busy host (docs/concepts/health.md)."""

import contextlib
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

_PROCESS_NAMES = {"docker": "dockerd"}


class GracePeriods:
    """Remembers what has not answered since when. A subject is the name of a component or of a check."""

    def __init__(self, root: Path = Path("/"), clock: Callable[[], float] = time.monotonic) -> None:
        self._root = root
        self._clock = clock
        self._excused_until: dict[str, float] = {}
        self._failed: set[str] = set()

    def is_busy(self) -> bool:
        """Return whether the host is overloaded. The number of runnable tasks shows that before the average does."""
        try:
            # For example: "0.52 0.58 0.59 3/1024 12345", where 3 of 1024 tasks are runnable.
            load_average, _, _, task_counts, _ = (self._root / "proc/loadavg").read_text().split()
        except OSError:
            return False
        runnable_tasks = int(task_counts.partition("/")[0])
        if max(float(load_average), runnable_tasks) > BUSY_LOAD * (os.cpu_count() or 1):
            return True
        return max(self._stalled_percent("io"), self._stalled_percent("memory")) > BUSY_PRESSURE

    def _stalled_percent(self, resource: str) -> float:
        """Return the percentage of the last 10 s in which all tasks waited for "io" or for "memory"."""
        text = text_or_empty(self._root / "proc/pressure" / resource)  # empty if the kernel does not measure it
        match = re.search(r"full avg10=([\d.]+)", text)
        return float(match[1]) if match else 0.0

    def has_failed(self, subject: str) -> bool:
        """Return whether the subject has failed, and has not passed since."""
        return subject in self._failed

    def is_unknown(self, subject: str, *, ok: bool, timed_out: bool) -> bool:
        """Record the result of a probe, and return whether it shows neither health nor a fault.

        That is a timeout on a busy host, for at most BUSY_GRACE_S from the first one. Any other result that is not `ok`
        is a failure, and nothing is excused after it until the subject has passed again.
        """
        if ok:
            self._excused_until.pop(subject, None)
            self._failed.discard(subject)
            return False
        now = self._clock()
        excused_until = self._excused_until.setdefault(subject, now + BUSY_GRACE_S)
        is_in_grace_period = subject not in self._failed and now < excused_until
        if timed_out and is_in_grace_period and self.is_busy() and not self._is_stopped(subject):
            return True
        self._failed.add(subject)
        return False

    def _is_stopped(self, subject: str) -> bool:
        """Return whether a signal has stopped the subject's process. It then cannot answer even on an idle host."""
        with contextlib.suppress(OSError):
            pids = processes.named(_PROCESS_NAMES.get(subject, subject), self._root)
            return any(processes.is_stopped(pid, self._root) for pid in pids)
        return False
