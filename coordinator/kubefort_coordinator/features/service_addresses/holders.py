"""Who holds the Service addresses according to the hosts, what is wrong with them, and the move before a drain."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from kubefort import findings
from kubefort.model.hosts.status import ServiceAddressStatus
from kubefort.model.network.service_addresses import ServiceAddress, in_pool, pool_of
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import ServiceAddressOverview
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.service_addresses import by_node
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.core.util.fan_out import in_turns
from kubefort_coordinator.features.service_addresses.progress import ServiceProgress, problem
from kubefort_coordinator.lifecycle.hosts.host_health import OFFLINE_AFTER_S

SETTLE_S = 10.0
"""Seconds in which the hosts have applied a change of candidates and reported the result."""
MOVE_TIMEOUT_S = 60.0
"""The longest that a drain waits for addresses. The former holder serves its connections for 30 s."""
MAX_PROBLEMS = 50


def reported(coordinator: Coordinator, name: str) -> ServiceAddressStatus | None:
    """Return what a host does with its addresses; None if it is disconnected or kubefort-vip does not respond."""
    status = coordinator.sessions.status_of(name)
    return status.service_addresses if status else None


def involved(coordinator: Coordinator) -> list[HostRecord]:
    """Return the hosts whose specs have Service addresses."""
    nodes = by_node(coordinator.records.service_addresses())
    return [host for host in coordinator.records.hosts() if host.address in nodes] if nodes else []


@dataclass(frozen=True)
class HolderReport:
    """What one host says about its Service addresses. See ServiceAddressStatus for most attributes.

    Attributes:
        is_reporting: False if the host is disconnected. It may then hold any of its addresses.
        answers: Whether the host has acknowledged the last TCP keepalive. If not, its report may be outdated.
        unable: The addresses for which the host cannot forward new connections.
        announced: The addresses that BIRD sends to a peer and is not withdrawing, or `held` if BIRD has not said.
            They stay announced while kubefort-vip does not respond.
    """

    name: str
    is_reporting: bool
    answers: bool
    held: frozenset[str]
    draining: frozenset[str]
    unable: frozenset[str]
    conflicts: dict[str, str]
    silent_peers: tuple[str, ...]
    announced: frozenset[str]

    def holds(self, entry: ServiceAddress) -> bool:
        return entry.address in (self.announced if entry.bgp else self.held)


def _exported_addresses(coordinator: Coordinator, name: str, *, include_withdrawing: bool) -> frozenset[str] | None:
    """Return the addresses that BIRD on a host sends to its peers, or None if BIRD has not reported."""
    status = coordinator.sessions.session(name).status
    if status is None or status.bgp is None:
        return None
    bgp = status.bgp
    if bgp.unknown and not bgp.sessions:
        return None
    prefixes = bgp.announced if include_withdrawing else (*bgp.normal, *bgp.reduced)
    return frozenset(prefix.partition("/")[0] for prefix in prefixes)


def _report_of(coordinator: Coordinator, name: str) -> HolderReport:
    """Return what a host last reported about its Service addresses. The lists are empty if it does not report."""
    session = coordinator.sessions.session(name)
    status = reported(coordinator, name) or ServiceAddressStatus()
    is_reporting = session.connections > 0 and session.status is not None
    exported = _exported_addresses(coordinator, name, include_withdrawing=False) if is_reporting else None
    return HolderReport(
        name=name,
        is_reporting=is_reporting,
        answers=coordinator.sessions.answers(name),
        held=frozenset(status.held),
        draining=frozenset(status.draining),
        unable=frozenset(status.unable),
        conflicts=status.conflicts,
        silent_peers=status.silent_peers,
        announced=frozenset(status.held) if exported is None else exported,
    )


class Reports:
    """The hosts' reports, by advertise address. A host is believed only about the addresses that it was given."""

    def __init__(self, coordinator: Coordinator) -> None:
        self.by_node = {host.address: _report_of(coordinator, host.name) for host in involved(coordinator)}

    def of(self, *nodes: str) -> list[HolderReport]:
        """Return the reports of these nodes, leaving out nodes that have no Service address."""
        return [self.by_node[node] for node in nodes if node in self.by_node]

    def holders(self, entry: ServiceAddress) -> tuple[str, ...]:
        """Return the names of the hosts that report holding or announcing an address."""
        return tuple(report.name for report in self.of(*entry.candidates, *entry.draining) if report.holds(entry))

    def likely_holders(self, entry: ServiceAddress) -> tuple[str, ...]:
        """Return `holders`, but without the hosts that have stopped answering if another one has taken over."""
        holding = [report for report in self.of(*entry.candidates, *entry.draining) if report.holds(entry)]
        answering = [report for report in holding if report.answers]
        return tuple(report.name for report in answering or holding)

    def holder(self, entry: ServiceAddress) -> str | None:
        """Return the candidate that reports holding an address, or else the preferred one, or None if it has none."""
        for node in entry.candidates:
            if node in self.by_node and entry.address in self.by_node[node].held:
                return node
        return entry.candidates[0] if entry.candidates else None

    def may_use(self, node: str, address: str) -> bool:
        """Return whether a node may still hold an address or have connections to it."""
        report = self.by_node.get(node)
        if report is None:
            return False
        if not report.is_reporting:
            return True
        return address in report.held or address in report.draining or address in report.announced


