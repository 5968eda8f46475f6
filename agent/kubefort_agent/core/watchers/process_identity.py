"""Identify the process of each healthy component, because one that keeps exiting can pass a probe in between."""

import contextlib
import math
import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import msgspec
from kubefort.kubeadm.names import BALANCERS
from kubefort.model.hosts.status import Condition
from kubefort.system import startup

from kubefort_agent.core.watchers.termination_log import ALIVE_S
from kubefort_agent.system import processes


class _KnownProcess(NamedTuple):
    """A process, its start in clock ticks since the boot, and when it was found in monotonic seconds."""

    pid: int
    start_ticks: int
    found_at: float


class ProcessIdentities:
    """Remembers the process of each component, and searches for another only when that one is gone."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root
        self._known: dict[str, _KnownProcess] = {}
        self._last_exit_at = -math.inf

    def add(self, conditions: Iterable[Condition]) -> tuple[Condition, ...]:
        """Return the conditions with `process` set for each healthy component whose process can be found."""
        identified = []
        for condition in conditions:
            process = self._process_of(condition.name) if condition.ok else None
            identity = f"{process.pid}@{process.start_ticks}" if process else ""
            identified.append(msgspec.structs.replace(condition, process=identity))
        return tuple(identified)

    def has_new_process(self) -> bool:
        """Return whether a process was found or has gone so recently that it may be in a crash loop."""
        now = time.monotonic()
        if now - self._last_exit_at < ALIVE_S:  # it may have exited between its probe and the search for it
            return True
        return any(now - process.found_at < ALIVE_S for process in self._known.values())

    def _process_of(self, name: str) -> _KnownProcess | None:
        known = self._known.get(name)
        if known is not None and startup.start_ticks(known.pid, self._root) == known.start_ticks:
            return known
        if self._known.pop(name, None) is not None:
            self._last_exit_at = time.monotonic()
        with contextlib.suppress(OSError):
            pids = processes.masters(name, "", self._root) if name in BALANCERS else processes.named(name, self._root)
            for pid in pids:
                start_ticks = startup.start_ticks(pid, self._root)  # tells it from a later process with its PID
                if start_ticks is not None:
                    self._known[name] = _KnownProcess(pid, start_ticks, time.monotonic())
                    break
        return self._known.get(name)
