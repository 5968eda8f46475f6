"""Record the events that `kfctl events` shows."""

import asyncio
from collections import deque
from collections.abc import Callable, Set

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
KEPT_S = 90 * 86400.0
ALWAYS_KEPT = 200
"""Events expire after KEPT_S, except for this many, so that a wrong clock or a long shutdown does not delete all."""
EXPIRY_INTERVAL_S = 86400.0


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
        self._expired_at: float | None = None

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

    def expire(self) -> None:
        """Delete the events that are older than KEPT_S. Does nothing if it has run within EXPIRY_INTERVAL_S."""
        now = self._clock()
        if self._expired_at is not None and abs(now - self._expired_at) < EXPIRY_INTERVAL_S:
            return
        self._expired_at = now
        times = [event.time for _, event in self._records.events()]
        # Events are stored in about the order of their times, so the recent ones are those that were added last.
        recent_count = sum(time > now - KEPT_S for time in times)
        kept_count = max(recent_count, ALWAYS_KEPT)
        if kept_count < len(times):
            self._records.store.keep_newest_events(kept_count)

    def keep_only(self, hosts: Set[str]) -> None:
        """Forget when all other hosts have caused warnings. Their stored events stay."""
        for host, reason in list(self._warning_times):
            is_about_cluster = host == ""
            if not is_about_cluster and host not in hosts:
                del self._warning_times[host, reason]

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
