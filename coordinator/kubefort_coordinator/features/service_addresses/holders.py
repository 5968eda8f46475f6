"""Who holds the Service addresses according to the hosts, what is wrong with them, and the move before a drain."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from kubefort import findings
from kubefort.model.hosts.status import ServiceAddressStatus
from kubefort.model.network.service_addresses import ServiceAddress, in_pool, pool_of
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import ServiceAddressOverview
from msgspec.structs import replace

from kubefort_coordinator.core.checks.host_health import OFFLINE_AFTER_S
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.service_addresses import by_node
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.core.util.fan_out import in_turns
from kubefort_coordinator.features.service_addresses.progress import ServiceProgress, problem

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
    """What one host says. If it is not `known`, the host is disconnected and may hold any of its addresses.

    `announced` are the addresses that BIRD sends to a peer and is not withdrawing, or `held` if BIRD has not said.
    They stay announced while kubefort-vip does not respond.
    """

    name: str
    known: bool
    held: frozenset[str]
    draining: frozenset[str]
    unable: frozenset[str]
    conflicts: dict[str, str]
    silent_peers: tuple[str, ...]
    announced: frozenset[str]

    def holds(self, entry: ServiceAddress) -> bool:
        return entry.address in (self.announced if entry.bgp else self.held)


def _exported(coordinator: Coordinator, name: str, *, leaving: bool) -> frozenset[str] | None:
    status = coordinator.sessions.session(name).status
    if status is None or status.bgp is None or (status.bgp.unknown and not status.bgp.sessions):
        return None
    prefixes = status.bgp.announced if leaving else (*status.bgp.normal, *status.bgp.reduced)
    return frozenset(prefix.partition("/")[0] for prefix in prefixes)


class Reports:
    """The hosts' reports. A host is believed only about the addresses that it was given."""

    def __init__(self, coordinator: Coordinator) -> None:
        self.by_node: dict[str, HolderReport] = {}
        for host in involved(coordinator):
            session = coordinator.sessions.session(host.name)
            status = reported(coordinator, host.name)
            status = status or ServiceAddressStatus()
            known = session.connections > 0 and session.status is not None
            lists = (frozenset(status.held), frozenset(status.draining), frozenset(status.unable))
            exported = _exported(coordinator, host.name, leaving=False) if known else None
            announced = frozenset(status.held) if exported is None else exported
            self.by_node[host.address] = HolderReport(
                host.name, known, *lists, status.conflicts, status.silent_peers, announced
            )

    def of(self, *nodes: str) -> list[HolderReport]:
        return [self.by_node[node] for node in nodes if node in self.by_node]

    def holders(self, entry: ServiceAddress) -> tuple[str, ...]:
        return tuple(each.name for each in self.of(*entry.candidates, *entry.draining) if each.holds(entry))

    def holder(self, entry: ServiceAddress) -> str:
        """Return the candidate that reports holding an address, or else the preferred one, or ""."""
        holding = (node for node in entry.candidates if any(entry.address in each.held for each in self.of(node)))
        return next(holding, entry.candidates[0] if entry.candidates else "")

    def may_use(self, node: str, address: str) -> bool:
        """Return whether a node may still hold an address or have connections to it."""
        return any(
            not each.known or address in each.held or address in each.draining or address in each.announced
            for each in self.of(node)
        )


def is_settling(coordinator: Coordinator, address: str) -> bool:
    """Return whether an address's candidates changed so recently that the reports may be outdated."""
    changed = coordinator.memory(ServiceProgress).changed.get(address)
    return changed is not None and coordinator.monotonic() - changed < SETTLE_S


def overview(coordinator: Coordinator) -> tuple[ServiceAddressOverview, ...]:
    """Return each address with its nodes, once for each Service that has it."""
    reports = Reports(coordinator)
    record = coordinator.records.cluster()
    settings = record.cluster.service_load_balancer if record else None
    return tuple(
        ServiceAddressOverview(
            entry.address,
            service,
            holders=reports.holders(entry),
            candidates=tuple(each.name for each in reports.of(*entry.candidates)),
            draining=tuple(each.name for each in reports.of(*entry.draining) if entry.address in each.draining),
            local=bool(entry.health_check_node_port),
            pool=pool.name if (pool := pool_of(settings, entry.address)) else "",
            bgp=entry.bgp,
        )
        for entry in coordinator.records.service_addresses()
        for service in entry.services
    )


def faults(coordinator: Coordinator) -> Iterator[Finding]:
    """Yield a problem for each address that has no holder, or in a layer 2 pool more than one."""
    reports = Reports(coordinator)
    for entry in coordinator.records.service_addresses():
        if not is_settling(coordinator, entry.address) and (found := _fault(entry, reports)):
            yield from (problem(service, *found) for service in entry.services)


