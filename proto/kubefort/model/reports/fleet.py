"""Count, select and order the hosts of an overview, so that no caller needs the status of every host."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Annotated, Literal, NamedTuple, get_args

import msgspec

from kubefort.model import document
from kubefort.model.document import Document
from kubefort.model.hosts.status import Check
from kubefort.model.reports import concerns, selector
from kubefort.model.reports.health import ClusterHealth, Reason
from kubefort.model.reports.overview import Absence, CertificateExpiry, FleetSummary, HostOverview, HostState, Overview
from kubefort.model.settings.cluster import CONTROL_PLANE, RunMode

STATES: tuple[HostState, ...] = get_args(HostState)
"""The worst first."""
ABSENCES: tuple[HostState, ...] = get_args(Absence)
DISCONNECTED: tuple[HostState, ...] = ("Unreachable", *ABSENCES)
EXAMPLES = 3
"""An overview describes this many hosts of each group, so that findings can give details."""
MAX_MESSAGES = 20
"""The most different messages that one finding about many hosts lists."""
EXAMPLE_BYTES = 2 << 20
_RANKS = {state: rank for rank, state in enumerate(STATES)}
_REPLACED = ("Ready", "Unknown")
_Count = Annotated[int, msgspec.Meta(ge=0)]


class HostQuery(Document, frozen=True):
    """Selects the hosts of an overview. A host must match every field that is set.

    The result lists unhealthy hosts first (see STATES). Within a state, hosts with a concern come first, then
    control-plane hosts, and then the enrolment order applies.

    Attributes:
        selector: A label selector in kubectl's syntax, for the labels that an operator set.
        contains: A part of the name.
        brief: Leave out the status of the selected hosts, which is most of their size.
        limit: The most hosts to return after skipping `offset`. None returns all, and 0 none.
    """

    names: tuple[str, ...] = ()
    selector: str = ""
    role: Literal["", "control-plane", "worker"] = ""
    states: tuple[HostState, ...] = ()
    contains: str = ""
    offset: _Count = 0
    limit: _Count | None = None
    machine_id: str = ""
    brief: bool = False


ALL_HOSTS = HostQuery()
NO_HOSTS = HostQuery(limit=0)
CONTROL_PLANES = HostQuery(role="control-plane")
BRIEF_HOSTS = HostQuery(brief=True)


class Traits(NamedTuple):
    """What the summary counts. Most hosts have the same traits."""

    role: str
    kubernetes_version: str
    agent_version: str
    run_modes: tuple[tuple[str, RunMode], ...]
    containerd_version: str


class Row(NamedTuple):
    """What is needed to count, select and group a host.

    Attributes:
        expiry: The Unix time and the name of its first certificate to expire.
        causes: For each of the `concerns`, its kubefort.model.reports.concerns.cause.
        checks: See NodeStatus. None for a disconnected host.
    """

    name: str
    state: HostState
    traits: Traits
    labels: dict[str, str]
    expiry: tuple[float, str] | None
    machine_id: str
    concerns: tuple[concerns.Concern, ...]
    causes: tuple[str, ...]
    checks: tuple[Check, ...] | None


def host_state(host: HostOverview, now: float) -> HostState:
    """Return the state of a host according to its agent's last report (docs/concepts/health.md)."""
    if not host.connected:
        return (host.power and host.power.absence) or "Unreachable"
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
    return "Ready" if host.status.healthy else "Unknown"


def row_of(host: HostOverview, now: float, version: str = "") -> Row:
    """`version` is the coordinator's, with which the agent's is compared."""
    status = host.status
    agent, runtime = (status.version, status.runtime) if status else ("", None)
    containerd = (runtime.bundled_containerd or runtime.own_containerd) if runtime else ""
    traits = Traits(host.role, host.kubernetes_version, agent, tuple(host.run_modes.items()), containerd)
    expiries = (
        [(certificate.not_after, certificate.name) for certificate in status.certificates if certificate.not_after > 0]
        if status
        else []
    )
    found = list(concerns.of_host(host, now, version))
    return Row(
        host.name,
        host_state(host, now),
        traits,
        host.labels,
        min(expiries, default=None),
        status.facts.machine_id if status else "",
        tuple([concern for concern, _ in found]),
        tuple([concerns.cause(concern, evidence, host) for concern, evidence in found]),
        status.checks if status and host.connected else None,
    )


def _failed(health: ClusterHealth | None) -> dict[str, HostState]:
    failed: dict[str, HostState] = {}
    for each in reversed(health.problems if health else ()):
        if each.reason == Reason.AGENT_TIMEOUT:
            failed |= dict.fromkeys(each.hosts, "Unknown")
        elif each.severity == "error":
            failed |= dict.fromkeys(each.hosts, "NotReady")
    return failed


def with_problems(rows: Sequence[Row], health: ClusterHealth | None) -> Sequence[Row]:
    """Return the rows with another state for each Ready or Unknown host that failed the health check or missed it."""
    failed = _failed(health)
    if not failed:
        return rows
    return [
        row._replace(state=failed[row.name]) if row.name in failed and row.state in _REPLACED else row for row in rows
    ]


