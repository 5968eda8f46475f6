"""Give addresses to Services of type LoadBalancer. Without a pool, this controller does not contact the API.

Deciding uses only the watched copies, and writing to the API is a separate task. So a slow or unreachable API neither
withdraws an address nor delays the move before a drain.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable

from kubefort.errors import KubefortError
from kubefort.model.document import Object
from kubefort.model.reports.health import Finding
from kubefort.system import log
from kubefort.system.retry import within

from kubefort_coordinator.core.clients.kubernetes.client import ApiError, KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.paths import SERVICE_NAME
from kubefort_coordinator.core.clients.kubernetes.watch import Mirror
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.util.fan_out import in_turns
from kubefort_coordinator.features.service_addresses import client as api
from kubefort_coordinator.features.service_addresses import holders
from kubefort_coordinator.features.service_addresses.client import Endpoints, LoadBalancerService
from kubefort_coordinator.features.service_addresses.decision import decide
from kubefort_coordinator.features.service_addresses.progress import ServiceProgress

LOG = log.get("service-addresses")

BATCH_S = 0.1
BACKOFF_FACTOR = 10
"""After a pass, sleep BATCH_S or this multiple of its duration, so that busy tenants cannot occupy the coordinator."""
BUSY_INTERVAL_S = 2.0
IDLE_INTERVAL_S = 60.0
RETRY_S = 5.0
MAX_SELECTED = 100
"""With more Local Services than this, all EndpointSlices are watched instead of listing their names in the request."""
EVENTS_PER_PASS = 20
EVENT_CHECK_S = 300.0
"""The API server deletes an Event after an hour. It is created again within this time if its problem lasts."""


def _session(coordinator: Coordinator) -> tuple[str, ...] | None:
    """Return None if there is nothing to do. Otherwise the result changes if etcd is restored, which voids watches."""
    record = coordinator.records.cluster()
    if record is None or (record.cluster.service_load_balancer is None and coordinator.records.services() is None):
        return None
    if record.unconfirmed:  # the pool may have changed after the backup; meanwhile, the hosts keep their addresses
        return None
    return (record.etcd_token, record.restored)


class Addresses(Controller):
    """Follows the Services whenever there is a pool, or a former pool to clean up after."""

    name = "service-addresses"
    interval_s = BATCH_S

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        self._wake = asyncio.Event()
        self._decided = asyncio.Event()
        self._seen = -1
        self._is_busy = False
        self._has_failed = False
        self._reset()

    def _reset(self) -> None:
        """Stop the watches and the writes, and discard what they have shown."""
        while self.tasks:
            self.tasks.popitem()[1].cancel()
        self._session: tuple[str, ...] | None = None
        self._services = Mirror("/api/v1/services", api.service_of, self._wake.set)
        self._nodes = Mirror("/api/v1/nodes", api.node_of, self._wake.set)
        self._slices: Mirror[Endpoints] | None = None
        self._local: frozenset[str] = frozenset()
        self._statuses: list[tuple[LoadBalancerService, tuple[str, ...]]] = []
        self._written: set[tuple[LoadBalancerService, tuple[str, ...]]] = set()
        self._refused = ""
        self._noticed: dict[Finding, float] = {}
        self._events: list[tuple[LoadBalancerService, Finding]] = []
        self._announced: dict[tuple[str, Finding], float] = {}

    async def check(self) -> None:
        coordinator = self._coordinator
        self._seen = self._coordinator.changed.count
        while (session := _session(coordinator)) != self._session:
            await self._begin(session)
        if session is None:
            coordinator.forget(ServiceProgress)
            return
        for task in self.tasks.values():
            if task.done() and (error := task.exception()):
                raise RuntimeError(f"cannot follow the Services: {error!r}") from error
        self._wake.clear()
        began = time.monotonic()
        self._is_busy = True
        self._is_busy = self._pass()
        self._has_failed = False
        self.interval_s = max(BATCH_S, BACKOFF_FACTOR * min(time.monotonic() - began, 0.5))

    async def idle(self) -> None:
        if self._session is None:
            await self._coordinator.changed.wait(self._seen)
            return
        with contextlib.suppress(TimeoutError):
            await within(BUSY_INTERVAL_S if self._is_busy else IDLE_INTERVAL_S, self._wake.wait())

    def forget(self) -> None:
        self._reset()
        self._has_failed = True
        self._coordinator.memory(ServiceProgress).error = f"the controller {self.name} has failed"

    async def _begin(self, session: tuple[str, ...] | None) -> None:
        coordinator = self._coordinator
        if self._session is not None:
            coordinator.forget(ServiceProgress)
        self._reset()
        self._session = session
        if session is not None:
            self._start("services", lambda: self._services.run(coordinator.kubernetes))
            self._start("nodes", lambda: self._nodes.run(coordinator.kubernetes))
            self._start("changes", self._follow_coordinator)
            self._start("writes", self._write)
            if self._has_failed:  # a pass before the lists have arrived would count as a recovery
                await asyncio.sleep(RETRY_S)

    def _start(self, name: str, work: Callable[[], Awaitable[None]]) -> None:
        self.tasks[name] = asyncio.ensure_future(work())
        self.tasks[name].add_done_callback(lambda _: self._wake.set())

    async def _follow_coordinator(self) -> None:
        changed = self._coordinator.changed
        while True:
            await changed.wait(changed.count)
            self._wake.set()

    def _pass(self) -> bool:
        """Decide, and hand the writes to `_write`. Return whether the passing of time can change the result."""
        coordinator = self._coordinator
        services = self._services.items
        nodes = self._nodes.items
        progress = coordinator.memory(ServiceProgress)
        errors = (each.error for each in (self._services, self._nodes, self._slices) if each is not None)
        progress.error = next(filter(None, errors), self._refused)
        if services is None or nodes is None:
            return True
        began = coordinator.monotonic()
        wanted = decide(coordinator, services, nodes, self._endpoints())
        self._watch_endpoints(frozenset(key for key in wanted if wanted[key] and services[key].local))
        self._statuses = [(services[key], wanted[key]) for key in wanted if services[key].ingress != wanted[key]]
        progress.unwritten = len(self._statuses)
        if progress.pool is None and not self._statuses:
            coordinator.records.delete_services()
        # What hosts report must last before it becomes an Event: a fail-over looks like a fault for a moment.
        now = coordinator.monotonic()
        self._noticed = {fault: self._noticed.get(fault, now) for fault in holders.faults(coordinator)}
        lasting = [each for each, since in self._noticed.items() if now - since >= holders.SETTLE_S]
        self._events = [(services[each.subject], each) for each in (*progress.problems, *lasting)]
        self._decided.set()
        settling = any(holders.is_settling(coordinator, address) for address in progress.changed)
        waiting = any(began < each.until for each in progress.lapses.values())
        return settling or waiting or len(lasting) < len(self._noticed)

    def _endpoints(self) -> dict[str, Endpoints]:
        if self._slices is None or self._slices.items is None:
            return {}
        found = {key: Endpoints(key) for key in self._local}
        for each in self._slices.items.values():
            known = found[each.service]
            found[each.service] = Endpoints(each.service, known.ready | each.ready, known.unready | each.unready)
        return found

    def _watch_endpoints(self, local: frozenset[str]) -> None:
        """Watch the EndpointSlices of these Services, and of no others."""
        if local == self._local:
            return
        self._local = local
        self._slices = None
        if task := self.tasks.pop("slices", None):
            task.cancel()
        if local:
            names = sorted({key.partition("/")[2] for key in local})
            labels = SERVICE_NAME + (f" in ({','.join(names)})" if len(names) <= MAX_SELECTED else "")

            def summarize(found: Object) -> Endpoints | None:
                summary = api.endpoints_of(found)
                return summary if summary.service in local and (summary.ready or summary.unready) else None

            slices = self._slices = Mirror(api.SLICE_PATH, summarize, self._wake.set, labels)
            self._start("slices", lambda: slices.run(self._coordinator.kubernetes))

    async def _write(self) -> None:
        while True:
            await self._decided.wait()
            self._decided.clear()
            try:
                refused = await self._write_statuses()
                await self._write_events()
            except KubefortError as error:
                refused = error.message
            if refused != self._refused:
                self._refused = refused
                self._wake.set()
            if refused:
                with contextlib.suppress(TimeoutError):
                    await within(RETRY_S, self._decided.wait())
                self._decided.set()

    async def _write_statuses(self) -> str:
        """Write the statuses that differ. Return why one was refused, which does not hold up the others."""
        self._written &= set(self._statuses)
        todo = [status for status in self._statuses if status not in self._written]
        if not todo:
            return ""
        client = self._coordinator.kubernetes()
        refused = ""
        known = self._statuses
        current = set(self._statuses)
        for service, addresses in in_turns(todo, lambda each: each[0].key):
            if known is not self._statuses:
                known = self._statuses
                current = set(self._statuses)
            if (service, addresses) not in current:  # a later pass has decided otherwise
                continue
            try:
                await api.write_status(client, service, addresses)
            except ApiError as error:
                if error.code not in (404, 409):  # otherwise the watch brings the newer Service
                    refused = f"cannot write the status of Service {service.key}: {error.message}"
                    continue
            else:
                message = f"assigned {' and '.join(addresses)}" if addresses else "released its addresses"
                LOG.info(message, service=service.key)
                if addresses:
                    await _event(client, service, "AddressAssigned", message, warning=False)
            self._written.add((service, addresses))
        return refused

    async def _write_events(self) -> None:
        """Keep one Event for each problem, however long it lasts."""
        now = self._coordinator.monotonic()
        current = {(service.uid, problem) for service, problem in self._events}
        self._announced = {
            key: at for key, at in self._announced.items() if key in current and now < at + EVENT_CHECK_S
        }
        todo = [
            (service, problem) for service, problem in self._events if (service.uid, problem) not in self._announced
        ]
        for service, problem in in_turns(todo, lambda each: each[0].key)[:EVENTS_PER_PASS]:
            await _event(self._coordinator.kubernetes(), service, problem.reason, problem.message, warning=True)
            self._announced[service.uid, problem] = now
        if len(todo) > EVENTS_PER_PASS:
            self._wake.set()


async def _event(
    client: KubernetesClient, service: LoadBalancerService, reason: str, message: str, *, warning: bool
) -> None:
    with contextlib.suppress(ApiError):  # the namespace is being deleted, or has a quota
        await api.write_event(client, service, reason, message, warning=warning)
