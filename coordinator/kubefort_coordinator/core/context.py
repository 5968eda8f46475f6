"""Wire the coordinator's components into the one context that services, operations and phases receive."""

import contextlib
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

from kubefort.kubeadm.addresses import host_port
from kubefort.model.settings.cluster import StoreKind
from kubefort.system.paths import BEFORE_MIGRATION, DATABASE, ENROLMENT_PORT, FLEET_PORT

from kubefort_coordinator.core.agents.budgets import HostBudgets
from kubefort_coordinator.core.agents.connectivity_results import ConnectivityResults
from kubefort_coordinator.core.agents.pacing import Pacing
from kubefort_coordinator.core.agents.questions import Questions
from kubefort_coordinator.core.agents.sessions import AgentSessions
from kubefort_coordinator.core.agents.shutdown_orders import ShutdownOrders
from kubefort_coordinator.core.artifacts.bundles import Bundles
from kubefort_coordinator.core.artifacts.downloads import DownloadQueue
from kubefort_coordinator.core.artifacts.uploads import UPLOADS, Uploads
from kubefort_coordinator.core.clients.etcd.client import EtcdClient
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.http import Connections
from kubefort_coordinator.core.desired.credentials import VersionedCredentials
from kubefort_coordinator.core.desired.hosts import HostQueries
from kubefort_coordinator.core.desired.publisher import Publisher
from kubefort_coordinator.core.desired.route_feed import RouteFeed
from kubefort_coordinator.core.desired.routes import PodRouteSource
from kubefort_coordinator.core.desired.terms import Terms
from kubefort_coordinator.core.pki.keystore import Pki
from kubefort_coordinator.core.pki.tokens import Tokens
from kubefort_coordinator.core.state.audit import AuditLog
from kubefort_coordinator.core.state.events import EventRecorder
from kubefort_coordinator.core.state.records import opening
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.core.state.store import Store
from kubefort_coordinator.core.state.store.sqlite import SqliteStore
from kubefort_coordinator.core.util import mappings
from kubefort_coordinator.core.util.notifier import Notifier
from kubefort_coordinator.core.util.timers import Activity, Timers

ETCD_CLIENT_PORT = 2379


class Coordinator:
    """The components of one coordinator process.

    `store` is the etcd store, or None for a SQLite file in `directory`. `changed` is notified of every change to a
    record or an agent's status. It knows nothing of features: see `memory`, and `install` in core.feature.
    """

    def __init__(
        self,
        directory: Path,
        store: Store | None = None,
        *,
        clock: Callable[[], float] = time.time,
        monotonic: Callable[[], float] = time.monotonic,
        enrolment_port: int = ENROLMENT_PORT,
        fleet_port: int = FLEET_PORT,
    ) -> None:
        self.directory = directory
        self._memory: dict[type, Any] = {}
        self.clock = clock
        self.monotonic = monotonic
        self.enrolment_port = enrolment_port
        self.fleet_port = fleet_port
        self.changed = Notifier()
        self.store_kind: StoreKind = "sqlite" if store is None else "etcd"
        # The lambdas look the clocks up on each call, so that replacing one here reaches those components too.
        self.requests = Activity(lambda: self.monotonic())  # of operators and joining hosts
        self.timers = Timers(lambda: self.monotonic())

        self.records = Records(store or SqliteStore(directory / DATABASE.name), self._on_record_change)
        if store is not None:
            opening.adopt(self.records)
        else:
            with contextlib.ExitStack() as on_error:
                on_error.callback(self.records.store.close)
                opening.adopt_database(self.records, directory / DATABASE.name, directory / BEFORE_MIGRATION.name)
                on_error.pop_all()
        self.events = EventRecorder(self.records, lambda: self.clock())
        self.audit = AuditLog(self.records.store, directory)
        self.pki = Pki(directory, self.records.fleet_ca)
        self.bundles = Bundles(directory / "bundles")
        self.uploads = Uploads(directory / UPLOADS)
        self.tokens = Tokens(self.records, clock)

        self.hosts = HostQueries(self.records, lambda: self.clock())
        self.credentials = VersionedCredentials(self.records, self.pki, lambda: self.clock())
        self.publisher = Publisher(self.records, self.bundles, self.pki)
        self.routes = RouteFeed(self.records, PodRouteSource(self.records))
        self.terms = Terms(self.records, self.publisher, self.routes, self.events, lambda: self.clock())

        self._api_connections = Connections()
        self.pacing = Pacing(self.records)
        self.sessions = AgentSessions(self.changed, clock, self.pacing.of)
        self.budgets: defaultdict[str, HostBudgets] = defaultdict(HostBudgets)
        self.downloads = DownloadQueue()
        self.connectivity = ConnectivityResults()
        self.questions = Questions(self.publisher.notifier)
        self.shutdown = ShutdownOrders(self._wake_all, lambda: self.monotonic())

    def memory[T](self, kind: type[T]) -> T:
        """Return this coordinator's one instance of a higher layer's class, created on first use. It is not stored."""
        if kind not in self._memory:
            self._memory[kind] = kind()
        return cast(T, self._memory[kind])

    def forget(self, kind: type) -> None:
        """Start again with a new instance of `memory(kind)`."""
        self._memory.pop(kind, None)

    def forget_removed_hosts(self) -> None:
        """Drop what is in memory about hosts that have no record.

        The scheduler repeats this, because a call or a check that outlasts a removal adds its host again.
        """
        names = {host.name for host in self.records.hosts()}
        for component in (self.sessions, self.questions, self.connectivity, self.events, self.terms, self.publisher):
            component.keep_only(names)
        mappings.keep_only(names, self.budgets, self.downloads.limiters)

    def _wake_all(self) -> None:
        """Wake everything that waits for a change, including the stream of each host."""
        self.changed.notify()
        for host in self.records.hosts():
            self.publisher.notifier(host.name).notify()

    def _on_record_change(self, kind: str, name: str) -> None:
        self.publisher.invalidate(kind, name)
        self.changed.notify()

    def kubernetes(self, *hosts: str) -> KubernetesClient:
        """Return a client for the API servers on the named hosts (default: all control-plane hosts)."""
        if hosts:
            control_planes = [self.records.require_host(name) for name in hosts]
        else:
            control_planes = self.hosts.control_planes()
        servers = [f"https://{host_port(host.address)}" for host in control_planes]
        tls = self.credentials.client_tls("kubernetes", "system:masters")
        return KubernetesClient(servers, *tls, connections=self._api_connections, before=self.records.store.durable)

    def etcd(self, *hosts: HostRecord) -> EtcdClient:
        """Return a client for the external etcd if there is one, else for the members on `hosts` (default: all)."""
        member_hosts = hosts or self.hosts.control_planes("etcd")
        member_endpoints = [f"https://{host_port(host.address, ETCD_CLIENT_PORT)}" for host in member_hosts]
        external_endpoints = self.records.require_cluster().cluster.external_etcd
        tls = self.credentials.client_tls("etcd")
        return EtcdClient(external_endpoints or member_endpoints, *tls, before=self.records.store.durable)

    @property
    def fleet_address(self) -> str:
        """The host:port to which agents connect."""
        return host_port(self.records.settings().address, self.fleet_port)

    def close(self) -> None:
        """Write the buffered events and close the store."""
        self.events.flush()
        self.records.store.close()
