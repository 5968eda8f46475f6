"""The leader's background work: write and deliver messages, and send the heartbeat."""

from dataclasses import dataclass
from functools import partial

from kubefort.errors import Unavailable

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.features.notifications import decision, messages, outboxes
from kubefort_coordinator.features.notifications.records import (
    HISTORY_KEY,
    HISTORY_TABLE,
    OUTBOX_TABLE,
    NotificationHistory,
    Outbox,
)
from kubefort_coordinator.features.notifications.situation import SituationReader
from kubefort_coordinator.lifecycle.hosts import outside

FIRST_RETRY_S = 15.0
MAX_RETRY_S = 240.0


@dataclass
class _Retry:
    """When to try a destination again, in monotonic seconds, after a pause of `pause_s`."""

    at: float
    pause_s: float


class Notify(Controller):
    name = "notifications"
    delay_s = 5.0
    interval_s = 15.0

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        self._reader = SituationReader(coordinator, runner)
        self._observations = decision.Observations()
        self._retries: dict[tuple[str, str], _Retry] = {}  # by destination and URL

    def record_changed(self, kind: str, name: str) -> None:
        if kind == "cluster":  # an operator may be waiting for a test message
            self.due.set()

    def forget(self) -> None:
        self._observations = decision.Observations()

    async def check(self) -> None:
        coordinator = self._coordinator
        record = coordinator.records.cluster()
        if record is None or not record.bootstrapped:
            return
        outboxes.follow_settings(coordinator, record.cluster)
        if record.cluster.notifications.destinations:
            await self._write_messages()
        elif HISTORY_TABLE.get(coordinator.records, HISTORY_KEY) is not None:
            HISTORY_TABLE.delete(coordinator.records, HISTORY_KEY)
            self.forget()
        self._start_deliveries()

    async def _write_messages(self) -> None:
        coordinator = self._coordinator
        stored = HISTORY_TABLE.get(coordinator.records, HISTORY_KEY)
        history = stored or NotificationHistory(since=coordinator.clock())
        situation = await self._reader.read(history.since)
        history, due = decision.decide(history, situation, self._observations)
        if history == stored:
            return
        cluster = coordinator.records.require_cluster().cluster
        with coordinator.records.transaction():
            HISTORY_TABLE.put(coordinator.records, history)
            if due:
                outboxes.add(coordinator, [messages.signed(message, cluster, situation.now) for message in due])

    def _start_deliveries(self) -> None:
        """Deliver to each destination in a task of its own, so that a dead one delays no other."""
        waiting = [outbox for outbox in OUTBOX_TABLE.all(self._coordinator.records) if outbox.messages]
        keys = {(outbox.destination, outbox.url_file) for outbox in waiting}
        self._retries = {key: retry for key, retry in self._retries.items() if key in keys}
        self.keep_only([outbox.destination for outbox in waiting])
        for outbox in waiting:
            retry = self._retries.get((outbox.destination, outbox.url_file))
            if retry is None or self._coordinator.monotonic() >= retry.at:
                self.start(outbox.destination, partial(self._deliver, outbox))

    async def _deliver(self, outbox: Outbox) -> None:
        key = (outbox.destination, outbox.url_file)
        if await outboxes.deliver(self._coordinator, outbox.destination):
            self._retries.pop(key, None)
            return
        last = self._retries.get(key)
        pause_s = min(2 * last.pause_s, MAX_RETRY_S) if last else FIRST_RETRY_S
        self._retries[key] = _Retry(self._coordinator.monotonic() + pause_s, pause_s)


@dataclass
class HeartbeatResult:
    """Why the last heartbeat has failed, or None."""

    error: str | None = None


class Heartbeat(Controller):
    """Tells an outside service that the cluster has a leader, which can send messages."""

    name = "heartbeat"
    delay_s = 5.0
    interval_s = 60.0

    async def check(self) -> None:
        coordinator = self._coordinator
        result = coordinator.memory(HeartbeatResult)
        record = coordinator.records.cluster()
        # A backup that was restored as a drill must not hide that the real cluster is dead.
        if record is None or record.unconfirmed or not record.cluster.notifications.heartbeat_url_file:
            result.error = None
            return
        url = coordinator.pki.stored_file(record.cluster.notifications.heartbeat_url_file)
        try:
            await outside.get(coordinator, url.decode(errors="replace").strip(), limit=1)
        except Unavailable as error:
            result.error = error.message
        else:
            result.error = None
