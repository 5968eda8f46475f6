"""The samples of one host. A healthy worker has six, and nothing that a host reports can add series without limit."""

from __future__ import annotations

import re
from collections.abc import Container, Iterator

import kubefort
from kubefort import findings
from kubefort.diagnosis.host_rows import Row
from kubefort.kubeadm.names import BALANCERS, CONTROL_PLANE_COMPONENTS
from kubefort.model.hosts.status import NodeStatus
from kubefort.model.reports.overview import HostOverview
from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.metrics import catalog
from kubefort_coordinator.features.metrics.catalog import Sample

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
_CHECKS = frozenset(
    {
        findings.LOCAL_DNS_FAILED.id,
        findings.SERVICE_UNREACHABLE.id,
        findings.PROXY_UNHEALTHY.id,
        findings.RUNTIME_UNHEALTHY.id,
        findings.CONTAINERD_CONFIG.id,
    }
)
_DNS_CHECKS = frozenset({findings.DNS_TIMEOUT.id, findings.DNS_FAILED.id})
"""Whether these are errors depends on the state of CoreDNS, which a scrape does not read."""


class Versions:
    """The agent versions that may be label values: the first MAX_VERSIONS well-formed ones that this process saw."""

    def __init__(self) -> None:
        self._known = {kubefort.__version__}

    def label(self, version: str) -> str:
        if version not in self._known and len(self._known) < MAX_VERSIONS and _VERSION.fullmatch(version):
            self._known.add(version)
        return version if not version or version in self._known else OTHER


def samples(
    host: HostOverview, row: Row, record: HostRecord, drift_repairs: int, versions: Versions, now: float
) -> Iterator[Sample]:
    """Yield the samples of a host. The last report of a disconnected host counts only for version and certificates."""
    name = (host.name,)
    status = host.status
    agent = versions.label(status.version) if status else ""
    yield catalog.HOST, 1, (host.name, host.role, host.kubernetes_version, agent)
    yield catalog.CONNECTED, host.connected, name
    yield catalog.DRIFT, drift_repairs, name
    expiries = [record.certificate_not_after]
    for each in status.certificates if status else ():
        expiries += each.not_after, each.served_not_after
    if earliest := min((expiry for expiry in expiries if expiry > 0), default=0.0):
        yield catalog.EXPIRY, earliest, name
    if host.paused_until > now:
        yield catalog.PAUSED, 1, name
    if host.power and host.power.absence:
        yield catalog.AWAY, 1, (host.name, host.power.absence)
    if not host.connected and host.last_seen:
        yield catalog.LAST_SEEN, host.last_seen, name
    if host.connected and status is not None:
        yield from _reported(host, status)
    if host.connected:
        yield from ((catalog.ERROR, 1, (host.name, reason)) for reason in sorted(_errors(row, record)))


def bgp_samples(host: HostOverview, peers: Container[str]) -> Iterator[Sample]:
    """Yield the samples of a host's BGP sessions. Only the configured `peers` can be label values."""
    status = host.status.bgp if host.connected and host.status else None
    if status is None or status.unknown:
        return
    yield catalog.ANNOUNCED, len(status.announced), (host.name,)
    for peer, each in {session.peer: session for session in status.sessions if session.peer in peers}.items():
        yield catalog.BGP_SESSION, each.established, (host.name, peer)
        if each.established and each.bfd:
            yield catalog.BFD_SESSION, each.bfd != "down", (host.name, peer)


def _errors(row: Row, record: HostRecord) -> set[str]:
    """Return the reasons for which `kfctl status` reports an error for the host, unless another metric shows them."""
    found: set[str] = {finding.reason for finding in row.findings if finding.severity == "error"}
    if record.joined:
        failed = {each.name for each in row.checks or () if each.severity == "error"} - _DNS_CHECKS
        found |= {each if each in _CHECKS else OTHER for each in failed}
    return found - _HAVE_OTHER_METRICS


def _reported(host: HostOverview, status: NodeStatus) -> Iterator[Sample]:
    name = (host.name,)
    yield catalog.CONVERGED, status.converged and status.observed_generation == host.generation, name
    components: dict[str, bool] = {}
    for each in status.conditions:
        component = each.name if each.name in COMPONENTS else OTHER
        components[component] = not each.failed and components.get(component, True)
    yield catalog.HEALTHY, all(components.values()), name
    for component, healthy in components.items():
        if not healthy or host.role == CONTROL_PLANE:
            yield catalog.COMPONENT, healthy, (host.name, component)
    if status.pending:
        yield catalog.PENDING, len(status.pending), name
    if status.reboot_required:
        yield catalog.REBOOT, 1, name
