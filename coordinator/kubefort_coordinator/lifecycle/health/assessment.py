"""Judge the cluster from what the coordinator already knows, one host at a time, for a caller that must not block."""

from collections.abc import Iterable

import kubefort
from kubefort.model.operations.operation import OperationState
from kubefort.model.reports.fleet import NO_HOSTS
from kubefort.model.reports.health import ClusterHealth, Finding
from kubefort.model.reports.overview import HostOverview, Overview
from msgspec.structs import replace

from kubefort_coordinator.core.api import fleet_view
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import controller
from kubefort_coordinator.core.feature import installed_features
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.health.cluster import Background
from kubefort_coordinator.lifecycle.health.connectivity import reporting
from kubefort_coordinator.lifecycle.health.diagnosis import host_rows
from kubefort_coordinator.lifecycle.health.diagnosis.cluster import diagnose
from kubefort_coordinator.lifecycle.health.diagnosis.planned import PlannedChanges


class Assessment:
    """Call `examine` for each host, and then `conclude`. Neither runs a check."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._features = installed_features(coordinator)
        self._hosts: dict[str, HostOverview] = {}
        self._rows: list[host_rows.Row] = []

    def examine(self, record: HostRecord, now: float) -> tuple[HostOverview, tuple[Finding, ...]]:
        """Return a host, without its run modes, and the findings about it."""
        coordinator = self._coordinator
        cluster = coordinator.records.cluster()
        generation = coordinator.publisher.generation(record.name) if cluster else 0
        host = fleet_view.describe(coordinator, cluster, record, now, generation=generation, modes={})
        row = host_rows.row_of(host, now, kubefort.__version__, self._features)
        self._hosts[host.name] = host
        self._rows.append(row)
        return replace(host, state=row.state), row.findings

    def conclude(self, operations: Iterable[OperationState]) -> tuple[Overview, tuple[Finding, ...]]:
        """Return an overview that describes only the control-plane hosts, and all findings, including the advice."""
        overview = fleet_view.without_hosts(self._coordinator, operations)
        overview, _ = host_rows.with_hosts(overview, self._rows, NO_HOSTS, self._hosts.__getitem__)
        overview = replace(overview, health=self._background_health())
        planned = PlannedChanges(overview.operations, self._rows, overview.time, self._features)
        overview = diagnose(overview, self._rows, self._hosts.__getitem__, self._features, planned)
        return overview, (*(overview.findings or ()), *overview.advice)

    def _background_health(self) -> ClusterHealth:
        """Return the problems that the checks in the background have found."""
        coordinator = self._coordinator
        pod_problems = reporting.problems(reporting.current(coordinator), coordinator.monotonic(), unchecked=False)
        api_problems = coordinator.memory(Background).api_problems
        return ClusterHealth((*api_problems, *pod_problems, *controller.problems(coordinator)))
