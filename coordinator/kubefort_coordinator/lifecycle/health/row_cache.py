"""Keep a small row for each host, and rebuild it only if its sources have changed."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import kubefort
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model import document
from kubefort.model.reports.health import HostHealth
from kubefort.model.reports.overview import HostOverview
from kubefort.model.settings.cluster import CONTROL_PLANE, RunMode
from msgspec.structs import replace

from kubefort_coordinator.core.api.fleet_view import describe, fields_of_features, is_silent
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.service_addresses import by_node
from kubefort_coordinator.core.feature import installed_features
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord
from kubefort_coordinator.lifecycle.health.diagnosis import host_rows
from kubefort_coordinator.lifecycle.health.diagnosis.hosts import next_change


@dataclass(slots=True)
class _CachedRow:
    """A row that is valid from `since` until `until` (Unix times), for as long as `sources` are the same."""

    sources: tuple[object, ...]
    since: float
    until: float
    row: host_rows.Row


class RowCache:
    """Compares the sources of each row on every call, which is cheap and needs no notification of changes."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._cached_rows: dict[str, _CachedRow] = {}
        self._cluster: ClusterRecord | None = None
        self._service_nodes: frozenset[str] = frozenset()
        self._cached_run_modes: dict[object, dict[str, RunMode]] = {}
        self._shared_traits: dict[host_rows.Traits, host_rows.Traits] = {}

    def rows(self, answers: Mapping[str, HostHealth] | None = None) -> list[host_rows.Row]:
        """Return the rows of all hosts in enrolment order. Agents' `answers` replace what they reported earlier."""
        now = self._coordinator.clock()
        self._clear_caches_if_cluster_changed()
        hosts = self._coordinator.records.hosts()
        feature_fields = fields_of_features(self._coordinator, hosts)
        cached_rows = {}  # a new dictionary, so that removed hosts drop out
        rows = []
        for host in hosts:
            generation = self._generation_for_row(host.name)
            cached = self._current_row(host, now, generation, feature_fields.get(host.name))
            cached_rows[host.name] = cached
            if answers and host.name in answers:
                overview = _with_answer(self._describe(host, now, generation), answers[host.name])
                rows.append(self._build_row(overview, now))
            else:
                rows.append(cached.row)
        self._cached_rows = cached_rows
        return rows

    def _clear_caches_if_cluster_changed(self) -> None:
        """Forget all rows if the cluster record has changed, or the set of nodes that have Service addresses."""
        records = self._coordinator.records
        cluster = records.cluster()
        service_nodes = frozenset(by_node(records.service_addresses()))
        if (cluster, service_nodes) != (self._cluster, self._service_nodes):
            self._cluster = cluster
            self._service_nodes = service_nodes
            self._cached_rows = {}
            self._cached_run_modes = {}
            self._shared_traits = {}

    def _generation_for_row(self, name: str) -> int:
        """Return the generation of a host's spec, or 0 if there is no spec or no status to compare it with."""
        if self._cluster is None or self._coordinator.sessions.session(name).status is None:
            return 0
        return self._coordinator.publisher.generation(name)

    def _current_row(
        self, host: HostRecord, now: float, generation: int, feature_fields: dict[str, Any] | None
    ) -> _CachedRow:
        """Return the host's cached row if it is still valid, and otherwise a new one."""
        session = self._coordinator.sessions.session(host.name)
        diverged = self._coordinator.terms.diverged_fields(host.name)
        # The number of reports stands for the status, because a ping replaces the status but changes no row.
        reports = session.reports if session.status else None
        connection = (session.connections, is_silent(session), session.refused)
        sources = (host, reports, connection, generation, diverged, feature_fields)
        cached = self._cached_rows.get(host.name)
        if cached is not None and cached.sources == sources and cached.since <= now < cached.until:
            return cached
        overview = self._describe(host, now, generation)
        valid_until = next_change(overview, now)
        if host.certificate_not_after > now:  # the row also changes when the agent's certificate expires
            valid_until = min(valid_until, host.certificate_not_after)
        return _CachedRow(sources, since=now, until=valid_until, row=self._build_row(overview, now))

    def host(self, name: str, answer: HostHealth | None = None) -> HostOverview:
        """Return everything about one of the hosts that `rows` has just returned."""
        coordinator = self._coordinator
        generation = coordinator.publisher.generation(name) if self._cluster else 0
        overview = self._describe(coordinator.records.require_host(name), coordinator.clock(), generation)
        return _with_answer(overview, answer) if answer else overview

    def _build_row(self, host: HostOverview, now: float) -> host_rows.Row:
        """Return a host's row. Rows with equal traits share one object, to save memory."""
        row = host_rows.row_of(host, now, kubefort.__version__, installed_features(self._coordinator))
        return row._replace(traits=self._shared_traits.setdefault(row.traits, row.traits))

    def _describe(self, host: HostRecord, now: float, generation: int) -> HostOverview:
        modes = self._run_modes(host) if self._cluster else {}
        return describe(self._coordinator, self._cluster, host, now, generation=generation, modes=modes)

    def _run_modes(self, host: HostRecord) -> dict[str, RunMode]:
        """Return a host's run modes. Only one spec is read for all hosts that agree in what the modes depend on."""
        overrides = document.encode((host.run_modes, host.fields)) if host.run_modes or host.fields else None
        has_service_addresses = host.address in self._service_nodes
        key = (host.role == CONTROL_PLANE, host.stage, host.balancer, host.leaving, has_service_addresses, overrides)
        if key not in self._cached_run_modes:
            self._cached_run_modes[key] = run_modes(self._coordinator.publisher.spec(host.name))
        return self._cached_run_modes[key]


def _with_answer(host: HostOverview, answer: HostHealth) -> HostOverview:
    """Return the host with the results of a health check in place of what it reported earlier."""
    if host.status is None:
        return host
    checked_names = {condition.name for condition in answer.conditions}
    unchecked = [condition for condition in host.status.conditions if condition.name not in checked_names]
    # A probe that times out on a busy host says less than the report that the component has failed or exited.
    failed = {condition.name: condition for condition in host.status.conditions if condition.failed}
    checked = [
        failed.get(condition.name, condition) if condition.unknown else condition for condition in answer.conditions
    ]
    status = replace(
        host.status,
        conditions=(*checked, *unchecked),
        checks=answer.checks,
        vip=answer.vip,
        vip_unknown=answer.vip_unknown,
    )
    return replace(host, status=status)
