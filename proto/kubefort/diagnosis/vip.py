"""Judge the virtual IP from what the control-plane hosts report."""

from collections.abc import Iterator
from dataclasses import dataclass

from kubefort import findings
from kubefort.model.hosts.status import BgpStatus, Severity
from kubefort.model.network.vip import VipStatus, status_of
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fixes
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import HostOverview, Overview

_SHOW_LOG = "journalctl -u kubefort-vip -n 50"
_HAS_NOT_ANSWERED = (findings.AGENT_TIMEOUT.id, findings.CHECK_PENDING.id)


@dataclass(frozen=True)
class VipCandidate:
    """A host that can hold the virtual IP.

    Attributes:
        known: Whether the host's report is current. If not, the host may or may not hold the address.
        holds: Whether the host holds the address or, if `anycast`, announces it over BGP.
        answers: Whether kubefort-vip responds on the host.
        status: None if kubefort-vip does not respond, or responds in a format that this version cannot decode.
        clock: The host's clock minus the coordinator's in seconds, or None if unknown.
        etcd: The reason why etcd is unhealthy on the host, or None.
        anycast: Whether the virtual IP is announced over BGP, by any number of hosts, instead of held with VRRP.
    """

    name: str
    connected: bool
    known: bool
    answers: bool
    holds: bool
    status: VipStatus | None
    clock: float | None
    etcd: str | None = None
    anycast: bool = False
    bgp: BgpStatus | None = None


def members(overview: Overview) -> tuple[VipCandidate, ...]:
    """Return the control-plane hosts of the cluster, sorted by name."""
    late_hosts: set[str] = set()
    if overview.health:
        for finding in overview.health.problems:
            if finding.reason in _HAS_NOT_ANSWERED:
                late_hosts.update(finding.hosts)
    vip = overview.cluster.vip if overview.cluster else None
    bgp_address = vip.address if vip and vip.mode == "bgp" else None
    hosts = sorted(overview.control_planes, key=lambda host: host.name)
    return tuple(_candidate(host, bgp_address, is_late=host.name in late_hosts) for host in hosts)


def _candidate(host: HostOverview, bgp_address: str | None, *, is_late: bool) -> VipCandidate:
    """Describe a host. `bgp_address` is the virtual IP if it is announced over BGP, and None with VRRP.

    `is_late` says that the host has not answered the health check, so its status may be old.
    """
    status = host.status
    anycast = bgp_address is not None
    if status is None:
        return VipCandidate(
            host.name, host.connected, known=False, answers=False, holds=False, status=None, clock=None, anycast=anycast
        )

    is_current = host.connected and not is_late and not status.vip_unknown
    if bgp_address is None:
        holds = bool(status.vip.get("holder"))
    elif status.bgp is None:
        holds = False
    else:
        holds = status.bgp.announces(bgp_address)
        is_current = is_current and not status.bgp.unknown

    clock_ahead_s = None
    if status.facts.time and host.last_seen:
        clock_ahead_s = round(status.facts.time - host.last_seen, 3)
    etcd = status.condition("etcd")
    return VipCandidate(
        host.name,
        host.connected,
        known=is_current,
        answers=bool(status.vip),
        holds=host.connected and holds,
        status=status_of(status.vip),
        clock=clock_ahead_s,
        etcd=etcd.message if etcd is not None and etcd.failed else None,
        anycast=anycast,
        bgp=status.bgp,
    )


def holders(overview: Overview) -> tuple[str, ...]:
    """Return the hosts that report holding the virtual IP. A healthy cluster has one, or with BGP at least one."""
    return tuple(member.name for member in members(overview) if member.holds)


def holder_fault(candidates: tuple[VipCandidate, ...]) -> str | None:
    """Return the ID of the finding if the virtual IP has no holder or too many, and otherwise None.

    HealthUnknown means that no host reports holding it, but that a host without a current report (not `known`)
    might. Over BGP (`anycast`), any number of hosts may announce it.
    """
    is_anycast = any(candidate.anycast for candidate in candidates)
    holding = [candidate for candidate in candidates if candidate.holds]
    if not holding:
        if not all(candidate.known for candidate in candidates):
            return findings.HEALTH_UNKNOWN.id
        return findings.VIP_NOT_ANNOUNCED.id if is_anycast else findings.VIP_NOT_HELD.id
    confirmed_holders = [candidate for candidate in holding if candidate.known]
    if len(confirmed_holders) > 1 and not is_anycast:
        return findings.VIP_HELD_TWICE.id
    return None


