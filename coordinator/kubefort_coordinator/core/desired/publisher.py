"""Change the cluster and host records, and publish the resulting NodeSpecs in the same transaction."""

import contextlib
import hashlib
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Set
from typing import Unpack

import msgspec
from kubefort.errors import KubefortError
from kubefort.model.document import Document, encode
from kubefort.model.hosts.spec import Artifact, NodeSpec, Stage
from kubefort.model.hosts.status import Facts
from kubefort.model.network.bgp import peers_of
from kubefort.model.network.service_addresses import ServiceAddress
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
from kubefort_coordinator.core.state.records.host_part import HostPart
from kubefort_coordinator.core.util import mappings
from kubefort_coordinator.core.util.notifier import Notifier

LOG = log.get("coordinator")
LOGGED_SPECS = 20
"""The most specs of one publication that get a line in the log."""

_CONTROL_PLANE_FIELDS = (
    "expected",
    "bootstrapped",
    "node_metadata",
    "overrides",
    "upgrade",
    "restarts",
    "health_baseline",
    "vip_keys",
    "vip_send_key",
    "vip_auth",
    "vip_holder",
    "vip_rotated",
    "other_vips",
    "renew_before",
    "etcd_token",
    "restored",
    "unconfirmed",
    "operators_unconfirmed",
    "reverted_term",
    "endpoint_sans",
    "revision",
    "revision_time",
    "data_id",
    "data_problem",
    "newer_snapshot",
    "data_accepted",
    "core_objects",
    "refused_writes",
)
"""The ClusterRecord fields that no worker's spec depends on."""
_CONTROL_PLANE_DEFAULTS = {name: getattr(ClusterRecord(Cluster(""), ""), name) for name in _CONTROL_PLANE_FIELDS}

