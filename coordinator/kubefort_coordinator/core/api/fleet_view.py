"""Describe the cluster and its hosts for overviews."""

from collections.abc import Iterable, Sequence
from typing import Any

import kubefort
from kubefort.errors import KubefortError
from kubefort.model.operations.operation import OperationState
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.settings.cluster import RunMode
from msgspec.structs import replace

from kubefort_coordinator.core.agents.sessions import AgentSession
from kubefort_coordinator.core.api import fleet_ca
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired import version_overrides
from kubefort_coordinator.core.desired.render import running_version
from kubefort_coordinator.core.feature import installed_features
from kubefort_coordinator.core.pki import external_ca
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord

SILENT_S = 3.0
"""A host whose kernel is this late has missed several TCP keepalives. Its connection ends only after 15 seconds."""


def is_silent(session: AgentSession) -> bool:
    """Return whether a host has stopped answering on the network, although its connection is still open."""
    return session.connections > 0 and session.kernel_overdue_s() >= SILENT_S


def describe(
    coordinator: Coordinator,
    cluster: ClusterRecord | None,
    host: HostRecord,
    now: float,
    *,
    generation: int,
    modes: dict[str, RunMode],
) -> HostOverview:
    """Return a host as the coordinator knows it now. The caller looks up what is costly: `generation` and `modes`."""
    session = coordinator.sessions.session(host.name)
    status = session.status
    has_fallen_silent = is_silent(session)
    open_upgrade = host.node_upgrade if host.node_upgrade and not host.node_upgrade.done else None
    feature_fields = fields_of_features(coordinator, (host,)).get(host.name, {})
    pending_settings = [*host.settings, *host.fields]
    if cluster and host.is_behind_pool(cluster.cluster):
        pending_settings.append("nodePools")
    return HostOverview(
        name=host.name,
        role=host.role,
        address=host.address,
        stage=host.stage,
        generation=generation,
        connected=session.connections > 0 and not has_fallen_silent,
        unreachable=has_fallen_silent,
        last_seen=session.last_seen,
        # Leave out the kubelet's files, which a host reports unredacted while it waits to be adopted.
        status=replace(status, kubelet=None) if status and status.kubelet else status,
        run_modes=modes,
        kubernetes_version=running_version(cluster, host) if cluster else "",
        upgrading_to=open_upgrade.version if open_upgrade else "",
        etcd_version=_member_version(coordinator, host),
        identity=host.identity(now),
        paused_until=host.paused_until,
        labels=host.node_labels,
        taints=host.node_taints,
        pool=host.pool_name,
        pending_settings=tuple(sorted(pending_settings)),
        refusal=session.refused,
        refused_hint=session.refused_hint,
        contested=host.contested,
        diverged=tuple(coordinator.terms.diverged_fields(host.name)),
        published=coordinator.publisher.published.get(host.name, 0.0),
        **feature_fields,
    )


def _member_version(coordinator: Coordinator, host: HostRecord) -> str:
    """Return the version of etcd that a host is told to run, or "" if it has no member or a bundle is missing."""
    if host.etcd is None:
        return ""
    try:
        version = coordinator.publisher.spec(host.name).running.cluster.kubernetes_version
        return version_overrides.etcd_version(coordinator.bundles, version, host.overrides)
    except KubefortError:
        return ""


def without_hosts(coordinator: Coordinator, operations: Iterable[OperationState]) -> Overview:
    """Return what is needed to judge the cluster. The caller adds the hosts."""
    record = coordinator.records.cluster()
    upgrade = record.upgrade if record else None
    open_upgrade = upgrade if upgrade and not upgrade.done else None
    overview = Overview(
        version=kubefort.__version__,
        time=coordinator.clock(),
        cluster=record.cluster if record else None,
        operations=tuple(operations),
        previous_version=upgrade.old if upgrade else "",
        etcd_version=_etcd_version(coordinator, record),
        upgrading_to=open_upgrade.new if open_upgrade else "",
        rolling_back=bool(open_upgrade and open_upgrade.rollback),
        unconfirmed=coordinator.records.is_unconfirmed(),
        operators_unconfirmed=coordinator.records.are_operators_unconfirmed(),
        newer_snapshot=record.newer_snapshot if record else "",
        data_problem=record.data_problem if record else "",
        removed_endpoint=record.removed_endpoint if record else "",
        store=coordinator.store_kind,
        address=coordinator.records.settings().address,
        moved=coordinator.records.settings().moved,
        csrs=external_ca.pending_csrs(coordinator.records),
        fleet_cas=fleet_ca.certificates(coordinator),
    )
    for feature in installed_features(coordinator):
        overview = feature.describe_cluster(coordinator, overview)
    return overview


def _etcd_version(coordinator: Coordinator, record: ClusterRecord | None) -> str:
    """Return the version of etcd in the cluster's bundles, or "" if etcd is external or a bundle is missing."""
    if record is None or record.cluster.external_etcd:
        return ""
    try:
        return version_overrides.etcd_version(coordinator.bundles, record.cluster.kubernetes_version, record.overrides)
    except KubefortError:
        return ""


def fields_of_features(coordinator: Coordinator, hosts: Sequence[HostRecord]) -> dict[str, dict[str, Any]]:
    """Return host name → the fields of HostOverview that features fill in."""
    fields_by_host: dict[str, dict[str, Any]] = {}
    for feature in installed_features(coordinator):
        for name, fields in feature.describe_hosts(coordinator, hosts).items():
            fields_by_host.setdefault(name, {}).update(fields)
    return fields_by_host
