"""Change the cluster and host records, and publish the resulting NodeSpecs in the same transaction."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Collection, Iterable, Iterator
from typing import TYPE_CHECKING

import msgspec
from kubefort.errors import KubefortError
from kubefort.model.spec import Artifact, NodeSpec, Stage
from kubefort.system import log

from kubefort_coordinator.artifacts.bundles import Bundles
from kubefort_coordinator.desired import key_versions, version_overrides
from kubefort_coordinator.desired.render import next_spec, reaches, render, shared_peers, version_of
from kubefort_coordinator.desired.service_addresses import by_node, with_addresses
from kubefort_coordinator.pki.keystore import Pki, may_fetch
from kubefort_coordinator.state.records import ClusterRecord, HostRecord, Records
from kubefort_coordinator.state.records.changes import HOST_LOCAL_FIELDS, ClusterChanges, HostChanges
from kubefort_coordinator.util.notifier import Notifier

if TYPE_CHECKING:
    from typing_extensions import Unpack

LOG = log.get("coordinator")


class Publisher:
    """Keep each host's published spec consistent with the records. Call `invalidate` after every write to them."""

    def __init__(self, records: Records, bundles: Bundles, pki: Pki) -> None:
        self._records = records
        self._bundles = bundles
        self._pki = pki
        self._depth = 0
        self._generations: dict[str, int] = {}
        self._notifiers: dict[str, Notifier] = {}

    def notifier(self, host: str) -> Notifier:
        """Return the notifier for one host's record and spec, so that a change wakes one stream and not hundreds."""
        return self._notifiers.setdefault(host, Notifier())

    def invalidate(self, kind: str, name: str) -> None:
        """Handle a write to the store: for a host or a spec, drop the cached generation and wake the host's stream."""
        if kind in ("host", "spec"):
            self._generations.pop(name, None)
            if name in self._notifiers:
                self._notifiers[name].notify()

    @contextlib.contextmanager
    def transaction(self, *only: str) -> Iterator[None]:
        """Commit the enclosed changes together with the resulting specs, or roll everything back on an exception.

        Transactions nest, and only the outermost one publishes. If it names hosts, only their specs are rendered: the
        caller guarantees that the changes affect no other host.
        """
        self._depth += 1
        try:
            with self._records.transaction():
                yield
                if self._depth == 1:
                    self.publish(only=only)
        except BaseException:
            self._generations.clear()  # The cache may hold generations that were rolled back.
            raise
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
            only = (name,) if changes.keys() <= HOST_LOCAL_FIELDS else ()
            with self.transaction(*only):
                self._records.put_host(changed)

    def advance_stage(self, name: str, stage: Stage) -> None:
        """Set a host's desired stage to `stage`, unless it is already at that stage or a later one."""
        if not reaches(self._records.require_host(name), stage):
            self.update_host(name, stage=stage)

    def publish(self, force: Iterable[str] = (), only: Collection[str] = ()) -> None:
        """Render the specs of all hosts, or of those in `only`, and store each changed one with the next generation.

        Hosts in `force` get the next generation even if their spec is unchanged. Does nothing without a cluster.
        """
        record = self._records.cluster()
        if record is None:
            return
        hosts, forced = self._records.hosts(), set(force)
        copies = self._bundles.copies() if record.store_epoch else {}
        known = shared_peers(record.cluster, hosts)
        addresses = by_node(self._records.service_addresses())
        with self._records.transaction():
            for host in hosts:
                if only and host.name not in only:
                    continue
                published, version = self._records.spec(host.name), version_of(record, host)
                artifacts = self.artifacts(version, host)
                if not artifacts and published is not None and published.cluster.kubernetes_version == version:
                    artifacts = published.artifacts  # The bundle is gone, but the agent needs these to repair drift.
                upcoming = self.artifacts(host.node_upgrade.version, host) if host.node_upgrade else ()
                rendered = render(record, known, host, artifacts, upcoming, self._secret_digests(record, host), copies)
                rendered = with_addresses(rendered, record, addresses.get(host.address, ()))
                spec = next_spec(published, rendered, force=host.name in forced)
                if spec is not None:
                    self._records.put_spec(spec)
                    LOG.info("spec published", host=host.name, generation=spec.generation, stage=spec.stage)

    def spec(self, name: str) -> NodeSpec:
        """Return a host's published spec, and publish first if it has none.

        Raises Refused for an unknown host, and KubefortError if there is no cluster.
        """
        self._records.require_host(name)
        spec = self._records.spec(name)
        if spec is None:
            self.publish()
            spec = self._records.spec(name)
        if spec is None:
            raise KubefortError(f"{name} has no desired state: there is no cluster")
        return spec

    def generation(self, name: str) -> int:
        """Return the generation of a host's published spec. It is cached, because phases poll it for every host."""
        generation = self._generations.get(name)
        if generation is None:
            generation = self._generations[name] = self.spec(name).generation
        return generation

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
