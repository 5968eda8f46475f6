"""Count, select and order the hosts of an overview. Each host is reduced to a row, which the coordinator caches."""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Sequence
from typing import NamedTuple

from kubefort import findings
from kubefort.model import document
from kubefort.model.hosts.status import Check
from kubefort.model.reports import selector
from kubefort.model.reports.fleet import STATES, HostQuery
from kubefort.model.reports.health import ClusterHealth, Finding
from kubefort.model.reports.overview import CertificateExpiry, FleetSummary, HostOverview, HostState, Overview
from kubefort.model.settings.cluster import CONTROL_PLANE, RunMode
from msgspec.structs import replace

from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.health.diagnosis import hosts

_STATE_RANKS = {state: rank for rank, state in enumerate(STATES)}
_STATES_THAT_A_CHECK_OVERRIDES = ("Ready", "Unknown")


class Traits(NamedTuple):
    """What the summary counts. Most hosts have the same traits. A version that was not reported is ""."""

    role: str
    kubernetes_version: str
    agent_version: str
    run_modes: tuple[tuple[str, RunMode], ...]
    containerd_version: str
    runc_version: str


class Row(NamedTuple):
    """What is needed to count, select and group a host.

    Attributes:
        expiry: Its first certificate to expire, or None if it has reported none.
        findings: Their durations are those of the row's time, and their fixes ignore the rest of the cluster.
        checks: See NodeStatus. None for a disconnected host.
        changed_at: See hosts.changed_at.
    """

    name: str
    address: str
    state: HostState
    traits: Traits
    labels: dict[str, str]
    expiry: CertificateExpiry | None
    machine_id: str | None
    findings: tuple[Finding, ...]
    checks: tuple[Check, ...] | None
    changed_at: float | None

    @property
    def is_control_plane(self) -> bool:
        return self.traits.role == CONTROL_PLANE


def host_state(host: HostOverview, now: float) -> HostState:
    """Return the state of a host according to its agent's last report (docs/concepts/health.md)."""
    if not host.connected:
        absence = host.power.absence if host.power else None
        return absence or "Unreachable"
    if host.status is None:
        return "Unknown"
    if host.paused_until > now:
        return "Paused"
    if host.status.missing_data:
        return "NotReady"
    if host.status.observed_generation != host.generation or not host.status.converged:
        return "Converging"
    if any(condition.failed for condition in host.status.conditions):
        return "NotReady"
    if not host.status.healthy:
        return "Unknown"
    return "Ready" if host.stage == "node" else "NotJoined"


def row_of(host: HostOverview, now: float, version: str, features: Sequence[Feature]) -> Row:
    """Reduce a host to its row. `version` is the coordinator's."""
    status = host.status
    return Row(
        name=host.name,
        address=host.address,
        state=host_state(host, now),
        traits=_traits(host),
        labels=host.labels,
        expiry=_first_certificate_to_expire(host),
        machine_id=status.facts.machine_id if status else None,
        findings=tuple(hosts.examine(host, Overview(version, now), features)),
        checks=status.checks if status and host.connected else None,
        changed_at=hosts.changed_at(host),
    )


def _traits(host: HostOverview) -> Traits:
    agent_version = ""
    containerd_version = ""
    runc_version = ""
    if host.status:
        agent_version = host.status.version
        if runtime := host.status.runtime:
            containerd_version = runtime.bundled_containerd or runtime.own_containerd
            runc_version = runtime.bundled_runc or runtime.own_runc
    run_modes = tuple(host.run_modes.items())
    return Traits(host.role, host.kubernetes_version, agent_version, run_modes, containerd_version, runc_version)


def _first_certificate_to_expire(host: HostOverview) -> CertificateExpiry | None:
    if host.status is None:
        return None
    dated = [certificate for certificate in host.status.certificates if certificate.not_after > 0]
    if not dated:
        return None
    earliest = min(dated, key=lambda certificate: (certificate.not_after, certificate.name))
    return CertificateExpiry(host.name, earliest.name, earliest.not_after)


def _states_from_check(health: ClusterHealth | None) -> dict[str, HostState]:
    """Return host → state for the hosts that missed the health check or failed it. A host's first finding decides."""
    if health is None:
        return {}
    states: dict[str, HostState] = {}
    for finding in health.problems:
        for name in finding.hosts:
            if finding.reason == findings.AGENT_TIMEOUT.id:
                states.setdefault(name, "Unknown")
            elif finding.severity == "error":
                states.setdefault(name, "NotReady")
    return states


def _with_problems(rows: Sequence[Row], health: ClusterHealth | None) -> Sequence[Row]:
    """Return the rows with another state for each Ready or Unknown host that failed the health check or missed it."""
    states = _states_from_check(health)
    if not states:
        return rows
    result = []
    for row in rows:
        is_overridden = row.name in states and row.state in _STATES_THAT_A_CHECK_OVERRIDES
        result.append(row._replace(state=states[row.name]) if is_overridden else row)
    return result


