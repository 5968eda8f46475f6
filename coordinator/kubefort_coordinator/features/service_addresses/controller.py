"""Give addresses to Services of type LoadBalancer. Without a pool, this controller does not contact the API.

Deciding uses only the watched copies, and writing to the API is a separate task. So a slow or unreachable API neither
withdraws an address nor delays the move before a drain.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import NamedTuple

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
MAX_COUNTED_PASS_S = 0.5
BUSY_INTERVAL_S = 2.0
IDLE_INTERVAL_S = 60.0
RETRY_S = 5.0
MAX_SELECTED = 100
"""With more Local Services than this, all EndpointSlices are watched instead of listing their names in the request."""
EVENTS_PER_PASS = 20
EVENT_CHECK_S = 300.0
"""The API server deletes an Event after an hour. It is created again within this time if its problem lasts."""


class _EtcdIdentity(NamedTuple):
    """Identifies the data in etcd. It changes when etcd is restored, which makes all watches invalid."""

    token: str
    restored: str


class _StatusUpdate(NamedTuple):
    """The addresses to write to the status of a Service."""

    service: LoadBalancerService
    addresses: tuple[str, ...]


class _ServiceProblem(NamedTuple):
    """A problem to report in an Event of a Service."""

    service: LoadBalancerService
    finding: Finding


def _etcd_to_watch(coordinator: Coordinator) -> _EtcdIdentity | None:
    """Return the identity of the etcd data whose Services to follow, or None if there is nothing to do."""
    record = coordinator.records.cluster()
    if record is None:
        return None
    if record.cluster.service_load_balancer is None and coordinator.records.services() is None:
        return None
    if record.unconfirmed:
        # The pool may have changed after the backup. Until it is confirmed, the hosts keep their addresses.
        return None
    return _EtcdIdentity(record.etcd_token, record.restored)


class Addresses(Controller):
    """Follows the Services whenever there is a pool, or a former pool to clean up after."""

    name = "service-addresses"
    interval_s = BATCH_S

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        self._wake = asyncio.Event()
        self._decided = asyncio.Event()
        self._change_count = -1
        self._is_busy = False
        self._has_failed = False
        self._reset()

    def _reset(self) -> None:
        """Stop the watches and the writes, and discard what they have shown."""
        for task in self.tasks.values():
            task.cancel()
        self.tasks.clear()
        self._etcd_identity: _EtcdIdentity | None = None

        # The watched copies.
        self._services = Mirror("/api/v1/services", api.service_of, self._wake.set)
        self._nodes = Mirror("/api/v1/nodes", api.node_of, self._wake.set)
        self._endpoint_slices: Mirror[Endpoints] | None = None
        self._local_services: frozenset[str] = frozenset()

        # The statuses that differ in those copies, and which of them have been written since.
        self._pending_statuses: list[_StatusUpdate] = []
        self._written: set[_StatusUpdate] = set()
        self._write_error: str | None = None

        # The Events. Times are in monotonic seconds, and a Service is identified by its UID.
        self._fault_seen_at: dict[Finding, float] = {}
        self._problems: list[_ServiceProblem] = []
        self._event_written_at: dict[tuple[str, Finding], float] = {}

    async def check(self) -> None:
        """Start or stop the watches as necessary, and run one pass."""
        coordinator = self._coordinator
        self._change_count = coordinator.changed.count
        # Starting can sleep, so the identity may have changed again afterwards.
        while (identity := _etcd_to_watch(coordinator)) != self._etcd_identity:
            await self._restart_tasks(identity)
        if identity is None:
            coordinator.forget(ServiceProgress)
            return
        for task in self.tasks.values():
            error = task.exception() if task.done() else None
            if error is not None:
                raise RuntimeError(f"cannot follow the Services: {error!r}") from error

        self._wake.clear()
        began = time.monotonic()
        # If the pass raises an exception, the controller counts as busy, so that it tries again soon.
        self._is_busy = True
        self._is_busy = self._run_pass()
        self._has_failed = False
        duration_s = min(time.monotonic() - began, MAX_COUNTED_PASS_S)
        self.interval_s = max(BATCH_S, BACKOFF_FACTOR * duration_s)

    async def idle(self) -> None:
        if self._etcd_identity is None:
            await self._coordinator.changed.wait(self._change_count)
            return
        with contextlib.suppress(TimeoutError):
            await within(BUSY_INTERVAL_S if self._is_busy else IDLE_INTERVAL_S, self._wake.wait())

    def forget(self) -> None:
        self._reset()
        self._has_failed = True
        self._coordinator.memory(ServiceProgress).error = f"the controller {self.name} has failed"

    async def _restart_tasks(self, identity: _EtcdIdentity | None) -> None:
        """Stop the watches and the writer. Start new ones unless `identity` is None."""
        coordinator = self._coordinator
        if self._etcd_identity is not None:
            coordinator.forget(ServiceProgress)
        self._reset()
        self._etcd_identity = identity
        if identity is None:
            return
        self._start("services", lambda: self._services.run(coordinator.kubernetes))
        self._start("nodes", lambda: self._nodes.run(coordinator.kubernetes))
        self._start("changes", self._follow_coordinator)
        self._start("writes", self._write_forever)
        if self._has_failed:
            # Wait for the lists, because a pass before they have arrived would count as a recovery.
            await asyncio.sleep(RETRY_S)

    def _start(self, name: str, work: Callable[[], Awaitable[None]]) -> None:
        self.tasks[name] = asyncio.ensure_future(work())
        self.tasks[name].add_done_callback(lambda _: self._wake.set())

    async def _follow_coordinator(self) -> None:
        changed = self._coordinator.changed
        while True:
            await changed.wait(changed.count)
            self._wake.set()

    def _run_pass(self) -> bool:
        """Decide, and hand the writes to `_write_forever`. Return whether the passing of time can change the result.

        `decide` stores and publishes which nodes hold each address. The statuses and Events of the Services are
        only queued here.
        """
        coordinator = self._coordinator
        services = self._services.items
        nodes = self._nodes.items
        progress = coordinator.memory(ServiceProgress)
        progress.error = self._api_error()
        if services is None or nodes is None:
            # The first lists have not arrived yet.
            return True

        began = coordinator.monotonic()
        addresses_by_service = decide(coordinator, services, nodes, self._endpoints())
        local_services = set()
        updates = []
        for key, addresses in addresses_by_service.items():
            service = services[key]
            if addresses and service.local:
                local_services.add(key)
            if service.ingress != addresses:
                updates.append(_StatusUpdate(service, addresses))
        self._watch_endpoints(frozenset(local_services))
        self._pending_statuses = updates
        progress.unwritten = len(updates)
        if progress.pool is None and not updates:
            # The pool is gone, and no Service has one of its addresses any more.
            coordinator.records.delete_services()

        lasting_faults = self._track_faults()
        findings = [*progress.problems, *lasting_faults]
        self._problems = [_ServiceProblem(services[finding.subject], finding) for finding in findings]
        self._decided.set()

        is_settling = any(holders.is_settling(coordinator, address) for address in progress.changed)
        is_in_grace_period = any(began < lapse.until for lapse in progress.lapses.values())
        has_faults_too_young_for_event = len(lasting_faults) < len(self._fault_seen_at)
        return is_settling or is_in_grace_period or has_faults_too_young_for_event

    def _api_error(self) -> str | None:
        """Return the error of the first watch that has one, or else that of the last write, or None."""
        for mirror in (self._services, self._nodes, self._endpoint_slices):
            if mirror is not None and mirror.error:
                return mirror.error
        return self._write_error

    def _track_faults(self) -> list[Finding]:
        """Note since when the hosts report each fault, and return those that have lasted long enough for an Event.

        A failover looks like a fault for a moment.
        """
        now = self._coordinator.monotonic()
        faults = holders.faults(self._coordinator)
        self._fault_seen_at = {fault: self._fault_seen_at.get(fault, now) for fault in faults}
        return [fault for fault, seen_at in self._fault_seen_at.items() if now - seen_at >= holders.SETTLE_S]

    def _endpoints(self) -> dict[str, Endpoints]:
        """Return the endpoints of each Local Service, merged from its slices, or none until those have been listed."""
        if self._endpoint_slices is None or self._endpoint_slices.items is None:
            return {}
        by_service = {key: Endpoints(key) for key in self._local_services}
        for part in self._endpoint_slices.items.values():
            merged = by_service[part.service]
            by_service[part.service] = Endpoints(part.service, merged.ready | part.ready, merged.unready | part.unready)
        return by_service

    def _watch_endpoints(self, service_keys: frozenset[str]) -> None:
        """Watch the EndpointSlices of these Services (namespace/name), and of no others."""
        if service_keys == self._local_services:
            return
        self._local_services = service_keys
        self._endpoint_slices = None
        if task := self.tasks.pop("slices", None):
            task.cancel()
        if not service_keys:
            return

        def summarize(endpoint_slice: Object) -> Endpoints | None:
            summary = api.endpoints_of(endpoint_slice)
            has_endpoints = bool(summary.ready or summary.unready)
            return summary if has_endpoints and summary.service in service_keys else None

        names = sorted({key.partition("/")[2] for key in service_keys})
        # With too many names, the selector matches the slices of all Services, and `summarize` drops the others.
        label_selector = SERVICE_NAME
        if len(names) <= MAX_SELECTED:
            label_selector += f" in ({','.join(names)})"
        mirror = Mirror(api.SLICE_PATH, summarize, self._wake.set, label_selector)
        self._endpoint_slices = mirror
        self._start("slices", lambda: mirror.run(self._coordinator.kubernetes))

    async def _write_forever(self) -> None:
        """Write the statuses and the Events after each pass. After an error, try again within RETRY_S."""
        while True:
            await self._decided.wait()
            self._decided.clear()
            try:
                write_error = await self._write_statuses()
                await self._write_events()
            except KubefortError as error:
                write_error = error.message
            if write_error != self._write_error:
                # The next pass publishes the error, or its end.
                self._write_error = write_error
                self._wake.set()
            if write_error:
                with contextlib.suppress(TimeoutError):
                    await within(RETRY_S, self._decided.wait())
                self._decided.set()  # try again, even if no pass has run

    async def _write_statuses(self) -> str | None:
        """Write the statuses that differ. Return why one was refused, which does not hold up the others, or None."""
        pending = self._pending_statuses
        still_wanted = set(pending)
        self._written &= still_wanted
        unwritten = [update for update in pending if update not in self._written]
        if not unwritten:
            return None

        client = self._coordinator.kubernetes()
        last_error = None
        for update in in_turns(unwritten, lambda update: update.service.key):
            if pending is not self._pending_statuses:
                # A pass has run during the previous write, and may have decided otherwise.
                pending = self._pending_statuses
                still_wanted = set(pending)
            if update not in still_wanted:
                continue
            if error := await _write_status(client, update):
                last_error = error
            else:
                self._written.add(update)
        return last_error

    async def _write_events(self) -> None:
        """Keep one Event for each problem, however long it lasts."""
        now = self._coordinator.monotonic()
        still_valid = {}
        missing = []
        for problem in self._problems:
            key = (problem.service.uid, problem.finding)
            written_at = self._event_written_at.get(key)
            if written_at is not None and now < written_at + EVENT_CHECK_S:
                still_valid[key] = written_at
            else:
                missing.append(problem)
        self._event_written_at = still_valid

        # Alternate between the namespaces, so that one tenant cannot use up the Events of a pass.
        for service, finding in in_turns(missing, lambda problem: problem.service.key)[:EVENTS_PER_PASS]:
            await _try_write_event(
                self._coordinator.kubernetes(), service, finding.reason, finding.message, warning=True
            )
            self._event_written_at[service.uid, finding] = now
        if len(missing) > EVENTS_PER_PASS:
            self._wake.set()


async def _write_status(client: KubernetesClient, update: _StatusUpdate) -> str | None:
    """Write one status, with a log line and an Event. Return the error if it must be tried again, or None."""
    service, addresses = update
    try:
        await api.write_status(client, service, addresses)
    except ApiError as error:
        if error.code in (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT):
            # The Service was deleted or has changed, which the watch will report.
            return None
        return f"cannot write the status of Service {service.key}: {error.message}"

    message = f"assigned {' and '.join(addresses)}" if addresses else "released its addresses"
    LOG.info(message, service=service.key)
    if addresses:
        await _try_write_event(client, service, "AddressAssigned", message, warning=False)
    return None


async def _try_write_event(
    client: KubernetesClient, service: LoadBalancerService, reason: str, message: str, *, warning: bool
) -> None:
    """Write an Event, unless the API refuses it, as it does if the namespace is being deleted or has a quota."""
    with contextlib.suppress(ApiError):
        await api.write_event(client, service, reason, message, warning=warning)
