"""Keep a coordinator with outdated state from changing hosts.

Restoring a coordinator from a backup increments its term. That leaves two cases, both detected when an agent connects:

- The old coordinator still runs. It sees a host with a higher term, and refuses the connection.
- A host changed after the backup was taken. The host has diverged: the restored coordinator sends it no spec and no
  routes until both match again, or until an operator forces a sync.

Both rest on the host's word, so they affect only that host, and a host can diverge only once after each restore.
"""

from collections.abc import Callable, Set
from typing import NamedTuple

from kubefort.errors import Refused
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.network.routes import RouteTable

from kubefort_coordinator.core.desired.publisher import Publisher
from kubefort_coordinator.core.desired.render import HOST_OWNED_FIELDS, changed_since
from kubefort_coordinator.core.desired.route_feed import RouteFeed
from kubefort_coordinator.core.state.events import EventRecorder
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.util import mappings

_NO_ROUTES = RouteTable(0, "")
_NEVER_REVERTED = {"spec", "stage", "artifacts", "upgrade", "secrets", "key_versions", "rotating_keys"}
"""If a host differs in one of these, only an operator can sync it. "spec" stands for a spec that cannot be decoded."""


class _HeldState(NamedTuple):
    """The generation and the spec in a host's hello. `spec` is None if there is none, or it cannot be decoded."""

    generation: int
    spec: NodeSpec | None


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
        self._diverged: dict[str, _HeldState] = {}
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
        # The host has not followed this coordinator since it was restored.
        predates_restore = max(term, host.synced_term) < spec.term
        # A node that joined after the backup enrols like a new host, but must not be set up again; see KeepRunningNode.
        is_running_node = held is not None and held.stage == "node"
        # A restore sets `restored_generation` for the hosts in the backup, so it is 0 for all others.
        is_missing_from_backup = not host.restored_generation and not host.adopted
        joined_after_backup = predates_restore and is_running_node and is_missing_from_backup

        starts_as_new_host = spec.stage == "enrolled" and not joined_after_backup
        if starts_as_new_host:
            # After a forced reset, the agent still has the generation of its earlier membership.
            if spec.generation < generation:
                self._publisher.bump_generation(name, generation)
        elif predates_restore:
            self._check_divergence(name, _HeldState(generation, held), routes)

    def keep_only(self, hosts: Set[str]) -> None:
        """Forget whether any other host has diverged."""
        mappings.keep_only(hosts, self._diverged, self._newer_routes)

    def _check_divergence(self, name: str, held: _HeldState, routes: RouteTable) -> None:
        """Mark a host as diverged if its spec or its routes are newer than the backup, and warn if it stays so."""
        if routes.version > self._records.routes().restored_version:
            self._newer_routes[name] = routes.digest
        if self._is_newer_than_backup(name, held) or self._routes_differ(name):
            self._diverged[name] = held
        if not self.may_send_spec(name):
            self._events.warn_rarely(name, "HostDiverged", f"waiting for {self.blocker(name)}")

    def _is_newer_than_backup(self, name: str, held: _HeldState) -> bool:
        return held.generation > self._records.require_host(name).restored_generation

    def may_send_spec(self, name: str) -> bool:
        """Return whether a host may receive its spec. A diverged host whose spec matches again is synced first.

        After `kfctl restore`, the operator has accepted the loss of later changes. A host is then synced unless that
        would revert its versions or keys.
        """
        if name not in self._diverged:
            return True
        fields = self.diverged_fields(name)
        record = self._records.require_cluster()
        is_loss_accepted = record.reverted_term == record.term
        if not fields or (is_loss_accepted and _NEVER_REVERTED.isdisjoint(fields)):
            self.force_sync(name)
            return True
        return False

    def diverged_fields(self, name: str) -> list[str]:
        """Return the spec fields in which a diverged host differs, or ["spec"] if its spec cannot be decoded."""
        held = self._diverged.get(name)
        if held is None:
            return []
        if held.spec is None:
            return ["spec"]
        fields = []
        # A host that has only newer routes may be behind with its spec, which is no divergence.
        if self._is_newer_than_backup(name, held):
            fields = changed_since(held.spec, self._publisher.spec(name), self._clock())
        if self._routes_differ(name):
            fields.append("routes")
        return fields

    def newer_spec(self, name: str) -> NodeSpec | None:
        """Return the spec of a diverged host, if the host received it after the backup."""
        self._records.require_host(name)  # raises Refused for an unknown host
        held = self._diverged.get(name)
        if held is not None and self._is_newer_than_backup(name, held):
            return held.spec
        return None

    def _routes_differ(self, name: str) -> bool:
        """Return whether the host knows of a join or a removal that the backup lacks. Its routes must then stay."""
        offered_digest = self._feed.table.digest
        return name in self._newer_routes and self._newer_routes[name] != offered_digest

    def require_current_keys(self) -> None:
        """Raise Refused if a control-plane host may have keys that a restored coordinator has yet to learn."""
        self._records.require_confirmed()
        for host in self._records.control_plane_hosts():
            if host.key_hashes and self.diverged_fields(host.name):
                raise Refused(
                    f"{host.name} has diverged from the restored coordinator state, and may have newer keys",
                    f"run `kfctl restore --sync {host.name}` first",
                )

    def blocker(self, name: str) -> str | None:
        """Describe the decision that a diverged host needs, to complete "waiting for". None for any other host."""
        fields = self.diverged_fields(name)
        if not fields:
            return None
        problem = f"{name} has diverged from the restored coordinator state ({', '.join(fields)})"
        return f"an operator: {problem} and gets no updates until you run `kfctl restore --sync {name}`"

    def force_sync(self, name: str) -> None:
        """Make the coordinator's state authoritative for a diverged host. Does nothing for any other host.

        The HOST_OWNED_FIELDS are copied from the host first, because its values are the newer ones. A pause is not:
        only an operator can pause a host.
        """
        held = self._diverged.pop(name, None)
        if held is None:
            return
        self._newer_routes.pop(name, None)
        spec = self._publisher.spec(name)
        copied_fields = {}
        if held.spec is not None and self._is_newer_than_backup(name, held):
            copied_fields = {field: getattr(held.spec, field) for field in HOST_OWNED_FIELDS}
            if not spec.is_control_plane:  # a worker has no etcd snapshots
                del copied_fields["snapshots"]
        with self._records.transaction():
            self._publisher.update_host(name, synced_term=spec.term, **copied_fields)
            self._publisher.bump_generation(name, held.generation)
