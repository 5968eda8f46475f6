"""Change the cluster and host records, and publish the resulting NodeSpecs in the same transaction."""

from __future__ import annotations

import contextlib
import hashlib
import time
from collections.abc import Collection, Iterable, Iterator
from typing import TYPE_CHECKING

import msgspec
from kubefort.errors import KubefortError
from kubefort.model.document import encode
from kubefort.model.hosts.spec import Artifact, NodeSpec, Stage
from kubefort.model.hosts.status import Facts
from kubefort.model.network.bgp import peers_of
from kubefort.model.network.service_addresses import ServiceAddress
from kubefort.model.operations.power_record import PowerRecord
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster
from kubefort.system import log

from kubefort_coordinator.core.artifacts.bundles import Bundles
from kubefort_coordinator.core.desired import key_versions, version_overrides
from kubefort_coordinator.core.desired.render import (
    artifacts_for,
    bootstrap_sample,
    cluster_of,
    next_spec,
    node_of,
    peer_of,
    reaches,
    render,
    version_of,
)
from kubefort_coordinator.core.desired.service_addresses import by_node, with_addresses
from kubefort_coordinator.core.pki.keystore import Pki, may_fetch
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.changes import ClusterChanges, HostChanges
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord
from kubefort_coordinator.core.util.notifier import Notifier

if TYPE_CHECKING:
    from typing_extensions import Unpack

LOG = log.get("coordinator")
LOGGED_SPECS = 20
"""The most specs of one publication that get a line in the log."""

_NOT_FOR_WORKERS = {
    name: getattr(ClusterRecord(Cluster(""), ""), name)
    for name in (
        *("expected", "bootstrapped", "node_metadata", "overrides", "upgrade", "restarts", "health_baseline"),
        *("vip_keys", "vip_send_key", "vip_auth", "vip_holder", "vip_rotated", "other_vips", "renew_before"),
        *("etcd_token", "restored", "unconfirmed", "operators_unconfirmed", "reverted_term", "endpoint_sans"),
        *("revision", "revision_time", "data_id", "data_problem", "newer_snapshot", "data_accepted", "core_objects"),
        "refused_writes",
    )
}
"""The ClusterRecord fields that no worker's spec depends on, with their defaults."""

_ANONYMOUS = {
    "name": "",
    "address": "",
    "facts": Facts("", "", ""),
    "pod_index": 0,
    "labels": {},
    "taints": (),
    "key_hashes": (),
    "replaced_keys": (),
    "contested": "",
    "enrolled": 0.0,
    "certificate_not_after": 0.0,
    "observed_generation": 0,
    "restored_generation": 0,
    "bmc": None,
    "power": PowerRecord(),
}
"""The HostRecord fields that affect at most `node` and the BGP peers in a worker's spec. Workers with the same peers
that differ only in these are rendered once."""


