"""Send the route table to the connected agents: nothing, a difference, or as a last resort the whole table."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass

from kubefort.model.network.routes import RouteTable, RouteUpdate, difference, digest_of, encode_update

from kubefort_coordinator.core.desired.routes import PodRouteSource
from kubefort_coordinator.core.state.records.access import Records

MIN_DELAY_S = 0.05
DELAY_PER_AGENT_S = 0.002
"""Changes are collected for this long. Sending then takes the same share of the processor in a fleet of any size."""
WAKE_COUNT = 50
WAKE_INTERVAL_S = 0.02
"""Streams are woken in groups, so that other calls are served in between."""
HISTORY = 256
"""The number of earlier tables from which an agent gets a difference."""
MAX_IN_FLIGHT = 32
IN_FLIGHT_S = 2.0
LARGE_BYTES = 4096
"""How many large updates are written at a time. An agent that does not read loses its place after IN_FLIGHT_S."""
CONFIRM_S = 10.0
"""Seconds for which a join waits for other hosts to confirm its routes."""


@dataclass(slots=True, eq=False)
class Subscriber:
    """One agent's stream.

    Attributes:
        digest: That of the table that the agent has or was sent.
        confirmed: The newest version that the agent has applied.
    """

    wake: Callable[[], None]
    digest: str
    confirmed: int = 0


@dataclass(frozen=True, slots=True)
class _Step:
    """The change from the table with the digest `base` to `version`, offered at the monotonic time `at`."""

    base: str
    version: int
    routes: dict[str, str]
    at: float


class RouteFeed:
    """The table that agents are offered. It follows the records with a delay, so a burst of joins is one update."""

    def __init__(self, records: Records, routes: PodRouteSource) -> None:
        self._records = records
        self._routes = routes
        self._table: RouteTable | None = None
        self._is_stale = True
        self._timer: asyncio.TimerHandle | None = None
        self._subscribers: set[Subscriber] = set()
        self._steps: deque[_Step] = deque(maxlen=HISTORY)
        self._encoded: dict[str, bytes] = {}
        self._places = asyncio.Semaphore(MAX_IN_FLIGHT)
        routes.changed = self._changed

    @property
    def table(self) -> RouteTable:
        """The table that is offered now."""
        if self._table is None or (self._is_stale and self._timer is None):
            return self._advance()
        return self._table

    def subscribe(self, held: RouteTable, wake: Callable[[], None]) -> Subscriber:
        """Call `wake` after each change, until `unsubscribe`. `held` is from the agent's hello."""
        table = self.table
        subscriber = Subscriber(wake, held.digest, table.version if held.digest == table.digest else -1)
        self._subscribers.add(subscriber)
        return subscriber

    def unsubscribe(self, subscriber: Subscriber) -> None:
        self._subscribers.discard(subscriber)

    def is_behind(self, subscriber: Subscriber) -> bool:
        """Return whether the agent needs an update. Without a routed pod network, none ever does."""
        table = self.table
        return subscriber.digest != table.digest and bool(subscriber.digest or table.routes)

    @contextlib.asynccontextmanager
    async def update(self, subscriber: Subscriber) -> AsyncIterator[bytes]:
        """Yield the encoded update for an agent. Write it to the stream before leaving the context."""
        is_large = len(self._update_from(subscriber.digest)) > LARGE_BYTES
        async with self._place() if is_large else contextlib.nullcontext():
            data = self._update_from(subscriber.digest)
            subscriber.digest = self.table.digest
            yield data

    def not_confirmed(self, host: str) -> str:
        """Return "" once the connected agents have the routes to a host, otherwise a text that completes "waiting for".

        An agent that does not confirm them within CONFIRM_S is not waited for.
        """
        routes = self._routes.to_host(host)
        table = self.table
        if any(table.routes.get(cidr) != via for cidr, via in routes):
            return f"the routes to the pods on {host} to be sent"
        step = next((each for each in reversed(self._steps) if routes and routes[0][0] in each.routes), None)
        if step is None or time.monotonic() - step.at > CONFIRM_S:
            return ""
        if any(subscriber.confirmed < step.version for subscriber in self._subscribers):
            return f"the other hosts to add their routes to the pods on {host}"
        return ""

    def _changed(self) -> None:
        self._is_stale = True
        if self._timer is None and self._subscribers:
            delay = max(MIN_DELAY_S, DELAY_PER_AGENT_S * len(self._subscribers))
            self._timer = asyncio.get_running_loop().call_later(delay, self._announce)

    def _announce(self) -> None:
        self._timer = None
        if self._subscribers:
            self._advance()
            self._wake(iter(tuple(self._subscribers)))

    def _wake(self, subscribers: Iterator[Subscriber]) -> None:
        group = tuple(itertools.islice(subscribers, WAKE_COUNT))
        for subscriber in group:
            subscriber.wake()
        if len(group) == WAKE_COUNT:
            asyncio.get_running_loop().call_later(WAKE_INTERVAL_S, self._wake, subscribers)

    def _advance(self) -> RouteTable:
        """Offer the table of the current records."""
        old = self._table
        routes = self._routes.table()
        self._is_stale = False
        if old is not None and old.routes == routes:
            return old
        self._table = RouteTable(self._records.routes().version, digest_of(routes), routes)
        self._encoded = {}
        if old is not None:
            self._steps.append(_Step(old.digest, self._table.version, difference(old.routes, routes), time.monotonic()))
        return self._table

    def _update_from(self, digest: str) -> bytes:
        """Return the update for the table with this digest. Each is encoded once, for all streams."""
        table = self.table
        base = digest if digest in self._encoded or any(step.base == digest for step in reversed(self._steps)) else ""
        if base not in self._encoded:
            changes: dict[str, str] = {}
            for step in reversed(self._steps) if base else ():
                changes = step.routes | changes
                if step.base == base:
                    break
            routes = changes if base else table.routes
            self._encoded[base] = encode_update(RouteUpdate(table.version, table.digest, base, routes))
        return self._encoded[base]

    @contextlib.asynccontextmanager
    async def _place(self) -> AsyncIterator[None]:
        await self._places.acquire()
        with contextlib.ExitStack() as held:
            held.callback(self._places.release)
            timer = asyncio.get_running_loop().call_later(IN_FLIGHT_S, held.close)
            try:
                yield
            finally:
                timer.cancel()