def matching(rows: Iterable[Row], query: HostQuery) -> list[Row]:
    """Return all rows that match, in order, ignoring `offset` and `limit`. Raises InvalidInput for a bad selector."""
    names = frozenset(query.names)
    states = frozenset(query.states)
    matched = list(rows)
    if names:
        matched = [row for row in matched if row.name in names]
    if query.role:
        matched = [row for row in matched if row.traits.role == query.role]
    if states:
        matched = [row for row in matched if row.state in states]
    if query.contains:
        matched = [row for row in matched if query.contains in row.name]
    if query.machine_id:
        matched = [row for row in matched if row.machine_id == query.machine_id]
    for requirement in selector.parse(query.selector):
        matched = [row for row in matched if requirement.matches(row.labels)]
    return sorted(matched, key=_listing_order)


def _listing_order(row: Row) -> tuple[int, bool, bool]:
    """Sort the worst state first. Within a state, hosts with findings come first, and then control-plane hosts."""
    return _STATE_RANKS[row.state], not row.findings, not row.is_control_plane


def _summarize(rows: Sequence[Row], query: HostQuery, matched: int) -> FleetSummary:
    """Count all hosts. `matched` is the number of them that match the query."""
    roles: Counter[str] = Counter()
    kubernetes_versions: Counter[str] = Counter()
    agent_versions: Counter[str] = Counter()
    containerd_versions: Counter[str] = Counter()
    runc_versions: Counter[str] = Counter()
    run_modes: dict[str, dict[RunMode, int]] = {}
    for traits, count in Counter([row.traits for row in rows]).items():
        roles[traits.role] += count
        kubernetes_versions[traits.kubernetes_version] += count
        agent_versions[traits.agent_version] += count
        if traits.containerd_version:
            containerd_versions[traits.containerd_version] += count
        if traits.runc_version:
            runc_versions[traits.runc_version] += count
        for component, mode in traits.run_modes:
            hosts_by_mode = run_modes.setdefault(component, {})
            hosts_by_mode[mode] = hosts_by_mode.get(mode, 0) + count

    expiries = [row.expiry for row in rows if row.expiry]
    not_found = set(query.names).difference(row.name for row in rows)
    return FleetSummary(
        hosts=len(rows),
        matched=matched,
        states=dict(Counter([row.state for row in rows])),
        roles=dict(roles),
        kubernetes_versions=dict(kubernetes_versions),
        agent_versions=dict(agent_versions),
        containerd_versions=dict(containerd_versions),
        runc_versions=dict(runc_versions),
        run_modes=run_modes,
        earliest_expiry=min(expiries, key=lambda expiry: (expiry.not_after, expiry.name, expiry.host), default=None),
        not_found=tuple(sorted(not_found)),
    )


def with_hosts(
    overview: Overview,
    rows: Sequence[Row],
    query: HostQuery,
    describe: Callable[[str], HostOverview],
    *,
    page_bytes: int | None = None,
    changing: Container[str] = (),
) -> tuple[Overview, list[str]]:
    """Add the selected hosts, the control plane and the summary to an overview. Raises InvalidInput for a bad selector.

    `describe` returns the host with a given name. Also return the names of the selected hosts that were left out
    because the others had reached `page_bytes`. The hosts that an operation is `changing` are Converging, not NotReady.
    """
    rows = [
        row._replace(state="Converging") if row.state == "NotReady" and row.name in changing else row
        for row in _with_problems(rows, overview.health)
    ]
    matched = matching(rows, query)
    page = matched[query.offset :][: query.limit]
    selected = _describe_rows(page, describe, max_bytes=page_bytes, brief=query.brief)
    selected_names = {host.name for host in selected}
    control_planes = [row for row in rows if row.is_control_plane and row.name not in selected_names]
    summary = _summarize(rows, query, len(matched))
    overview = replace(overview, hosts=selected, summary=summary, other_hosts=_describe_rows(control_planes, describe))
    # `selected` is the start of `page`, up to the host that reached `page_bytes`.
    left_out = [row.name for row in page[len(selected) :]]
    return overview, left_out


def _describe_rows(
    rows: Iterable[Row], describe: Callable[[str], HostOverview], *, max_bytes: int | None = None, brief: bool = False
) -> tuple[HostOverview, ...]:
    """Describe the hosts in order, and stop after the one that reaches `max_bytes`. `brief` leaves out the status."""
    described = []
    size = 0
    for row in rows:
        host = describe(row.name)
        host = replace(host, state=row.state, status=None if brief else host.status)
        described.append(host)
        if max_bytes is not None:
            size += len(document.encode(host))
            if size >= max_bytes:
                break
    return tuple(described)
