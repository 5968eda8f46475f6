"""Derive the route table of the routed pod network from the host records."""

from __future__ import annotations

from collections.abc import Callable

import msgspec
from kubefort.errors import InvalidInput
from kubefort.model.network.routes import pack_route
from kubefort.model.settings.cluster import Cluster

from kubefort_coordinator.core.desired.render import peer_of, reaches
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import HostRecord

Routes = tuple[tuple[str, str], ...]
"""(pod CIDR, gateway) pairs."""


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
        self._load()
        return {cidr: via for routes in self._by_host.values() for cidr, via in routes}

    def to_host(self, name: str) -> Routes:
        """Return the routes to one host."""
        self._load()
        return self._by_host.get(name, ())

    def _load(self) -> Cluster | None:
        """Derive all routes at first, after a rollback and for new subnets. Return the cluster if it is routed."""
        record = self._records.cluster()
        cluster = record.cluster if record is not None and record.cluster.pod_network == "routed" else None
        source = self._records.rollbacks, cluster and (cluster.pod_subnets, cluster.vip)
        if source != self._derived_from:
            found = ((host.name, _routes(cluster, host)) for host in (self._records.hosts() if cluster else ()))
            self._by_host = {name: routes for name, routes in found if routes}
            self._derived_from = source
        return cluster

    def _written(self, kind: str, name: str) -> None:
        if kind not in ("host", "cluster"):
            return
        before = self._by_host
        cluster = self._load()
        is_changed = self._by_host is not before and bool(before or self._by_host)
        if kind == "host" and (routes := _routes(cluster, self._records.host(name))) != self._by_host.get(name, ()):
            is_changed = True
            self._by_host[name] = routes
            if not routes:
                del self._by_host[name]
        if is_changed:
            record = self._records.routes()
            self._records.put_routes(msgspec.structs.replace(record, version=record.version + 1))
            self.changed()


def _routes(cluster: Cluster | None, host: HostRecord | None) -> Routes:
    if cluster is None or host is None or not reaches(host, "prepared"):
        return ()
    try:
        node = peer_of(cluster, host)
        routes = tuple((cidr, via) for cidr in node.pod_cidrs if (via := node.address_towards(cidr)))
        for cidr, via in routes:
            pack_route(cidr, via)
    except InvalidInput:  # every agent would refuse the whole table
        return ()
    return routes
