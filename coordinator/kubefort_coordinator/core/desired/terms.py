"""Keep a coordinator with outdated state from changing hosts.

Restoring a coordinator from a backup increments its term. That leaves two cases, both detected when an agent connects:

- The old coordinator still runs. It sees a host with a higher term, and refuses the connection.
- A host changed after the backup was taken. The host has diverged: the restored coordinator sends it no spec and no
  routes until both match again, or until an operator forces a sync.

Both rest on the host's word, so they affect only that host, and a host can diverge only once after each restore.
"""

from __future__ import annotations

from collections.abc import Callable

from kubefort.errors import Refused
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.network.routes import RouteTable

from kubefort_coordinator.core.desired.publisher import Publisher
from kubefort_coordinator.core.desired.render import HOST_OWNED_FIELDS, changed_since
from kubefort_coordinator.core.desired.route_feed import RouteFeed
from kubefort_coordinator.core.state.events import EventRecorder
from kubefort_coordinator.core.state.records.access import Records

_NO_ROUTES = RouteTable(0, "")
_NEVER_REVERTED = {"spec", "stage", "artifacts", "upgrade", "secrets", "key_versions", "rotating_keys"}


class Terms:
    """Track diverged hosts. The state is in memory only, because every handshake rebuilds it."""

    def __init__(
        self, records: Records, publisher: Publisher, feed: RouteFeed, events: EventRecorder, clock: Callable[[], float]
    ) -> None:
        self._clock = clock
        self._records = records
        self._publisher = publisher
        self._feed = feed
        self._events = events
        # Host name → the generation and spec in its hello.
        self._diverged: dict[str, tuple[int, NodeSpec | None]] = {}
        # Host name → the digest of its route table, if that is newer than the backup.
        self._newer_routes: dict[str, str] = {}

    def handshake(
        self, name: str, term: int, generation: int, held: NodeSpec | None, routes: RouteTable = _NO_ROUTES
    ) -> None:
        """Compare the term and generation in an agent's hello with the published spec.

        `held` is the host's spec, or None if it has none or it cannot be decoded. The result does not depend on it.
        `routes` has the version and digest of its route table.
        Raises Refused if the host has a higher term, which means that this coordinator has been superseded.

        A host that rejoins after a forced reset gets a higher generation, because agents refuse a lower one. A host
        that changed after the backup from which this coordinator was restored is marked as diverged, and gets no spec.
        """
        spec = self._publisher.spec(name)
        host = self._records.require_host(name)
        self._diverged.pop(name, None)
        self._newer_routes.pop(name, None)
        if term > spec.term:
            raise Refused(
                f"{name} reports that it follows a coordinator that was restored from a backup",
                "if you restored one, stop this one with `systemctl disable --now kubefort-coordinator`; "
                f"otherwise do not trust the host, and run `kfctl node revoke {name}`",
            )
        if term == spec.term:
            self._publisher.update_host(name, synced_term=term)
        # A node that joined after the backup enrols like a new host, but must not be set up again; see KeepRunningNode.
        is_running = held is not None and held.stage == "node" and not (host.restored_generation or host.adopted)
        if spec.stage == "enrolled" and not (is_running and max(term, host.synced_term) < spec.term):
            if spec.generation < generation:
                self._publisher.bump_generation(name, generation)
        elif max(term, host.synced_term) < spec.term:
            if routes.version > self._records.routes().restored_version:
                self._newer_routes[name] = routes.digest
            if generation > host.restored_generation or self._routes_differ(name):
                self._diverged[name] = (generation, held)
            if not self.may_send_spec(name):
                self._events.warn_rarely(name, "HostDiverged", f"waiting for {self.blocker(name)}")

    def may_send_spec(self, name: str) -> bool:
        """Return whether a host may receive its spec. A diverged host whose spec matches again is synced first.

        After `kfctl restore`, the operator has accepted the loss of later changes. A host is then synced unless that
        would revert its versions or keys.
        """
        if name in self._diverged:
            fields = set(self.diverged_fields(name))
            record = self._records.require_cluster()
            if not fields or (record.reverted_term == record.term and not fields & _NEVER_REVERTED):
                self.force_sync(name)
        return name not in self._diverged

    def diverged_fields(self, name: str) -> list[str]:
        """Return the spec fields in which a diverged host differs, or ["spec"] if its spec cannot be decoded."""
        if name not in self._diverged:
            return []
        generation, held = self._diverged[name]
        if held is None:
            return ["spec"]
        # A host that has only newer routes may be behind with its spec.
        is_newer = generation > self._records.require_host(name).restored_generation
        fields = changed_since(held, self._publisher.spec(name), self._clock()) if is_newer else []
        return [*fields, *(["routes"] if self._routes_differ(name) else [])]

    def newer_spec(self, name: str) -> NodeSpec | None:
        """Return the spec of a diverged host, if the host received it after the backup."""
        generation, held = self._diverged.get(name, (0, None))
        return held if generation > self._records.require_host(name).restored_generation else None

    def _routes_differ(self, name: str) -> bool:
        """Return whether the host knows of a join or a removal that the backup lacks. Its routes must then stay."""
        return self._newer_routes.get(name, self._feed.table.digest) != self._feed.table.digest

    def require_current_keys(self) -> None:
        """Raise Refused if a control-plane host may have keys that a restored coordinator has yet to learn."""
        self._records.require_confirmed()
        for host in self._records.control_plane_hosts():
            if host.key_hashes and self.diverged_fields(host.name):
                raise Refused(
                    f"{host.name} has diverged from the restored coordinator state, and may have newer keys",
                    f"run `kfctl restore --sync {host.name}` first",
                )

    def blocker(self, name: str) -> str:
        """Describe the operator decision that a diverged host waits for. Return "" for any other host."""
        fields = self.diverged_fields(name)
        if not fields:
            return ""
        what = f"{name} has diverged from the restored coordinator state ({', '.join(fields)})"
        return f"an operator: {what} and gets no updates until you run `kfctl restore --sync {name}`"

    def force_sync(self, name: str) -> None:
        """Make the coordinator's state authoritative for a diverged host. Does nothing for any other host.

        The HOST_OWNED_FIELDS are copied from the host first, because its values are the newer ones. A pause is not:
        only an operator can pause a host.
        """
        if name in self._diverged:
            generation, held = self._diverged.pop(name)
            self._newer_routes.pop(name, None)
            spec = self._publisher.spec(name)
            owned = [field for field in HOST_OWNED_FIELDS if field != "snapshots" or spec.is_control_plane]
            is_newer = generation > self._records.require_host(name).restored_generation
            copied = {field: getattr(held, field) for field in owned} if held is not None and is_newer else {}
            with self._records.transaction():
                self._publisher.update_host(name, synced_term=spec.term, **copied)
                self._publisher.bump_generation(name, generation)