def _fault(entry: ServiceAddress, reports: Reports) -> tuple[findings.FindingType, str] | None:
    address = entry.address
    holders = reports.holders(entry)
    nodes = reports.of(*entry.candidates)
    if entry.bgp:
        return None if holders or not all(node.known for node in nodes) else _not_announced(entry, nodes)
    if len(holders) > 1:
        return findings.ADDRESS_HELD_TWICE, f"{address} is held by {' and '.join(sorted(holders))}"
    for each in nodes:
        if mac := each.conflicts.get(address):
            return (
                findings.ADDRESS_CONFLICT,
                f"{each.name} reports that another machine ({mac}) answers for {address}",
            )
    if not all(node.known for node in nodes):  # a disconnected host is a finding of its own
        return None
    if holders:
        # A holder that cannot forward new connections keeps the address if no other node can take it.
        if not all(address in each.unable for each in reports.of(*entry.candidates, *entry.draining)):
            return None
        if entry.health_check_node_port:
            return (
                findings.NO_ELIGIBLE_NODE,
                f"{holders[0]} keeps {address}, but no eligible node has a ready endpoint",
            )
        return (
            findings.ADDRESS_NOT_HELD,
            f"{holders[0]} keeps {address}, but kube-proxy has no rules for the address",
        )
    if entry.health_check_node_port and all(address in node.unable for node in nodes):
        return findings.NO_ELIGIBLE_NODE, f"no node holds {address}: no eligible node has a ready endpoint"
    if not nodes:
        return findings.ADDRESS_NOT_HELD, f"no node holds {address}: no node is Ready and eligible"
    return findings.ADDRESS_NOT_HELD, f"none of {', '.join(sorted(node.name for node in nodes))} holds {address}"


def _not_announced(entry: ServiceAddress, nodes: list[HolderReport]) -> tuple[findings.FindingType, str]:
    address = entry.address
    start = f"no node announces {entry.address}"
    if offering := sorted(node.name for node in nodes if address in node.held):
        return findings.ADDRESS_NOT_HELD, f"{start}: no BGP session of {', '.join(offering)} carries the route"
    if entry.health_check_node_port and all(address in node.unable for node in nodes):
        return findings.NO_ELIGIBLE_NODE, f"{start}: no eligible node with a BGP peer has a ready endpoint"
    if not nodes:
        peer = f"an IPv{6 if ':' in address else 4} peer in bgp.peers"
        return findings.ADDRESS_NOT_HELD, f"{start}: no node that is Ready and eligible has {peer}"
    return findings.ADDRESS_NOT_HELD, f"none of {', '.join(sorted(node.name for node in nodes))} announces {address}"


def problems(coordinator: Coordinator) -> tuple[Finding, ...]:
    """Return the lines for `kfctl doctor`, errors first."""
    progress = coordinator.memory(ServiceProgress)
    found = list[Finding]()
    if progress.error:
        found.append(findings.SERVICES_NOT_WATCHED.report(detail=progress.error))
    every = in_turns((*faults(coordinator), *progress.problems), lambda each: each.subject)
    every.sort(key=lambda each: each.severity != "error")
    found += (replace(each, message=f"Service {each.subject}: {each.message}") for each in every[:MAX_PROBLEMS])
    if (more := len(every) - MAX_PROBLEMS) > 0:
        found[-1] = replace(found[-1], detail=f"{more} more problems of Services are not shown")
    return tuple(found)


def move_away(coordinator: Coordinator, name: str) -> str:
    """Return what a cordoned host waits for until other nodes serve its addresses, or "". See MOVE_TIMEOUT_S.

    The controller makes the move. An address that no other node can take stays, and follows its pod later.
    """
    wait = _unmoved(coordinator, coordinator.records.require_host(name))
    if coordinator.timers.elapsed("service-addresses", name, active=bool(wait)) <= MOVE_TIMEOUT_S:
        return wait
    message = f"the drain of {name} continues after waiting {MOVE_TIMEOUT_S:g} s for {wait}"
    coordinator.events.warn_rarely(name, "ServiceAddressNotMoved", message)
    return ""


def _unmoved(coordinator: Coordinator, host: HostRecord) -> str:
    if coordinator.sessions.disconnected_for(host.name) > OFFLINE_AFTER_S:
        return ""
    own = by_node(coordinator.records.service_addresses()).get(host.address, [])
    settings = coordinator.records.require_cluster().cluster.service_load_balancer
    for address in sorted((_exported(coordinator, host.name, leaving=True) or set()) - {each.address for each in own}):
        if in_pool(settings, address):
            return f"{host.name} to withdraw {address}"
    if not own:
        return ""
    if host.name not in coordinator.memory(ServiceProgress).leaving:
        return f"other nodes to be chosen for the Service addresses of {host.name}"
    reports = Reports(coordinator)
    for entry in own:
        if entry.bgp and entry.draining:
            return f"another node to announce {entry.address} ({entry.service})"
        if entry.candidates and host.address in entry.draining:
            what = f"{entry.address} ({entry.service})"
            holders = reports.holders(entry)
            if not holders or host.name in holders:
                return f"another node to take {what} from {host.name}"
            if reports.may_use(host.address, entry.address):
                return f"the connections to {what} on {host.name} to finish"
    return ""
