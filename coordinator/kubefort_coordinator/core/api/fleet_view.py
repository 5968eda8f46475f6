"""Describe the cluster and its hosts for overviews. A host's small row is rebuilt only if its sources have changed."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import kubefort
from kubefort.diagnosis import host_rows
from kubefort.diagnosis.hosts import next_change
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model import document
from kubefort.model.operations.operation import OperationState
from kubefort.model.reports.health import HostHealth
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.settings.cluster import CONTROL_PLANE, RunMode
from msgspec.structs import replace

from kubefort_coordinator.core.api import fleet_ca
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import running_version
from kubefort_coordinator.core.desired.service_addresses import by_node
from kubefort_coordinator.core.feature import installed_features
from kubefort_coordinator.core.pki import external_ca
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord


@dataclass(slots=True)
class _CachedRow:
    """A row that is valid from `since` until `until` (Unix times), for as long as `sources` are the same."""

    sources: tuple[object, ...]
    since: float
    until: float
    row: host_rows.Row


class FleetView:
    """Compares the sources of each row on every call, which is cheap and needs no notification of changes."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._entries: dict[str, _CachedRow] = {}
        self._cluster: ClusterRecord | None = None
        self._holders: frozenset[str] = frozenset()
        self._modes: dict[object, dict[str, RunMode]] = {}
        self._traits: dict[host_rows.Traits, host_rows.Traits] = {}

    def rows(self, answers: Mapping[str, HostHealth] | None = None) -> list[host_rows.Row]:
        """Return the rows of all hosts in enrolment order. Agents' `answers` replace what they reported earlier."""
        coordinator = self._coordinator
        now = self._coordinator.clock()
        cluster = coordinator.records.cluster()
        holders = frozenset(by_node(coordinator.records.service_addresses()))
        if (cluster, holders) != (self._cluster, self._holders):
            self._cluster = cluster
            self._holders = holders
            self._entries = {}
            self._modes = {}
            self._traits = {}
        entries = {}
        rows = []
        hosts = coordinator.records.hosts()
        added = _of_features(coordinator, hosts)
        for host in hosts:
            name = host.name
            session = coordinator.sessions.session(name)
            entry = self._entries.get(name)
            generation = coordinator.publisher.generation(name) if cluster and session.status else 0
            diverged = coordinator.terms.diverged_fields(name)
            reports = session.reports if session.status else None  # a ping replaces the status, but changes no row
            sources = host, reports, session.connections, session.refused, generation, diverged, added.get(name)
            if entry is None or entry.sources != sources or not entry.since <= now < entry.until:
                seen = self._describe(host, now, generation)
                expiry = host.certificate_not_after if host.certificate_not_after > now else math.inf
                entry = _CachedRow(sources, now, min(expiry, next_change(seen, now)), self._row(seen, now))
            entries[name] = entry
            if answers and name in answers:
                rows.append(self._row(_with_answer(self._describe(host, now, generation), answers[name]), now))
            else:
                rows.append(entry.row)
        self._entries = entries
        return rows

    def host(self, name: str, answer: HostHealth | None = None) -> HostOverview:
        """Return everything about one of the hosts that `rows` has just returned."""
        coordinator = self._coordinator
        generation = coordinator.publisher.generation(name) if self._cluster else 0
        seen = self._describe(coordinator.records.require_host(name), coordinator.clock(), generation)
        return _with_answer(seen, answer) if answer else seen

    def _row(self, host: HostOverview, now: float) -> host_rows.Row:
        row = host_rows.row_of(host, now, kubefort.__version__)
        return row._replace(traits=self._traits.setdefault(row.traits, row.traits))

    def _describe(self, host: HostRecord, now: float, generation: int) -> HostOverview:
        modes = self._run_modes(host) if self._cluster else {}
        return describe(self._coordinator, self._cluster, host, now, generation, modes)

    def _run_modes(self, host: HostRecord) -> dict[str, RunMode]:
        """Read one spec for all hosts that agree in everything on which the run modes depend."""
        own = document.encode((host.run_modes, host.fields)) if host.run_modes or host.fields else b""
        key = host.role == CONTROL_PLANE, host.stage, host.balancer, host.leaving, host.address in self._holders, own
        if key not in self._modes:
            self._modes[key] = run_modes(self._coordinator.publisher.spec(host.name))
        return self._modes[key]


def describe(
    coordinator: Coordinator,
    cluster: ClusterRecord | None,
    host: HostRecord,
    now: float,
    generation: int,
    modes: dict[str, RunMode],
) -> HostOverview:
    """Return a host as the coordinator knows it now. The caller looks up what is costly: `generation` and `modes`."""
    session = coordinator.sessions.session(host.name)
    status = session.status
    return HostOverview(
        name=host.name,
        role=host.role,
        address=host.address,
        stage=host.stage,
        generation=generation,
        connected=session.connections > 0,
        last_seen=session.last_seen,
        status=replace(status, kubelet=None) if status and status.kubelet else status,
        run_modes=modes,
        kubernetes_version=running_version(cluster, host) if cluster else "",
        upgrading_to=host.node_upgrade.version if host.node_upgrade and not host.node_upgrade.done else "",
        identity=host.identity(now),
        paused_until=host.paused_until,
        labels=host.labels,
        taints=host.taints,
        pending_settings=tuple(sorted((*host.settings, *host.fields))),
        refusal=session.refused,
        refused_hint=session.refused_hint,
        contested=host.contested,
        diverged=tuple(coordinator.terms.diverged_fields(host.name)),
        reboot_unresolved=host.reboot.is_unresolved(status),
        published=coordinator.publisher.published.get(host.name, 0.0),
        **_of_features(coordinator, (host,)).get(host.name, {}),
    )


def without_hosts(coordinator: Coordinator, operations: Iterable[OperationState]) -> Overview:
    """Return what is needed to judge the cluster. `host_rows.with_hosts` adds the hosts."""
    record = coordinator.records.cluster()
    overview = Overview(
        version=kubefort.__version__,
        time=coordinator.clock(),
        cluster=record.cluster if record else None,
        operations=tuple(operations),
        previous_version=record.upgrade.old if record and record.upgrade else "",
        upgrading_to=record.upgrade.new if record and record.upgrade and not record.upgrade.done else "",
        rolling_back=bool(record and record.upgrade and record.upgrade.rollback and not record.upgrade.done),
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
    for each in installed_features(coordinator):
        overview = each.describe_cluster(coordinator, overview)
    return overview


def _of_features(coordinator: Coordinator, hosts: Sequence[HostRecord]) -> dict[str, dict[str, Any]]:
    """Return host name → the fields of HostOverview that features fill in."""
    found: dict[str, dict[str, Any]] = {}
    for each in installed_features(coordinator):
        for name, fields in each.describe_hosts(coordinator, hosts).items():
            found.setdefault(name, {}).update(fields)
    return found


def _with_answer(host: HostOverview, answer: HostHealth) -> HostOverview:
    if host.status is None:
        return host
    checked = {condition.name for condition in answer.conditions}
    conditions = (
        *answer.conditions,
        *(condition for condition in host.status.conditions if condition.name not in checked),
    )
    status = replace(host.status, conditions=conditions, checks=answer.checks)
    return replace(host, status=replace(status, vip=answer.vip, vip_unknown=answer.vip_unknown))
