"""Report that etcd has no quorum. No coordinator leads then, and nothing can be stored."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

from kubefort.model.hosts.coordinators import Coordinators
from kubefort.model.settings.cluster import Cluster
from kubefort.system import log
from kubefort.system.reachability import is_reachable

from kubefort_coordinator.core.hooks import Absence, ReplicaAccess
from kubefort_coordinator.core.pki.keystore import Pki
from kubefort_coordinator.core.state.records import opening
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.core.util import background
from kubefort_coordinator.features.notifications import messages, sender
from kubefort_coordinator.features.notifications.records import Notification
from kubefort_coordinator.lifecycle.hosts import stored_files

LOG = log.get("notifications")

INTERVAL_S = 30.0


class NoQuorum:
    """Sends one message for an outage, and one for its end. It never delays an election."""

    def __init__(self, directory: Path, absence: Callable[[HostRecord], Absence]) -> None:
        self._directory = directory
        self._began: float | None = None
        self._next_attempt_at = 0.0
        self._sending: asyncio.Task[None] | None = None
        self._told: set[str] = set()  # the names of destinations
        self._known: tuple[Cluster, Coordinators] | None = None

    def reset(self) -> None:
        """Note that etcd works."""
        self._began = None
        is_sending = self._sending is not None and not self._sending.done()
        if self._told and self._known is not None and not is_sending:
            cluster, config = self._known
            told = self._told
            self._told = set()
            self._sending = background.start(self._report_end(cluster, config, told))

    async def run_if_due(self, replica: ReplicaAccess) -> None:
        now = time.monotonic()
        if self._began is None:
            self._began = now
            self._next_attempt_at = now + INTERVAL_S
        is_sending = self._sending is not None and not self._sending.done()
        if now < self._next_attempt_at or is_sending:
            return
        self._next_attempt_at = now + INTERVAL_S
        record = opening.read_only(replica.store).cluster()
        if record is None:
            return
        settings = record.cluster.notifications
        untold = {destination.name for destination in settings.destinations} - self._told
        if untold and now - self._began >= settings.error_after_minutes * 60.0:
            self._known = (record.cluster, replica.config)
            self._sending = background.start(self._report(record.cluster, replica.config, untold))

    async def _report(self, cluster: Cluster, config: Coordinators, destinations: set[str]) -> None:
        # The coordinators cannot agree on a sender, so it is the first one whose host is up.
        earlier = [address for address in config.addresses if address < config.address]
        if any(await asyncio.gather(*map(is_reachable, earlier))):
            return
        message = messages.no_quorum(config.address, cluster.notifications.error_after_minutes * 60.0)
        self._told |= await self._send(cluster, config, message, destinations)

    async def _report_end(self, cluster: Cluster, config: Coordinators, destinations: set[str]) -> None:
        await self._send(cluster, config, messages.quorum_is_back(config.address), destinations)

    async def _send(self, cluster: Cluster, config: Coordinators, message: Notification, names: set[str]) -> set[str]:
        """Send a message to the destinations with these names. Return the names of those that accept it."""
        pki = Pki(self._directory)
        proxy = stored_files.proxy_variables_of(cluster, pki, config.addresses)
        message = messages.signed(message, cluster, time.time())
        destinations = [destination for destination in cluster.notifications.destinations if destination.name in names]
        errors = await asyncio.gather(
            *(sender.delivery_blocker(pki.stored_file(entry.url_file), message, proxy) for entry in destinations)
        )
        accepted = set()
        for destination, error in zip(destinations, errors, strict=True):
            if error is None:
                accepted.add(destination.name)
            else:
                LOG.warning("cannot send a notification", destination=destination.name, error=error)
        return accepted
