"""Decide which bundles a coordinator keeps. Each is named by its Kubernetes version.

An etcd snapshot keeps no bundle: its restore uses the etcd that the cluster runs now, and changes no version.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from kubefort.kubeadm.upgrades import sort_key
from kubefort.model.releases.bundle import Manifest
from kubefort.model.settings.addons import HELM
from kubefort.model.versions import parse

from kubefort_coordinator.core.desired.render import version_of
from kubefort_coordinator.core.desired.version_overrides import etcd_sort_key, runtime_sort_key
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord

Reason = Literal["running", "upgrade", "rollback", "host", "component", "operation", "backup", "newer", "helm", "added"]
"""Why a bundle is kept. docs/concepts/data-retention.md explains each."""


@dataclass(frozen=True)
class BundleUsers:
    """Everything that can need a bundle.

    Attributes:
        of_operations: The bundles that operations name which are queued, run, or can be resumed.
        of_backup: The bundles that a restore of the newest backup asks for.
        just_added: The bundles that an operator has just added, and may be about to use.
        has_helm_releases: Whether a chart is installed. Its removal needs helm when cluster.yaml no longer lists it.
    """

    record: ClusterRecord
    hosts: Sequence[HostRecord] = ()
    of_operations: frozenset[str] = field(default_factory=frozenset)
    of_backup: frozenset[str] = field(default_factory=frozenset)
    just_added: frozenset[str] = field(default_factory=frozenset)
    has_helm_releases: bool = False


def kept(users: BundleUsers, stored: Mapping[str, Manifest]) -> dict[str, list[Reason]]:
    """Return version → why the bundle is kept, for each bundle that must not be deleted, even if it is not stored.

    `stored` must include the bundle of the cluster's version.
    """
    reasons_by_version: dict[str, list[Reason]] = {}
    for version, reason in _uses(users, stored):
        reasons = reasons_by_version.setdefault(version, [])
        if reason not in reasons:
            reasons.append(reason)
    return reasons_by_version


def _uses(users: BundleUsers, stored: Mapping[str, Manifest]) -> Iterator[tuple[str, Reason]]:
    record = users.record
    running = record.cluster.kubernetes_version
    yield running, "running"
    if record.upgrade is not None:
        yield record.upgrade.old, "rollback"
        if not record.upgrade.done:
            yield record.upgrade.new, "upgrade"
    for version in record.overrides.values():
        yield version, "component"
    for host in users.hosts:
        yield from _uses_of_host(record, host)
    for version in users.of_operations:
        yield version, "operation"
    for version in users.of_backup:
        yield version, "backup"
    for version in _newer_bundles(record, stored):
        yield version, "newer"
    if helm_bundle := _other_bundle_for_helm(users, stored):
        yield helm_bundle, "helm"
    for version in users.just_added:
        yield version, "added"


def _uses_of_host(record: ClusterRecord, host: HostRecord) -> Iterator[tuple[str, Reason]]:
    """Yield the bundles of a host, such as one that was off during an upgrade. It repairs its files from them."""
    version = version_of(record, host)
    if version != record.cluster.kubernetes_version:
        yield version, "host"
    if host.node_upgrade is not None:
        yield host.node_upgrade.version, "upgrade"
    for version in host.overrides.values():
        yield version, "component"
    # A change that has yet to prove healthy can be reverted to these.
    earlier_overrides = host.attempt.previous.get("overrides") if host.attempt else None
    if isinstance(earlier_overrides, dict):
        for version in earlier_overrides.values():
            yield version, "component"


def _newer_bundles(record: ClusterRecord, stored: Mapping[str, Manifest]) -> Iterator[str]:
    """Yield the bundles to which an operator can still upgrade Kubernetes, etcd, or containerd and runc.

    The version alone does not tell: a bundle for an intermediate etcd is named after an earlier Kubernetes release.
    """
    running = record.cluster.kubernetes_version
    newest_etcd = max(map(_etcd_order, _providers("etcd", record, stored)))
    newest_runtime = max(map(_runtime_order, _providers("containerd", record, stored)))
    # If the cluster's bundles have no containerd, every old bundle that has one would count as newer forever.
    newest_containerd, _newest_runc = newest_runtime
    for version, manifest in stored.items():
        has_newer_kubernetes = _release_order(version) > _release_order(running)
        has_newer_etcd = _etcd_order(manifest) > newest_etcd
        has_newer_runtime = bool(newest_containerd) and _runtime_order(manifest) > newest_runtime
        if has_newer_kubernetes or has_newer_etcd or has_newer_runtime:
            yield version


def _providers(component: str, record: ClusterRecord, stored: Mapping[str, Manifest]) -> list[Manifest]:
    """Return the bundles from which the cluster can take a component: its own, and that of the component's override."""
    providers = [stored[record.cluster.kubernetes_version]]
    override = record.overrides.get(component)
    if override is not None and override in stored:
        providers.append(stored[override])
    return providers


def _etcd_order(manifest: Manifest) -> tuple[int, ...]:
    return etcd_sort_key(manifest.etcd_version)


def _runtime_order(manifest: Manifest) -> list[tuple[int, ...]]:
    return runtime_sort_key(tuple(entry.artifact for entry in manifest.artifacts))


def _other_bundle_for_helm(users: BundleUsers, stored: Mapping[str, Manifest]) -> str | None:
    """Return the newest bundle with helm, if the cluster has add-ons and its own bundle has no helm."""
    cluster = users.record.cluster
    if not cluster.all_addons and not users.has_helm_releases:
        return None
    with_helm = [version for version, manifest in stored.items() if _has_helm(manifest)]
    if cluster.kubernetes_version in with_helm:
        return None
    return max(with_helm, key=_release_order, default=None)


def _has_helm(manifest: Manifest) -> bool:
    return any(artifact.kind == "binary" and artifact.name == HELM for artifact in manifest.artifacts)


def _release_order(version: str) -> tuple[object, ...]:
    return sort_key(parse(version))