def is_settling(coordinator: Coordinator, address: str) -> bool:
    """Return whether an address's candidates changed so recently that the reports may be outdated."""
    changed = coordinator.memory(ServiceProgress).changed.get(address)
    return changed is not None and coordinator.monotonic() - changed < SETTLE_S


def overview(coordinator: Coordinator) -> tuple[ServiceAddressOverview, ...]:
    """Return each address with its nodes, once for each Service that has it."""
    reports = Reports(coordinator)
    record = coordinator.records.cluster()
    settings = record.cluster.service_load_balancer if record else None
    rows = []
    for entry in coordinator.records.service_addresses():
        pool = pool_of(settings, entry.address)
        candidates = tuple(report.name for report in reports.of(*entry.candidates))
        draining = tuple(report.name for report in reports.of(*entry.draining) if entry.address in report.draining)
        for service in entry.services:
            row = ServiceAddressOverview(
                entry.address,
                service,
                holders=reports.likely_holders(entry),
                candidates=candidates,
                draining=draining,
                local=bool(entry.health_check_node_port),
                pool=pool.name if pool else "",
                bgp=entry.bgp,
            )
            rows.append(row)
    return tuple(rows)


class _AddressFault(NamedTuple):
    finding_type: findings.FindingType
    message: str


def faults(coordinator: Coordinator) -> Iterator[Finding]:
    """Yield a problem for each address that has no holder, or in a layer 2 pool more than one."""
    reports = Reports(coordinator)
    for entry in coordinator.records.service_addresses():
        if is_settling(coordinator, entry.address):
            continue
        fault = _bgp_fault(entry, reports) if entry.bgp else _layer2_fault(entry, reports)
        if fault is not None:
            for service in entry.services:
                yield problem(service, fault.finding_type, fault.message)


def _layer2_fault(entry: ServiceAddress, reports: Reports) -> _AddressFault | None:
    """Return what is wrong with an address of a layer 2 pool, or None."""
    address = entry.address
    holders = reports.likely_holders(entry)
    candidates = reports.of(*entry.candidates)
    if len(holders) > 1:
        return _AddressFault(findings.ADDRESS_HELD_TWICE, f"{address} is held by {' and '.join(sorted(holders))}")
    for report in candidates:
        if mac := report.conflicts.get(address):
            message = f"{report.name} reports that another machine ({mac}) answers for {address}"
            return _AddressFault(findings.ADDRESS_CONFLICT, message)
    if not all(report.is_reporting for report in candidates):
        # A disconnected host is a finding of its own.
        return None
    if holders:
        return _forwarding_fault(entry, holders[0], reports)

    if _lacks_local_endpoints(entry, candidates):
        message = f"no node holds {address}: no eligible node has a ready endpoint"
        return _AddressFault(findings.NO_ELIGIBLE_NODE, message)
    if not candidates:
        return _AddressFault(findings.ADDRESS_NOT_HELD, f"no node holds {address}: no node is Ready and eligible")
    return _AddressFault(findings.ADDRESS_NOT_HELD, f"none of {_names(candidates)} holds {address}")


def _forwarding_fault(entry: ServiceAddress, holder: str, reports: Reports) -> _AddressFault | None:
    """Return a fault if no node can forward new connections to a held address. The holder then keeps it anyway."""
    address = entry.address
    if not all(address in report.unable for report in reports.of(*entry.candidates, *entry.draining)):
        return None
    is_local = bool(entry.health_check_node_port)
    if is_local:
        message = f"{holder} keeps {address}, but no eligible node has a ready endpoint"
        return _AddressFault(findings.NO_ELIGIBLE_NODE, message)
    message = f"{holder} keeps {address}, but kube-proxy has no rules for the address"
    return _AddressFault(findings.ADDRESS_NOT_HELD, message)


