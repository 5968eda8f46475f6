"""Record the events that `kfctl events` shows."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kubefort.errors import KubefortError
from kubefort.model.status import Event
from kubefort.system import log

from kubefort_coordinator.state.records import Records

LOG = log.get("coordinator")

BATCH_S = 0.1
"""Seconds for which events from agents are buffered, so that a burst takes one transaction."""


class EventRecorder:
    """Write the coordinator's events immediately, and the agents' events in batches."""

    def __init__(self, records: Records, clock: Callable[[], float]) -> None:
        self._records = records
        self._clock = clock
        self._buffered: list[Event] = []

    def record(self, host: str, reason: str, message: str, *, warning: bool = False) -> None:
        """Store and log an event. `host` is "" for an event about the whole cluster; `reason` is in CamelCase."""
        self._records.add_event(Event(self._clock(), host, reason, message, "Warning" if warning else "Normal"))
        LOG.info(message, host=host, reason=reason)

    def receive(self, event: Event) -> None:
        """Buffer an event from an agent, and store it within BATCH_S seconds. Requires a running event loop."""
        self._buffered.append(event)
        if len(self._buffered) == 1:
            asyncio.get_running_loop().call_later(BATCH_S, self.flush)

    def flush(self) -> None:
        """Store the buffered events in one transaction. If the store fails, log the error and drop them."""
        events, self._buffered = self._buffered, []
        if events:
            try:
                with self._records.transaction():
                    for event in events:
                        self._records.add_event(event)
            except KubefortError as error:
                LOG.error("failed to store events", count=len(events), error=error.message)
