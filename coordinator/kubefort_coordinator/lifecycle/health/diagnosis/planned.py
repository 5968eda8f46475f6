"""Tell what a running operation does on purpose from a fault (docs/concepts/health.md).

Only the findings use this. Health gates and repairs read the hosts' reports, so they see every failure.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from kubefort import findings
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort.model.operations.phases import GATE
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from kubefort.model.text import format_names

from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.health.diagnosis.host_rows import Row

CHANGE_S = 300.0
"""How long after a new spec a host's components may be down. After that, the operation has overrun."""
DISCONNECTED_S = 900.0
"""The same in a phase that disconnects the agent, which may include the boot of a large server."""
_SYMPTOMS_SHOWN = 3

_OF_RESTART = frozenset(
    declared.id
    for declared in (
        findings.COMPONENT_UNHEALTHY,
        findings.CONVERGING,
        findings.NOT_CONVERGED,
        findings.NO_STATUS,
        findings.NODE_NOT_READY,
        findings.RUNTIME_UNHEALTHY,
        findings.PROXY_UNHEALTHY,
        findings.SERVICE_UNREACHABLE,
        findings.DNS_TIMEOUT,
        findings.DNS_FAILED,
        findings.BGP_NOT_RESPONDING,
    )
)
_OF_DISCONNECTION = frozenset(
    declared.id
    for declared in (
        findings.AGENT_DISCONNECTED,
        findings.AGENT_TIMEOUT,
        findings.HOST_UNREACHABLE,
        findings.HOST_REBOOTING,
    )
)
_OF_ONLY_CONTROL_PLANE = (findings.API_NOT_CHECKED.id, findings.SERVICE_UNREACHABLE.id, findings.ETCD_QUORUM_LOST.id)
"""These show anywhere in the cluster while its only control-plane host restarts."""


class _Change(NamedTuple):
    operation: OperationState
    phase: PhaseState
    disconnects: bool


class PlannedChanges:
    """The hosts that have a new spec from the running phase of an operation, and show no sign of a fault of their own.

    Args:
        operations: Their states with all phases, because a summary lacks the hosts of a batch.
    """

    def __init__(
        self, operations: Iterable[OperationState], rows: Sequence[Row], now: float, features: Sequence[Feature]
    ) -> None:
        self._changes: dict[str, _Change] = {}
        disconnecting_phases = {name for feature in features for name in feature.disconnecting_phases}
        changed_at = {row.name: row.changed_at for row in rows if row.changed_at is not None}
        for operation, phase in _running_phases(operations):
            disconnects = phase.name in disconnecting_phases
            earliest = max(phase.started, now - (DISCONNECTED_S if disconnects else CHANGE_S))
            for name in phase.batch or (phase.host,):
                if name in changed_at and earliest <= changed_at[name] <= now:
                    self._changes[name] = _Change(operation, phase, disconnects)
        control_planes = [row.name for row in rows if row.is_control_plane]
        self._only_control_plane = control_planes[0] if len(control_planes) == 1 else None

    def __contains__(self, host: object) -> bool:
        return host in self._changes

    def unexpected(self, problems: Iterable[Finding]) -> list[Finding]:
        """Return the findings that the changes do not explain on all of their hosts."""
        return [finding for finding in problems if not self._causing_hosts(finding)]

    def report(self, problems: Iterable[Finding]) -> Iterator[Finding]:
        """Yield one warning for each operation, in place of those findings that it explains."""
        symptoms_by_operation: dict[str, dict[str, list[str]]] = {}
        for finding in problems:
            for name in self._causing_hosts(finding):
                symptoms = symptoms_by_operation.setdefault(self._changes[name].operation.id, {})
                symptoms.setdefault(name, []).append(finding.message)
        for symptoms in symptoms_by_operation.values():
            hosts = tuple(symptoms)
            operation, phase, _ = self._changes[hosts[0]]
            changed = format_names(hosts) if len(hosts) > 1 else "the host"
            watch = fixes.inspect("kfctl", "operation", "watch", operation.id)
            yield findings.OPERATION_IN_PROGRESS.report(
                f"{operation.title} ({operation.id}) is changing {changed}",
                f"{phase.title}; meanwhile, {format_names(symptoms[hosts[0]], _SYMPTOMS_SHOWN)}",
                fixes=(fixes.wait("wait for the operation"), watch),
                hosts=hosts,
                subject=operation.kind,
            )

    def _causing_hosts(self, finding: Finding) -> tuple[str, ...]:
        """Return the hosts whose changes together explain a finding, or () if they do not."""
        only_host = self._only_control_plane
        if only_host is not None and only_host in self._changes and finding.reason in _OF_ONLY_CONTROL_PLANE:
            return (only_host,)
        is_explained = all(self._is_expected(finding.reason, name) for name in finding.hosts)
        return finding.hosts if is_explained else ()

    def _is_expected(self, reason: str, host: str) -> bool:
        change = self._changes.get(host)
        if change is None:
            return False
        return reason in _OF_RESTART or (change.disconnects and reason in _OF_DISCONNECTION)


def _running_phases(operations: Iterable[OperationState]) -> Iterator[tuple[OperationState, PhaseState]]:
    """Yield the running phases, except health gates, which change nothing."""
    for operation in operations:
        if operation.status != "running":
            continue
        for phase in operation.phases:
            if phase.status == "running" and phase.name != GATE:
                yield operation, phase