def why_not_announced(member: VipCandidate) -> str:
    """Return why a host does not announce the virtual IP over BGP."""
    if member.bgp is None:
        return "no BGP peer selects the host"
    if not member.bgp.established:
        return "no BGP session is established"
    if member.status is None:
        return "kubefort-vip is not responding"
    if not member.status.health.healthy:
        return f"the API server is unhealthy: {member.status.health.reason}"
    if member.status.holder:  # kubefort-vip offers the address, but BIRD exports it to no peer
        return "no established session carries its IP family"
    return member.status.reason


def conflicting_routers(status: VipStatus) -> tuple[str, ...]:
    """Describe the foreign routers that use this cluster's VRID. Other VRRP groups on the network are harmless."""
    return tuple(f"{router.address}: {router.message}" for router in status.foreign_routers if router.cause != "vrid")


def problems(overview: Overview) -> Iterator[Finding]:
    """Yield the findings about the virtual IP."""
    cluster = overview.cluster
    candidates = members(overview)
    if cluster is None or cluster.vip is None or not candidates:
        return
    # An operation may move the address or restart kubefort-vip, so nothing is an error meanwhile.
    if any(operation.kind != "etcd-snapshot" for operation in overview.running):
        yield from _check_holders(candidates, cluster.vip.address, "warning")
    else:
        yield from _check_candidates(candidates, cluster.vip.address)
        yield from _check_holders(candidates, cluster.vip.address, "error")


def _check_candidates(candidates: tuple[VipCandidate, ...], address: str) -> Iterator[Finding]:
    """Report the hosts that could not take the virtual IP, or that see a foreign router."""
    is_served = any(candidate.holds and candidate.known for candidate in candidates)
    for candidate in candidates:
        hosts = (candidate.name,)
        conflicts = conflicting_routers(candidate.status) if candidate.status else ()
        lacks_bgp_peer = candidate.known and candidate.anycast and candidate.bgp is None
        if candidate.known and not candidate.answers:
            yield findings.VIP_NOT_RESPONDING.report(hosts=hosts)
        elif conflicts:
            yield findings.VIP_ROUTER_CONFLICT.report(detail="; ".join(conflicts), hosts=hosts)
        elif lacks_bgp_peer and is_served:  # if no host serves it, _check_holders gives the reason for each
            yield findings.VIP_NOT_ANNOUNCED.report(
                f"the host cannot announce the virtual IP {address}",
                why_not_announced(candidate),
                fixes=(fixes.by_hand("add a peer for the host to bgp.peers in cluster.yaml, and run `kfctl apply`"),),
                hosts=hosts,
                severity="warning",
            )


def _check_holders(candidates: tuple[VipCandidate, ...], address: str, severity: Severity) -> Iterator[Finding]:
    """Report a virtual IP that has no holder, or too many."""
    fault = holder_fault(candidates)
    if fault == findings.HEALTH_UNKNOWN.id:
        silent_hosts = [candidate.name for candidate in candidates if not candidate.known]
        yield findings.HEALTH_UNKNOWN.report(
            f"the holder of the virtual IP {address} is unknown",
            f"no current report from {', '.join(silent_hosts)}",
            fixes=(fixes.inspect("kfctl", "vip", "status"),),
        )
    elif fault == findings.VIP_NOT_HELD.id:
        line = f"systemctl status kubefort-vip; {_SHOW_LOG}"
        todo: Fixes = (fixes.shell(line, "or on another control-plane host", candidates[0].name),)
        yield findings.VIP_NOT_HELD.report(f"no host holds the virtual IP {address}", fixes=todo, severity=severity)
    elif fault == findings.VIP_NOT_ANNOUNCED.id:
        detail = "; ".join(f"{candidate.name}: {why_not_announced(candidate)}" for candidate in candidates)
        yield findings.VIP_NOT_ANNOUNCED.report(
            f"no host announces the virtual IP {address}", detail, severity=severity
        )
    elif fault == findings.VIP_HELD_TWICE.id:
        names = [candidate.name for candidate in candidates if candidate.holds and candidate.known]
        todo = tuple(fixes.shell(f"ip address show to {address}; {_SHOW_LOG}", host=name) for name in names)
        yield findings.VIP_HELD_TWICE.report(
            f"more than one host holds the virtual IP {address}",
            f"{', '.join(names)} each reported holding it; check that VRRP advertisements pass between them",
            fixes=todo,
            severity=severity,
        )
