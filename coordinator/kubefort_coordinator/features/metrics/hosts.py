"""The samples of one host. A healthy worker has six, and nothing that a host reports can add series without limit."""

import re
from collections.abc import Container, Iterable, Iterator

import kubefort
from kubefort import findings
from kubefort.kubeadm.names import BALANCERS, CONTROL_PLANE_COMPONENTS
from kubefort.model.hosts.status import NodeStatus
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import HostOverview
from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.metrics import catalog
from kubefort_coordinator.features.metrics.catalog import MetricSample

OTHER = "other"
COMPONENTS = frozenset({*CONTROL_PLANE_COMPONENTS, *BALANCERS, "kubelet", "kube-proxy", "containerd", "docker"})
MAX_VERSIONS = 16
_VERSION = re.compile(r"[0-9]{1,4}\.[0-9]{1,4}\.[0-9]{1,4}[0-9A-Za-z.+~-]{0,24}")
_HAVE_OTHER_METRICS = frozenset(
    {
        findings.COMPONENT_UNHEALTHY.id,
        findings.NOT_CONVERGED.id,
        findings.SERVED_CERTIFICATE_EXPIRING.id,
        findings.BGP_SESSION_DOWN.id,
    }
)
_LABELLED_CHECKS = frozenset(
    {
        findings.LOCAL_DNS_FAILED.id,
        findings.SERVICE_UNREACHABLE.id,
        findings.PROXY_UNHEALTHY.id,
        findings.RUNTIME_UNHEALTHY.id,
        findings.CONTAINERD_CONFIG.id,
    }
)
_LABELLED_AS = {findings.UNKNOWN_FINDING.id: findings.HOST_CHECK_FAILED.id}
_DNS_CHECKS = frozenset({findings.DNS_TIMEOUT.id, findings.DNS_FAILED.id})
"""Whether these are errors depends on the state of CoreDNS, which a scrape does not read."""


class Versions:
    """The agent versions that may be label values: the first MAX_VERSIONS well-formed ones that this process saw."""

    def __init__(self) -> None:
        self._allowed = {kubefort.__version__}

    def label(self, version: str) -> str:
        """Return the label value for a version: itself, or OTHER if it is malformed or there are too many."""
        if not version or version in self._allowed:
            return version
        if len(self._allowed) < MAX_VERSIONS and _VERSION.fullmatch(version):
            self._allowed.add(version)
            return version
        return OTHER


def samples(
    host: HostOverview,
    problems: Iterable[Finding],
    record: HostRecord,
    *,
    drift_repairs: int,
    versions: Versions,
    now: float,
) -> Iterator[MetricSample]:
    """Yield the samples of a host. The last report of a disconnected host counts only for version and certificates.

    The arguments of `sample` are the value and then the label values. A metric that only flags a state has the
    value 1, and is absent otherwise.
    """
    status = host.status
    agent_version = versions.label(status.version) if status else ""
    yield catalog.HOST.sample(1, host.name, host.role, host.kubernetes_version, agent_version)
    yield catalog.CONNECTED.sample(host.connected, host.name)
    yield catalog.DRIFT.sample(drift_repairs, host.name)
    if expiry := _earliest_expiry(record, status):
        yield catalog.EXPIRY.sample(expiry, host.name)
    if host.paused_until > now:
        yield catalog.PAUSED.sample(1, host.name)
    if host.power and host.power.absence:
        yield catalog.AWAY.sample(1, host.name, host.power.absence)
    if host.connected:
        if status is not None:
            yield from _status_samples(host, status)
        for reason in sorted(_error_reasons(problems, status, record)):
            yield catalog.ERROR.sample(1, host.name, reason)
    elif host.last_seen:
        yield catalog.LAST_SEEN.sample(host.last_seen, host.name)


def _earliest_expiry(record: HostRecord, status: NodeStatus | None) -> float | None:
    """Return when the first of a host's certificates expires, or None if no expiry is known."""
    expiries = [record.certificate_not_after]
    if status is not None:
        for certificate in status.certificates:
            expiries += [certificate.not_after, certificate.served_not_after]
    return min((expiry for expiry in expiries if expiry > 0), default=None)  # 0 stands for unknown


def bgp_samples(host: HostOverview, peers: Container[str]) -> Iterator[MetricSample]:
    """Yield the samples of a host's BGP sessions. Only the configured `peers` can be label values."""
    status = host.status.bgp if host.connected and host.status else None
    if status is None or status.unknown:
        return
    yield catalog.ANNOUNCED.sample(len(status.announced), host.name)
    sessions_by_peer = {session.peer: session for session in status.sessions if session.peer in peers}
    for peer, session in sessions_by_peer.items():
        yield catalog.BGP_SESSION.sample(session.established, host.name, peer)
        if session.established and session.bfd:
            yield catalog.BFD_SESSION.sample(session.bfd != "down", host.name, peer)


def _error_reasons(problems: Iterable[Finding], status: NodeStatus | None, record: HostRecord) -> set[str]:
    """Return the reasons for which `kfctl status` reports an error for the host, unless another metric shows them."""
    reasons = {_LABELLED_AS.get(finding.reason, finding.reason) for finding in problems if finding.severity == "error"}
    if record.joined and status is not None:
        for check in status.checks or ():
            if check.severity == "error" and check.name not in _DNS_CHECKS:
                reasons.add(check.name if check.name in _LABELLED_CHECKS else OTHER)
    return reasons - _HAVE_OTHER_METRICS


def _status_samples(host: HostOverview, status: NodeStatus) -> Iterator[MetricSample]:
    """Yield the samples that come from the status of a connected host."""
    has_converged = status.converged and status.observed_generation == host.generation
    yield catalog.CONVERGED.sample(has_converged, host.name)
    health_by_component = _component_health(status)
    yield catalog.HEALTHY.sample(all(health_by_component.values()), host.name)
    for component, is_healthy in health_by_component.items():
        if not is_healthy or host.role == CONTROL_PLANE:
            yield catalog.COMPONENT.sample(is_healthy, host.name, component)
    if status.pending:
        yield catalog.PENDING.sample(len(status.pending), host.name)
    if status.reboot_required:
        yield catalog.REBOOT.sample(1, host.name)


def _component_health(status: NodeStatus) -> dict[str, bool]:
    """Return component → whether it is healthy. All unknown components count as one, OTHER."""
    health: dict[str, bool] = {}
    for condition in status.conditions:
        component = condition.name if condition.name in COMPONENTS else OTHER
        health.setdefault(component, True)
        if condition.failed:
            health[component] = False
    return health