class Publisher:
    """Keep each host's published spec consistent with the records. Call `invalidate` after every write to them.

    Only the specs that a write can affect are rendered: a change to a worker renders that worker's spec and no other.
    """

    def __init__(self, records: Records, bundles: Bundles, pki: Pki) -> None:
        self._records = records
        self._bundles = bundles
        self._pki = pki
        self._depth = 0
        self._notifiers: dict[str, Notifier] = {}
        self.published: dict[str, float] = {}  # the Unix time of each host's last new spec
        # The hosts that were written since the last publication, and what else the specs were rendered from.
        self._written: dict[str, None] = {}
        self._worker_inputs: object = None
        self._control_plane_inputs: object = None
        self._services: tuple[ServiceAddress, ...] = ()
        self._addresses: dict[str, list[ServiceAddress]] = {}

    def notifier(self, host: str) -> Notifier:
        """Return the notifier for one host's record and spec, so that a change wakes one stream and not hundreds."""
        if host not in self._notifiers:
            self._notifiers[host] = Notifier()
        return self._notifiers[host]

    def invalidate(self, kind: str, name: str) -> None:
        """Handle a write to the store: for a host or a spec, wake the host's stream."""
        if kind == "host":
            self._written[name] = None
            if name in self.published and self._records.host(name) is None:
                del self.published[name]
        if kind in ("host", "spec") and name in self._notifiers:
            self._notifiers[name].notify()

    @contextlib.contextmanager
    def transaction(self, *hosts: str) -> Iterator[None]:
        """Commit the enclosed changes together with the resulting specs, or roll everything back on an exception.

        Transactions nest, and only the outermost one publishes. It renders `hosts` even if they have not changed.
        """
        self._depth += 1
        try:
            with self._records.transaction():
                yield
                if self._depth == 1:
                    self._publish(hosts)
        finally:
            self._depth -= 1

    def update_cluster(self, **changes: Unpack[ClusterChanges]) -> None:
        """Set fields of the cluster record and publish, unless nothing changes. Raises Refused without a cluster."""
        record = self._records.require_cluster()
        changed = msgspec.structs.replace(record, **changes)
        if changed != record:
            with self.transaction():
                self._records.put_cluster(changed)

    def update_host(self, name: str, **changes: Unpack[HostChanges]) -> None:
        """Set fields of a host record and publish, unless nothing changes. Raises Refused for an unknown host."""
        host = self._records.require_host(name)
        changed = msgspec.structs.replace(host, **changes)
        if changed != host:
            with self.transaction():
                self._records.put_host(changed)

    def advance_stage(self, name: str, stage: Stage) -> None:
        """Set a host's desired stage to `stage`, unless it is already at that stage or a later one."""
        if not reaches(self._records.require_host(name), stage):
            self.update_host(name, stage=stage)

    def publish(self, force: Iterable[str] = (), only: Collection[str] = ()) -> None:
        """Render the specs of the named hosts and of those that a write has affected; without any names, of all hosts.

        Each changed spec is stored with the next generation. Hosts in `force` get one even if their spec is unchanged.
        Does nothing without a cluster.
        """
        forced = frozenset(force)
        if not forced and not only:
            self._worker_inputs = None
        self._publish((*forced, *only), forced)

    def _publish(self, names: Iterable[str], forced: Collection[str] = ()) -> None:
        record = self._records.cluster()
        if record is None:
            return
        sample = filter(None, map(self._records.host, bootstrap_sample(record)))
        known = [*self._records.control_plane_hosts(), *(each for each in sample if each.role != CONTROL_PLANE)]
        try:
            with self._records.transaction():
                changed = self._store(record, known, self._affected(record, known, names), forced)
        except BaseException:
            self._worker_inputs = None
            raise
        self.published |= dict.fromkeys((spec.node.name for spec in changed), time.time())
        for spec in changed[:LOGGED_SPECS]:
            LOG.info("spec published", host=spec.node.name, generation=spec.generation, stage=spec.stage)
        if changed[LOGGED_SPECS:]:
            LOG.info("more specs published", hosts=len(changed) - LOGGED_SPECS)

    def _affected(self, record: ClusterRecord, known: list[HostRecord], names: Iterable[str]) -> list[HostRecord]:
        """Return the named hosts and those whose spec may have changed since the last call."""
        shared = [(peer_of(record.cluster, each), each.stage, each.joined) for each in known]
        for_workers = self._records.rollbacks, msgspec.structs.replace(record, **_NOT_FOR_WORKERS), shared
        wanted = self._written | dict.fromkeys(names)
        self._written = {}
        if (services := self._records.service_addresses()) is not self._services:
            before = self._addresses
            self._services = services
            self._addresses = by_node(services)
            moved = {each for each in {*before, *self._addresses} if before.get(each) != self._addresses.get(each)}
            wanted |= {host.name: None for host in self._records.hosts() if host.address in moved}
        if record != self._control_plane_inputs:
            wanted |= {each.name: None for each in known}
        self._control_plane_inputs = record
        if (for_workers, bootstrap_sample(record)) != self._worker_inputs:
            self._worker_inputs = for_workers, bootstrap_sample(record)
            return self._records.hosts()
        return list(filter(None, map(self._records.host, wanted)))

    def _store(
        self, record: ClusterRecord, known: list[HostRecord], hosts: list[HostRecord], forced: Collection[str]
    ) -> list[NodeSpec]:
        """Render the specs of `hosts`, and store and return those that changed."""
        has_copies = record.store_epoch and any(host.role == CONTROL_PLANE for host in hosts)
        copies = self._bundles.copies() if has_copies else {}
        listed = {each.name for each in known}
        alike: dict[bytes, NodeSpec] = {}
        changed = []
        for host in hosts:
            published = self._records.spec(host.name)
            anonymous = host if host.name in listed else msgspec.structs.replace(host, **_ANONYMOUS)
            has_bgp = record.cluster.bgp is not None or "bgp" in host.fields
            key = encode((anonymous, peers_of(cluster_of(record.cluster, host).bgp, host) if has_bgp else ()))
            if key not in alike:
                artifacts = self.artifacts(version_of(record, host), host)
                upcoming = self.artifacts(host.node_upgrade.version, host) if host.node_upgrade else ()
                alike[key] = render(
                    record, known, host, artifacts, upcoming, self._secret_digests(record, host), copies
                )
            rendered = msgspec.structs.replace(alike[key], node=node_of(record.cluster, host))
            version = rendered.cluster.kubernetes_version
            if not rendered.artifacts and published is not None and published.cluster.kubernetes_version == version:
                # The bundle is gone, but the agent needs its artifacts to repair drift.
                kept = artifacts_for(rendered.cluster, host, published.artifacts)
                rendered = msgspec.structs.replace(rendered, artifacts=kept)
            rendered = with_addresses(rendered, record, self._addresses.get(host.address, ()))
            if (spec := next_spec(published, rendered, force=host.name in forced)) is not None:
                self._records.put_spec(spec)
                changed.append(spec)
        return changed

    def spec(self, name: str) -> NodeSpec:
        """Return a host's published spec, and publish first if it has none.

        Raises Refused for an unknown host, and KubefortError if there is no cluster.
        """
        self._records.require_host(name)
        spec = self._records.spec(name)
        if spec is None:
            self._publish((name,))
            spec = self._records.spec(name)
        if spec is None:
            raise KubefortError(f"{name} has no desired state: there is no cluster")
        return spec

    def generation(self, name: str) -> int:
        """Return the generation of a host's published spec."""
        return self.spec(name).generation

    def bump_generation(self, name: str, above: int) -> None:
        """Republish a host's spec with a generation higher than both its current one and `above`."""
        spec = self.spec(name)
        self._records.put_spec(msgspec.structs.replace(spec, generation=max(spec.generation, above) + 1))

    def artifacts(self, version: str = "", host: HostRecord | None = None) -> tuple[Artifact, ...]:
        """Return the artifacts of a Kubernetes version (default: the cluster's), or () if its bundle is missing.

        With `host`, apply that host's component version overrides.
        """
        try:
            version = version or self._records.require_cluster().cluster.kubernetes_version
            return version_overrides.artifacts(self._bundles, version, host.overrides if host else {})
        except KubefortError:
            return ()

    def _secret_digests(self, record: ClusterRecord, host: HostRecord) -> dict[str, str]:
        """Return name → SHA-256 (hex) for each rotated secret that the host may fetch."""
        return {
            name: hashlib.sha256(self._pki.secret(name, versions)).hexdigest()
            for name, versions in key_versions.rotated_secrets(record, host).items()
            if may_fetch(host.role, name)
        }
