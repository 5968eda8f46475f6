"""Send the route table to the connected agents: nothing, a difference, or as a last resort the whole table."""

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
        digest: The digest of the table that the agent has or was sent; "" if it has none.
        confirmed: The newest version that the agent has applied, or None if that is unknown.
    """

    wake: Callable[[], None]
    digest: str
    confirmed: int | None = None

    def has_applied(self, version: int) -> bool:
        return self.confirmed is not None and self.confirmed >= version


@dataclass(frozen=True, slots=True)
class _TableChange:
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
        self._history: deque[_TableChange] = deque(maxlen=HISTORY)
        # The digest of an earlier table → the encoded update from it. The key None has the whole table.
        self._encoded: dict[str | None, bytes] = {}
        self._large_update_slots = asyncio.Semaphore(MAX_IN_FLIGHT)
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
        subscriber = Subscriber(wake, held.digest)
        if held.digest == table.digest:
            subscriber.confirmed = table.version
        self._subscribers.add(subscriber)
        return subscriber

    def unsubscribe(self, subscriber: Subscriber) -> None:
        self._subscribers.discard(subscriber)

    def is_behind(self, subscriber: Subscriber) -> bool:
        """Return whether the agent needs an update. Without a routed pod network, none ever does."""
        table = self.table
        if not subscriber.digest and not table.routes:
            return False
        return subscriber.digest != table.digest

    @contextlib.asynccontextmanager
    async def update(self, subscriber: Subscriber) -> AsyncIterator[bytes]:
        """Yield the encoded update for an agent. Write it to the stream before leaving the context."""
        is_large = len(self._update_from(subscriber.digest)) > LARGE_BYTES
        slot = self._large_update_slot() if is_large else contextlib.nullcontext()
        async with slot:
            data = self._update_from(subscriber.digest)  # again, because the table may have changed during the wait
            subscriber.digest = self.table.digest
            yield data

    def not_confirmed(self, host: str) -> str | None:
        """Return None once the connected agents have the routes to a host, otherwise what the caller is "waiting for".

        An agent that does not confirm them within CONFIRM_S is not waited for.
        """
        routes = self._routes.to_host(host)
        table = self.table
        if not routes:
            return None
        if any(table.routes.get(route.cidr) != route.gateway for route in routes):
            return f"the routes to the pods on {host} to be sent"
        change = self._last_change_of(routes[0].cidr)
        if change is None or time.monotonic() - change.at > CONFIRM_S:
            return None
        if all(subscriber.has_applied(change.version) for subscriber in self._subscribers):
            return None
        return f"the other hosts to add their routes to the pods on {host}"

    def _last_change_of(self, cidr: str) -> _TableChange | None:
        for change in reversed(self._history):
            if cidr in change.routes:
                return change
        return None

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
        """Wake the next group of subscribers now, and the remaining groups later."""
        group = tuple(itertools.islice(subscribers, WAKE_COUNT))
        for subscriber in group:
            subscriber.wake()
        if len(group) == WAKE_COUNT:
            asyncio.get_running_loop().call_later(WAKE_INTERVAL_S, self._wake, subscribers)

    def _advance(self) -> RouteTable:
        """Offer the table of the current records."""
        previous = self._table
        routes = self._routes.table()
        self._is_stale = False
        if previous is not None and previous.routes == routes:
            return previous
        table = RouteTable(self._records.routes().version, digest_of(routes), routes)
        self._table = table
        self._encoded = {}
        if previous is not None:
            changed_routes = difference(previous.routes, routes)
            self._history.append(_TableChange(previous.digest, table.version, changed_routes, time.monotonic()))
        return table

    def _update_from(self, digest: str) -> bytes:
        """Return the update for the table with this digest: a difference, or the whole table if the digest is unknown.

        Each update is encoded once, for all streams.
        """
        table = self.table
        is_known = digest in self._encoded or any(change.base == digest for change in reversed(self._history))
        base = digest if is_known else None  # None is the cache key of the whole table
        if base not in self._encoded:
            routes = table.routes if base is None else self._changes_since(base)
            self._encoded[base] = encode_update(RouteUpdate(table.version, table.digest, base or "", routes))
        return self._encoded[base]

    def _changes_since(self, digest: str) -> dict[str, str]:
        """Merge the changes since the table with this digest. Of two changes to a route, the later one counts."""
        merged: dict[str, str] = {}
        for change in reversed(self._history):
            merged = change.routes | merged
            if change.base == digest:
                break
        return merged

    @contextlib.asynccontextmanager
    async def _large_update_slot(self) -> AsyncIterator[None]:
        """Hold one of the MAX_IN_FLIGHT slots until the block ends, but for at most IN_FLIGHT_S."""
        await self._large_update_slots.acquire()
        # The ExitStack releases the slot only once, whether the timer or the end of the block closes it first.
        with contextlib.ExitStack() as slot:
            slot.callback(self._large_update_slots.release)
            timer = asyncio.get_running_loop().call_later(IN_FLIGHT_S, slot.close)
            try:
                yield
            finally:
                timer.cancel()
