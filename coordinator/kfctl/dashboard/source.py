"""Fetch what the page shows from the coordinator: once for all tabs, and only while a tab asks."""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from kubefort import findings
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model.hosts.status import Event
from kubefort.model.operations.operation import OperationState
from kubefort.model.reports.etcd_status import EtcdStatus
from kubefort.model.reports.fleet import NO_HOSTS, HostQuery
from kubefort.model.reports.overview import Overview
from kubefort.system.retry import within

from kfctl.api.client import Client, connect
from kfctl.dashboard.events import surplus

REFRESH_S = 2.0
ETCD_S = 5.0
CHECK_S = 30.0
RECHECK_S = 10.0
"""Seconds between two calls. A health check comes after RECHECK_S if it found errors or if hosts have changed."""
PHASES_PER_S = 1000
"""A running operation gets one second between two calls for this many phases."""
PAGE_WAIT_S = 1.0
"""How long a request from the page waits for a call. It then gets the previous answer."""
TIMEOUT_S = 12.0
CHECK_TIMEOUT_S = 40.0
IDLE_S = 30.0
REFUSED_S = 30.0
"""Seconds between attempts with credentials that were refused. The coordinator audits refusals."""
RECONNECT_S = 3600.0
"""Connecting renews the operator certificate and follows a rotation of the fleet CA."""
SAMPLE = 50
"""How many hosts, unhealthy ones first, are fetched with each refresh, besides the control plane."""
MAX_QUERIES = 16
MAX_EVENTS = 5000


class LeaderChange(NamedTuple):
    """The addresses of the previous and the current coordinator, and the Unix time at which the change was seen."""

    old: str
    new: str
    seen_at: float


@dataclass
class CachedAnswer[T]:
    """The last result of a call, and the error of a later call.

    Times are Unix times, because the monotonic clock stops while the machine is suspended. 0 means never.

    Attributes:
        received: When `value` arrived.
        started: When the last call began.
        ended: When the last call ended, with or without success.
    """

    value: T | None = None
    error: KubefortError | None = None
    received: float = 0.0
    started: float = 0.0
    ended: float = 0.0
    task: asyncio.Task[None] | None = field(default=None, repr=False)

    @property
    def age(self) -> float:
        return max(0.0, time.time() - self.received)

    @property
    def running(self) -> bool:
        return self.task is not None and not self.task.done()

    def refresh(self, call: Callable[[], Awaitable[T]], interval: float) -> None:
        """Start `call` unless it is running or ended less than `interval` seconds ago."""
        is_due = abs(time.time() - self.ended) >= interval  # abs: the clock may have been set back
        if is_due and not self.running:
            self.started = time.time()
            self.task = asyncio.create_task(self._store(call))

    async def settled(self) -> CachedAnswer[T]:
        """Wait until the running call has ended or is PAGE_WAIT_S old."""
        if self.task is not None and self.running:
            await asyncio.wait([self.task], timeout=min(PAGE_WAIT_S, self.started + PAGE_WAIT_S - time.time()))
        return self

    async def _store(self, call: Callable[[], Awaitable[T]]) -> None:
        try:
            self.value = await call()
            self.error = None
            self.received = time.time()
        except KubefortError as error:
            self.error = error
        finally:
            self.ended = time.time()