def with_states(overview: Overview) -> Overview:
    """Apply `with_problems` to hosts that were fetched after the health check, in further requests."""
    failed = _failed(overview.health)
    hosts = (
        msgspec.structs.replace(host, state=failed[host.name])
        if host.name in failed and host.state in _REPLACED
        else host
        for host in overview.hosts
    )
    return msgspec.structs.replace(overview, hosts=tuple(hosts))


def matching(rows: Iterable[Row], query: HostQuery) -> list[Row]:
    """Return all rows that match, in order, ignoring `offset` and `limit`. Raises InvalidInput for a bad selector."""
    names = frozenset(query.names)
    states = frozenset(query.states)
    found = list(rows)
    if names:
        found = [row for row in found if row.name in names]
    if query.role:
        found = [row for row in found if row.traits.role == query.role]
    if states:
        found = [row for row in found if row.state in states]
    if query.contains:
        found = [row for row in found if query.contains in row.name]
    if query.machine_id:
        found = [row for row in found if row.machine_id == query.machine_id]
    for requirement in selector.parse(query.selector):
        found = [row for row in found if requirement.matches(row.labels)]
    return sorted(
        found, key=lambda row: 4 * _RANKS[row.state] + 2 * (not row.concerns) + (row.traits.role != CONTROL_PLANE)
    )


def select(rows: Sequence[Row], query: HostQuery) -> tuple[list[Row], FleetSummary]:
    """Return the rows that a query asks for, and the summary of all rows. Raises InvalidInput."""
    matched = matching(rows, query)
    roles, kubernetes, agents, containerd = (Counter[str]() for _ in range(4))
    modes: dict[str, dict[RunMode, int]] = {}
    for traits, count in Counter([row.traits for row in rows]).items():
        roles[traits.role] += count
        kubernetes[traits.kubernetes_version] += count
        agents[traits.agent_version] += count
        containerd[traits.containerd_version] += count
        for component, mode in traits.run_modes:
            counts = modes.setdefault(component, {})
            counts[mode] = counts.get(mode, 0) + count
    first = min([(row.expiry, row.name) for row in rows if row.expiry], default=None)
    summary = FleetSummary(
        hosts=len(rows),
        matched=len(matched),
        states=dict(Counter([row.state for row in rows])),
        roles=dict(roles),
        kubernetes_versions=dict(kubernetes),
        agent_versions=dict(agents),
        containerd_versions={version: count for version, count in containerd.items() if version},
        run_modes=modes,
        earliest_expiry=CertificateExpiry(first[1], first[0][1], first[0][0]) if first else None,
        not_found=tuple(sorted(set(query.names) - {row.name for row in rows})) if query.names else (),
    )
    return matched[query.offset :][: query.limit], summary


def with_hosts(
    overview: Overview,
    rows: Sequence[Row],
    query: HostQuery,
    describe: Callable[[str], HostOverview],
    page_bytes: float = math.inf,
) -> tuple[Overview, list[str]]:
    """Add the hosts, the summary and the groups. Also return the selected hosts beyond `page_bytes`."""
    rows = with_problems(rows, overview.health)
    page, summary = select(rows, query)
    groups = concerns.grouped([(row.name, row.concerns) for row in rows if row.concerns])

    def described(chosen: Iterable[Row], budget: float, *, brief: bool = False) -> tuple[HostOverview, ...]:
        found = []
        for row in chosen:
            host = describe(row.name)
            found.append(msgspec.structs.replace(host, state=row.state, status=None if brief else host.status))
            if budget < math.inf and (budget := budget - len(document.encode(found[-1]))) <= 0:
                break
        return tuple(found)

    hosts = described(page, page_bytes, brief=query.brief)
    listed = {host.name for host in hosts}
    examples = {name for group in groups for name in group.hosts[:EXAMPLES]}
    planes = [row for row in rows if row.traits.role == CONTROL_PLANE and row.name not in listed]
    workers = [row for row in rows if row.name in examples and row.traits.role != CONTROL_PLANE]
    differing = _with_different_causes(rows) - examples
    workers += [row for row in rows if row.name in differing and row.traits.role != CONTROL_PLANE]
    others = (*described(planes, math.inf), *described([r for r in workers if r.name not in listed], EXAMPLE_BYTES))
    overview = msgspec.structs.replace(overview, hosts=hosts, summary=summary, groups=groups, other_hosts=others)
    return overview, [row.name for row in page[len(hosts) :]]


def _with_different_causes(rows: Iterable[Row]) -> set[str]:
    """Return a host for each cause of each concern. One beyond MAX_MESSAGES shows that there are more."""
    hosts: dict[concerns.Concern, dict[str, str]] = {}
    for row in rows:
        for concern, cause in zip(row.concerns, row.causes, strict=True):
            hosts.setdefault(concern, {}).setdefault(cause, row.name)
    return {name for by_cause in hosts.values() for name in list(by_cause.values())[: MAX_MESSAGES + 1]}


def queried(overview: Overview, query: HostQuery = ALL_HOSTS) -> Overview:
    """Apply a query to an overview that lists every host."""
    hosts = {host.name: host for host in overview.hosts}
    rows = [row_of(host, overview.time, overview.version) for host in overview.hosts]
    return with_hosts(overview, rows, query, hosts.__getitem__)[0]
