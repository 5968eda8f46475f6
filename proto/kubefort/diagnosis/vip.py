"""Read who holds the virtual IP from what the control-plane hosts report."""

from dataclasses import dataclass

from kubefort import findings
from kubefort.model.hosts.status import BgpStatus
from kubefort.model.network.vip import VipStatus, status_of
from kubefort.model.reports.overview import HostOverview, Overview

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