class DashboardSource:
    """The shared answers of the coordinator. All calls that it makes need only the role viewer, and are not audited.

    Attributes:
        live: The overview, which includes the result of the coordinator's last health check.
        check: The call that makes the coordinator run that check. It takes longer, and is made less often.
        event_stream: The state of the call that receives `events`.
        events: The newest events in order of arrival, each with a number that identifies it.
        failover: The last change of the leader within RECONNECT_S, or None.
    """

    def __init__(self, config: Path) -> None:
        self._config = config
        self._client: Client | None = None
        self._connection = contextlib.AsyncExitStack()
        self._connected_at = 0.0
        self._last_page_request = 0.0
        self._states_at_last_check: object = None
        self._queries: dict[Hashable, CachedAnswer[Any]] = {}
        self._event_count = 0
        self._etcd = CachedAnswer[EtcdStatus]()
        self.live = CachedAnswer[Overview]()
        self.check = CachedAnswer[Overview]()
        self.event_stream = CachedAnswer[None]()
        self.events: dict[Event, int] = {}
        self.failover: LeaderChange | None = None

    async def close(self) -> None:
        await self._disconnect()
        if self.live.task is not None:
            self.live.task.cancel()
            await asyncio.wait([self.live.task])

    async def refresh(self) -> None:
        """Bring `live`, `check` and `events` up to date, as far as they are due."""
        self._last_page_request = time.time()
        was_refused = isinstance(self.live.error, Refused)
        self.live.refresh(self._fetch_live, REFUSED_S if was_refused else REFRESH_S)
        await self.live.settled()
        overview = self.live.value
        client = self._client
        if overview is None or client is None:
            return
        is_first_check = not self.check.started
        self.event_stream.refresh(lambda: self._follow_events(client), REFRESH_S)
        self.check.refresh(lambda: self._fetch_check(client, overview), self._check_interval(overview))
        if is_first_check:  # later, the page shows the previous check instead of waiting
            await self.check.settled()
            self.live.refresh(self._fetch_live, REFRESH_S)  # it is due if the check has finished
            await self.live.settled()

    async def etcd(self) -> CachedAnswer[EtcdStatus]:
        return await self._ask(self._etcd, lambda client: client.etcd_status(), ETCD_S)

    async def hosts(self, query: HostQuery) -> CachedAnswer[Overview]:
        return await self._ask(
            self._cached_query(query), lambda client: client.overview(query, with_last_check=True), REFRESH_S
        )

    async def operation(self, listed: OperationState) -> CachedAnswer[OperationState]:
        """Return an operation of the overview with all its phases."""
        if listed.status == "queued":
            return CachedAnswer(listed)
        # With `ended` in the key, an operation that finishes or is resumed is fetched again at once.
        answer = self._cached_query((listed.id, listed.ended))
        if answer.value is None or answer.error is not None:
            interval = REFRESH_S
        elif answer.value.status == "running":  # the more phases it has, the less often it is fetched
            interval = max(REFRESH_S, len(answer.value.phases) / PHASES_PER_S)
        else:
            interval = RECONNECT_S  # a finished operation does not change
        return await self._ask(answer, lambda client: client.operation(listed.id), interval)

    def _cached_query(self, key: Hashable) -> CachedAnswer[Any]:
        """Return the cache entry for `key`, which may be new. Beyond MAX_QUERIES, drop the least recently used one."""
        answer = self._queries.pop(key, CachedAnswer())
        self._queries[key] = answer  # the most recently used entry is the last
        if len(self._queries) > MAX_QUERIES:
            oldest_key = next(iter(self._queries))
            dropped = self._queries.pop(oldest_key)
            if dropped.task is not None:
                dropped.task.cancel()
        return answer

    async def _ask[T](
        self, answer: CachedAnswer[T], call: Callable[[Client], Awaitable[T]], interval: float
    ) -> CachedAnswer[T]:
        """Refresh `answer` with `call` if it is due and there is a connection, and wait briefly for the result."""
        if (client := self._client) is not None:
            answer.refresh(lambda: _with_timeout(TIMEOUT_S, client, call(client)), interval)
        return await answer.settled()

    async def _fetch_live(self) -> Overview:
        """Fetch the overview, after connecting if needed, and note an outage or a change of the leader."""
        # Reconnect now and then, because connecting renews the certificate. The clock may have been set back.
        if abs(time.time() - self._connected_at) > RECONNECT_S:
            await self._disconnect()
        try:
            if self._client is None:
                self._client = await self._connection.enter_async_context(connect(self._config, wait_s=0.0))
                self._connected_at = time.time()
            call = self._client.overview(HostQuery(limit=SAMPLE), with_last_check=True)
            overview = await _with_timeout(TIMEOUT_S, self._client, call)
        except KubefortError:
            await self._disconnect()  # the next call reads the credentials and the coordinators' addresses again
            raise
        # `self.live` still describes the previous fetch.
        if self.live.error is not None:
            self.check = CachedAnswer()  # a check from before an outage says nothing about the time after it
        if self.live.value is not None and self.live.value.address != overview.address:
            self.failover = LeaderChange(old=self.live.value.address, new=overview.address, seen_at=time.time())
        if self.failover and time.time() - self.failover.seen_at > RECONNECT_S:
            self.failover = None
        return overview

    async def _disconnect(self) -> None:
        self._client = None
        answers: tuple[CachedAnswer[Any], ...] = (self.check, self._etcd, self.event_stream, *self._queries.values())
        for answer in answers:
            if answer.task is not None:
                answer.task.cancel()
        await self._connection.aclose()

    def _check_interval(self, overview: Overview) -> float:
        """Return the seconds between health checks: fewer if the last one left doubts, or hosts have changed state."""
        if self.check.error or self._states_at_last_check != overview.summary.states:
            return RECHECK_S
        if self.check.value and self.check.value.health:
            for problem in self.check.value.health.problems:
                if problem.severity == "error" or problem.reason == findings.CHECK_PENDING.id:
                    return RECHECK_S
        return CHECK_S

    @property
    def is_checked(self) -> bool:
        """Whether the last health check has worked, and is not from before the page was last in the background."""
        return self.check.age <= CHECK_S + CHECK_TIMEOUT_S and self.check.error is None

    async def _fetch_check(self, client: Client, overview: Overview) -> Overview:
        self._states_at_last_check = overview.summary.states
        checked = await _with_timeout(CHECK_TIMEOUT_S, client, client.checked_overview(NO_HOSTS))
        self.live.ended = 0.0  # the next request of a page fetches the result
        return checked

    async def _follow_events(self, client: Client) -> None:
        """Receive events until no tab has asked for IDLE_S. A new stream repeats the stored events."""
        receiving = asyncio.create_task(self._receive_events(client))
        try:
            while not receiving.done() and time.time() - self._last_page_request < IDLE_S:
                await asyncio.wait([receiving], timeout=IDLE_S)
            if receiving.done():
                receiving.result()  # raises the stream's error, if any
        finally:
            receiving.cancel()

    async def _receive_events(self, client: Client) -> None:
        async for event in client.events("", follow=True):
            self.event_stream.error = None
            self._event_count += 1
            self.events.setdefault(event, self._event_count)
            if len(self.events) > MAX_EVENTS:
                # Drop a tenth at once, because choosing them takes a pass over all events.
                for dropped in surplus(list(self.events), keep=MAX_EVENTS * 9 // 10):
                    del self.events[dropped]


async def _with_timeout[T](seconds: float, client: Client, call: Awaitable[T]) -> T:
    try:
        return await within(seconds, call)
    except TimeoutError as error:
        raise Unavailable(
            f"the coordinator at {client.address} did not respond within {seconds:g} s",
            "run `systemctl status kubefort-coordinator` on its host",
        ) from error
