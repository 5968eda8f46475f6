"""Derive the route table of the routed pod network from the host records."""

from collections.abc import Callable
from typing import NamedTuple

import msgspec
from kubefort.errors import InvalidInput
from kubefort.model.network.routes import pack_route
from kubefort.model.settings.cluster import Cluster

from kubefort_coordinator.core.desired.render import peer_of, reaches
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import HostRecord


class RouteToPods(NamedTuple):
    """A host's pod CIDR, and the address of the host in the same IP family."""

    cidr: str
    gateway: str


Routes = tuple[RouteToPods, ...]


class PodRouteSource:
    """The routes to each host from the stage "prepared" on. `changed` is called when they may have changed.

    A change increments the stored version in the transaction that changes the host.
    """

    def __init__(self, records: Records) -> None:
        self.changed: Callable[[], None] = lambda: None
        self._records = records
        self._by_host: dict[str, Routes] = {}
        self._derived_from: object = None
        records.watchers.append(self._written)

    def table(self) -> dict[str, str]:
        """Return pod CIDR → gateway for all hosts."""
        self._derive_all_if_outdated()
        return {route.cidr: route.gateway for routes in self._by_host.values() for route in routes}

    def to_host(self, name: str) -> Routes:
        """Return the routes to one host."""
        self._derive_all_if_outdated()
        return self._by_host.get(name, ())

    def _routed_cluster(self) -> Cluster | None:
        """Return the cluster's settings, or None unless it has a routed pod network."""
        record = self._records.cluster()
        if record is None or record.cluster.pod_network != "routed":
            return None
        return record.cluster

    def _derive_all_if_outdated(self) -> bool:
        """Derive all routes at first, after a rollback and when the network settings change. Return whether it did."""
        cluster = self._routed_cluster()
        network_settings = (cluster.pod_subnets, cluster.vip) if cluster else None
        inputs = (self._records.rollbacks, network_settings)
        if inputs == self._derived_from:
            return False
        by_host = {}
        if cluster is not None:
            for host in self._records.hosts():
                if routes := _routes_to(cluster, host):
                    by_host[host.name] = routes
        self._by_host = by_host
        self._derived_from = inputs
        return True

    def _derive_host(self, name: str) -> bool:
        """Derive the routes to one host again, and return whether they have changed."""
        routes = _routes_to(self._routed_cluster(), self._records.host(name))
        if routes == self._by_host.get(name, ()):
            return False
        if routes:
            self._by_host[name] = routes
        else:
            del self._by_host[name]
        return True

    def _written(self, kind: str, name: str) -> None:
        """Handle a write to the store: if the routes may have changed, increment their version and call `changed`."""
        if kind not in ("host", "cluster"):
            return
        had_routes = bool(self._by_host)
        was_rederived = self._derive_all_if_outdated()  # this may replace `_by_host`
        has_routes = bool(self._by_host)
        table_may_differ = was_rederived and (had_routes or has_routes)
        host_differs = kind == "host" and self._derive_host(name)
        if table_may_differ or host_differs:
            record = self._records.routes()
            self._records.put_routes(msgspec.structs.replace(record, version=record.version + 1))
            self.changed()


def _routes_to(cluster: Cluster | None, host: HostRecord | None) -> Routes:
    """Return the routes to a host's pods. There are none before the stage "prepared", or if one is invalid."""
    if cluster is None or host is None or not reaches(host, "prepared"):
        return ()
    routes = []
    try:
        node = peer_of(cluster, host)
        for cidr in node.pod_cidrs:
            if gateway := node.address_towards(cidr):
                pack_route(cidr, gateway)  # raises if the route is invalid
                routes.append(RouteToPods(cidr, gateway))
    except InvalidInput:  # every agent would refuse the whole table
        return ()
    return tuple(routes)