_HOST_IDENTITY_DEFAULTS = {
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
    "parts": {},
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
        self._written: dict[str, None] = {}  # an ordered set: the hosts that were written since the last publication
        # What else the specs were last rendered from. With `_worker_inputs` None, all are rendered the next time.
        self._worker_inputs: object = None
        self._control_plane_inputs: object = None
        self._service_addresses: tuple[ServiceAddress, ...] = ()
        self._addresses_by_node: dict[str, list[ServiceAddress]] = {}

    def notifier(self, host: str) -> Notifier:
        """Return the notifier for one host's record and spec, so that a change wakes one stream and not hundreds."""
        if host not in self._notifiers:
            self._notifiers[host] = Notifier()
        return self._notifiers[host]

    def keep_only(self, hosts: Set[str]) -> None:
        """Drop the notifiers of all other hosts. The deletion of a host's record has ended its stream."""
        mappings.keep_only(hosts, self._notifiers)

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

    def update_part[D: Document | None](self, name: str, part: HostPart[D], value: D) -> None:
        """Set one part of a host's record, like `update_host`."""
        self.update_host(name, parts=part.put(self._records.require_host(name), value).parts)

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
        """Render and store the specs of the named hosts, and of those that a write has affected."""
        record = self._records.cluster()
        if record is None:
            return
        peers = self._possible_peers(record)
        try:
            with self._records.transaction():
                hosts = self._take_affected_hosts(record, peers, names)
                changed_specs = self._store_specs(record, peers, hosts, forced)
        except BaseException:
            self._worker_inputs = None  # the affected hosts are forgotten by now, so render all hosts the next time
            raise
        now = time.time()
        for spec in changed_specs:
            self.published[spec.node.name] = now
        for spec in changed_specs[:LOGGED_SPECS]:
            LOG.info("spec published", host=spec.node.name, generation=spec.generation, stage=spec.stage)
        if len(changed_specs) > LOGGED_SPECS:
            LOG.info("more specs published", hosts=len(changed_specs) - LOGGED_SPECS)

    def _possible_peers(self, record: ClusterRecord) -> list[HostRecord]:
        """Return the hosts that other hosts' specs can name: the control-plane hosts, and the bootstrap's sample."""
        peers = list(self._records.control_plane_hosts())
        for name in bootstrap_sample(record):
            host = self._records.host(name)
            if host is not None and host.role != CONTROL_PLANE:
                peers.append(host)
        return peers

    def _take_affected_hosts(
        self, record: ClusterRecord, peers: list[HostRecord], names: Iterable[str]
    ) -> list[HostRecord]:
        """Return the named hosts and those whose spec may have changed since the last call, and forget the changes."""
        worker_inputs = self._current_worker_inputs(record, peers)
        affected_names = [*self._written, *names]
        self._written = {}
        affected_names += self._take_hosts_with_changed_services()
        # Any change of the cluster's record affects the peers. A change of what workers depend on affects all hosts.
        if record != self._control_plane_inputs:
            affected_names += [peer.name for peer in peers]
        self._control_plane_inputs = record
        if worker_inputs != self._worker_inputs:
            self._worker_inputs = worker_inputs
            return self._records.hosts()
        hosts = [self._records.host(name) for name in dict.fromkeys(affected_names)]
        return [host for host in hosts if host is not None]

    def _current_worker_inputs(self, record: ClusterRecord, peers: list[HostRecord]) -> object:
        """Return everything that the specs of all workers depend on, as a value that is only compared."""
        record_for_workers = msgspec.structs.replace(record, **_CONTROL_PLANE_DEFAULTS)
        peer_states = [(peer_of(record.cluster, peer), peer.stage, peer.joined) for peer in peers]
        return self._records.rollbacks, record_for_workers, peer_states, bootstrap_sample(record)

    def _take_hosts_with_changed_services(self) -> list[str]:
        """Return the names of the hosts whose Service addresses have changed since the last call."""
        service_addresses = self._records.service_addresses()
        if service_addresses is self._service_addresses:  # the records return the same object until it is written
            return []
        before = self._addresses_by_node
        after = by_node(service_addresses)
        self._service_addresses = service_addresses
        self._addresses_by_node = after
        return [host.name for host in self._records.hosts() if before.get(host.address) != after.get(host.address)]

    def _store_specs(
        self, record: ClusterRecord, peers: list[HostRecord], hosts: list[HostRecord], forced: Collection[str]
    ) -> list[NodeSpec]:
        """Render the specs of `hosts`, and store and return those that changed."""
        # With a replicated coordinator, each control-plane host keeps a copy of the bundles.
        needs_bundle_copies = record.store_epoch and any(host.role == CONTROL_PLANE for host in hosts)
        bundle_copies = self._bundles.copies() if needs_bundle_copies else {}
        peer_names = {peer.name for peer in peers}
        # Hosts whose specs differ only in `node` share one rendered spec, as a template.
        templates: dict[bytes, NodeSpec] = {}
        changed_specs = []
        for host in hosts:
            published = self._records.spec(host.name)
            key = _template_key(record, host, is_peer=host.name in peer_names)
            if key not in templates:
                templates[key] = self._render(record, peers, host, bundle_copies)
            rendered = msgspec.structs.replace(templates[key], node=node_of(record.cluster, host))
            rendered = _with_kept_artifacts(rendered, published, host)
            rendered = with_addresses(rendered, record, self._addresses_by_node.get(host.address, ()))
            spec = next_spec(published, rendered, force=host.name in forced)
            if spec is not None:
                self._records.put_spec(spec)
                changed_specs.append(spec)
        return changed_specs

    def _render(
        self,
        record: ClusterRecord,
        peers: list[HostRecord],
        host: HostRecord,
        bundle_copies: Mapping[str, tuple[Artifact, ...]],
    ) -> NodeSpec:
        artifacts = self.artifacts(version_of(record, host), host)
        upcoming = self.artifacts(host.node_upgrade.version, host) if host.node_upgrade else ()
        secrets = self._secret_digests(record, host)
        return render(record, peers, host, artifacts, upcoming, secrets=secrets, bundles=bundle_copies)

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

    def artifacts(self, version: str | None = None, host: HostRecord | None = None) -> tuple[Artifact, ...]:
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


def _template_key(record: ClusterRecord, host: HostRecord, *, is_peer: bool) -> bytes:
    """Return a key that is equal for hosts whose specs differ only in `node`, so that they are rendered once."""
    relevant_fields = host if is_peer else msgspec.structs.replace(host, **_HOST_IDENTITY_DEFAULTS)
    has_bgp = record.cluster.bgp is not None or "bgp" in host.fields
    bgp_peers = peers_of(cluster_of(record.cluster, host).bgp, host) if has_bgp else ()
    return encode((relevant_fields, bgp_peers))


def _with_kept_artifacts(rendered: NodeSpec, published: NodeSpec | None, host: HostRecord) -> NodeSpec:
    """Return the spec with the published artifacts if its bundle is gone. The agent needs them to repair drift."""
    if rendered.artifacts or published is None:
        return rendered
    if published.cluster.kubernetes_version != rendered.cluster.kubernetes_version:
        return rendered
    return msgspec.structs.replace(rendered, artifacts=artifacts_for(rendered.cluster, host, published.artifacts))
