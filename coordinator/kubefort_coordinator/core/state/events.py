"""Record the events that `kfctl events` shows."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

import msgspec
from kubefort.errors import KubefortError
from kubefort.model.document import encode
from kubefort.model.hosts.reasons import APPLIED
from kubefort.model.hosts.status import Event
from kubefort.model.text import one_line
from kubefort.system import log

from kubefort_coordinator.core.state.records.access import Records

LOG = log.get("coordinator")

BATCH_S = 0.1
"""Seconds for which events from agents are buffered, so that a burst takes one transaction."""
MAX_BATCH_BYTES = 128 << 10
"""A larger batch is stored at once, because a write to the local file blocks the event loop."""
MAX_MESSAGE = 4000
MAX_AGE_S = 30 * 86400.0
MAX_AHEAD_S = 60.0
"""An agent's event with a time outside these limits gets the time of its arrival."""
REPEATS = 3
REPEAT_INTERVAL_S = 600.0


class EventRecorder:
    """Write the coordinator's events immediately, and the agents' events in batches."""

    def __init__(self, records: Records, clock: Callable[[], float]) -> None:
        self._records = records
        self._clock = clock
        self._buffered: list[Event] = []
        self._buffered_bytes = 0
        # The number of events from agents with each of these reasons.
        self.applied = dict.fromkeys(APPLIED, 0)
        self._warning_times: dict[tuple[str, str], deque[float]] = {}

    def record(self, host: str, reason: str, message: str, *, warning: bool = False) -> None:
        """Store and log an event. `host` is "" for an event about the whole cluster; `reason` is in CamelCase."""
        message = one_line(message, MAX_MESSAGE)
        self._records.add_event(Event(self._clock(), host, reason, message, "Warning" if warning else "Normal"))
        LOG.info(message, host=host, reason=reason)

    def warn_rarely(self, host: str, reason: str, message: str) -> None:
        """Record a warning that a host can cause at will, at most REPEATS times in REPEAT_INTERVAL_S seconds."""
        recent_times = self._warning_times.setdefault((host, reason), deque(maxlen=REPEATS))
        now = self._clock()
        # abs(), because the clock may have been set back.
        if len(recent_times) == REPEATS and abs(now - recent_times[0]) <= REPEAT_INTERVAL_S:
            return
        recent_times.append(now)
        self.record(host, reason, message, warning=True)

    def receive(self, host: str, event: Event) -> None:
        """Buffer an event from an agent, and store it within BATCH_S seconds. Requires a running event loop."""
        now = self._clock()
        is_plausible = now - MAX_AGE_S <= event.time <= now + MAX_AHEAD_S
        time = event.time if is_plausible else now
        self._buffered.append(msgspec.structs.replace(event, time=time, host=host, source="agent"))
        if event.reason in self.applied:
            self.applied[event.reason] += 1
        self._buffered_bytes += len(encode(event))
        if self._buffered_bytes > MAX_BATCH_BYTES:
            self.flush()
        elif len(self._buffered) == 1:  # the first event of a batch starts its timer
            asyncio.get_running_loop().call_later(BATCH_S, self.flush)

    def flush(self) -> None:
        """Store the buffered events in one transaction. If the store fails, log the error and drop them."""
        events = self._buffered
        self._buffered = []
        self._buffered_bytes = 0
        if not events:
            return
        try:
            with self._records.transaction():
                for event in events:
                    self._records.add_event(event)
        except KubefortError as error:
            LOG.error("failed to store events", count=len(events), error=error.message)