def _bgp_fault(entry: ServiceAddress, reports: Reports) -> _AddressFault | None:
    """Return why no node announces an address of a BGP pool, or None if one does or may."""
    address = entry.address
    candidates = reports.of(*entry.candidates)
    if reports.holders(entry) or not all(report.is_reporting for report in candidates):
        return None

    summary = f"no node announces {address}"
    # kubefort-vip has the address on these hosts, but BIRD sends it to no peer.
    holding_without_route = [report for report in candidates if address in report.held]
    if holding_without_route:
        message = f"{summary}: no BGP session of {_names(holding_without_route)} carries the route"
        return _AddressFault(findings.ADDRESS_NOT_HELD, message)
    if _lacks_local_endpoints(entry, candidates):
        message = f"{summary}: no eligible node with a BGP peer has a ready endpoint"
        return _AddressFault(findings.NO_ELIGIBLE_NODE, message)
    if not candidates:
        ip_version = 6 if ":" in address else 4
        message = f"{summary}: no node that is Ready and eligible has an IPv{ip_version} peer in bgp.peers"
        return _AddressFault(findings.ADDRESS_NOT_HELD, message)
    return _AddressFault(findings.ADDRESS_NOT_HELD, f"none of {_names(candidates)} announces {address}")


def _lacks_local_endpoints(entry: ServiceAddress, candidates: list[HolderReport]) -> bool:
    """Return whether the Service has externalTrafficPolicy Local, and no candidate can forward to a pod of it."""
    is_local = bool(entry.health_check_node_port)
    return is_local and all(entry.address in report.unable for report in candidates)


def _names(reports: list[HolderReport]) -> str:
    return ", ".join(sorted(report.name for report in reports))


def problems(coordinator: Coordinator) -> tuple[Finding, ...]:
    """Return the lines for `kfctl doctor`, errors first."""
    progress = coordinator.memory(ServiceProgress)
    shown: list[Finding] = []
    if progress.error:
        shown.append(findings.SERVICES_NOT_WATCHED.report(detail=progress.error))

    # Alternate between the namespaces, so that the problems of one tenant cannot hide those of all others.
    service_problems = in_turns([*faults(coordinator), *progress.problems], lambda finding: finding.subject)
    service_problems.sort(key=lambda finding: finding.severity != "error")
    for finding in service_problems[:MAX_PROBLEMS]:
        shown.append(replace(finding, message=f"Service {finding.subject}: {finding.message}"))

    omitted = len(service_problems) - MAX_PROBLEMS
    if omitted > 0:
        shown[-1] = replace(shown[-1], detail=f"{omitted} more problems of Services are not shown")
    return tuple(shown)


def move_away(coordinator: Coordinator, name: str) -> str | None:
    """Return what a cordoned host waits for until other nodes serve its addresses, or None. See MOVE_TIMEOUT_S.

    The controller makes the move. An address that no other node can take stays, and follows its pod later.
    """
    blocker = _move_blocker(coordinator, coordinator.records.require_host(name))
    waited_s = coordinator.timers.elapsed("service-addresses", name, active=blocker is not None)
    if waited_s <= MOVE_TIMEOUT_S:
        return blocker
    message = f"the drain of {name} continues after waiting {MOVE_TIMEOUT_S:g} s for {blocker}"
    coordinator.events.warn_rarely(name, "ServiceAddressNotMoved", message)
    return None


def _move_blocker(coordinator: Coordinator, host: HostRecord) -> str | None:
    """Return what a drain must wait for before the host serves no Service address, or None if nothing is left.

    The text completes "waiting for ...". The host first withdraws the routes that it no longer has in its spec.
    Then other nodes are chosen, they take its addresses, and its connections finish. An offline host is not
    waited for.
    """
    if coordinator.sessions.disconnected_for(host.name) > OFFLINE_AFTER_S:
        return None
    entries = by_node(coordinator.records.service_addresses()).get(host.address, [])
    if address := _route_to_withdraw(coordinator, host, entries):
        return f"{host.name} to withdraw {address}"
    if not entries:
        return None
    placement_knows_of_drain = host.name in coordinator.memory(ServiceProgress).leaving
    if not placement_knows_of_drain:
        return f"other nodes to be chosen for the Service addresses of {host.name}"

    reports = Reports(coordinator)
    for entry in entries:
        description = f"{entry.address} ({entry.service})"
        if entry.bgp and entry.draining:
            return f"another node to announce {description}"
        # `draining` lists the former candidates. Without a new candidate, there is no handover to wait for.
        is_handing_over = bool(entry.candidates) and host.address in entry.draining
        if is_handing_over:
            holders = reports.holders(entry)
            if not holders or host.name in holders:
                return f"another node to take {description} from {host.name}"
            if reports.may_use(host.address, entry.address):
                return f"the connections to {description} on {host.name} to finish"
    return None


def _route_to_withdraw(coordinator: Coordinator, host: HostRecord, entries: Iterable[ServiceAddress]) -> str | None:
    """Return a Service address that the host still announces although it is not among its `entries`, or None."""
    settings = coordinator.records.require_cluster().cluster.service_load_balancer
    exported = _exported_addresses(coordinator, host.name, include_withdrawing=True) or frozenset()
    assigned = {entry.address for entry in entries}
    for address in sorted(exported - assigned):
        if in_pool(settings, address):
            return address
    return None
