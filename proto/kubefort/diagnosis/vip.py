"""Judge the virtual IP from what the control-plane hosts report."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from kubefort.model.hosts.status import BgpStatus, Severity
from kubefort.model.network.vip import VipStatus, status_of
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Problem, Reason
from kubefort.model.reports.overview import HostOverview, Overview

_LOGS = "journalctl -u kubefort-vip -n 50"
_UNIT = f"systemctl status kubefort-vip; {_LOGS}"
_STATUS = (fixes.inspect("kfctl", "vip", "status"),)


@dataclass(frozen=True)
class VipCandidate:
    """A host that can hold the virtual IP.

    Attributes:
        known: Whether the rest is current. If not, the host may or may not hold the address.
        holds: Whether the host holds the address or, if `anycast`, announces it over BGP.
        answers: Whether kubefort-vip responds on the host.
        status: None if kubefort-vip does not respond, or responds in a format that this version cannot decode.
        clock: The host's clock minus the coordinator's in seconds, or None if unknown.
        etcd: The reason why etcd is unhealthy on the host, or "" if it is healthy.
    """

    name: str
    connected: bool
    known: bool
    answers: bool
    holds: bool
    status: VipStatus | None
    clock: float | None
    etcd: str = ""
    anycast: bool = False
    bgp: BgpStatus | None = None


def members(overview: Overview) -> tuple[VipCandidate, ...]:
    """Return the control-plane hosts of the cluster, sorted by name."""
    planes = overview.control_planes
    found = overview.health.problems if overview.health else ()
    late = {name for each in found if each.reason in (Reason.AGENT_TIMEOUT, Reason.PENDING) for name in each.hosts}
    vip = overview.cluster.vip if overview.cluster else None
    announced = vip.address if vip and vip.mode == "bgp" else ""
    ordered = sorted(planes, key=lambda host: host.name)
    return tuple(_member(host, announced, late=host.name in late) for host in ordered)


def _member(host: HostOverview, announced: str, *, late: bool) -> VipCandidate:
    status = host.status
    clock = status.facts.time - host.last_seen if status is not None and status.facts.time and host.last_seen else None
    raw = status.vip if status is not None else {}
    etcd = status.condition("etcd") if status is not None else None
    bgp = status.bgp if status is not None else None
    holds = bgp is not None and bgp.announces(announced) if announced else bool(raw.get("holder"))
    slow = late or bool(announced and bgp and bgp.unknown)
    return VipCandidate(
        host.name,
        host.connected,
        known=host.connected and status is not None and not status.vip_unknown and not slow,
        answers=bool(raw),
        holds=host.connected and holds,
        status=status_of(raw),
        clock=None if clock is None else round(clock, 3),
        etcd=etcd.message if etcd is not None and etcd.failed else "",
        anycast=bool(announced),
        bgp=bgp,
    )


def holders(overview: Overview) -> tuple[str, ...]:
    """Return the hosts that report holding the virtual IP. A healthy cluster has one, or with BGP at least one."""
    return tuple(member.name for member in members(overview) if member.holds)


def holder_fault(seen: tuple[VipCandidate, ...]) -> Reason | None:
    """Return None if the virtual IP is served. UNKNOWN means that only a host that could not be asked may serve it."""
    anycast = any(each.anycast for each in seen)
    if not any(each.holds for each in seen):
        absent = Reason.VIP_NOT_ANNOUNCED if anycast else Reason.VIP_NOT_HELD
        return absent if all(each.known for each in seen) else Reason.UNKNOWN
    return Reason.VIP_HELD_TWICE if not anycast and sum(each.holds and each.known for each in seen) > 1 else None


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
    return "no established session carries its IP family" if member.status.holder else member.status.reason


def conflicting_routers(status: VipStatus) -> tuple[str, ...]:
    """Describe the foreign routers that use this cluster's VRID. Other VRRP groups on the network are harmless."""
    return tuple(f"{router.address}: {router.message}" for router in status.foreign_routers if router.cause != "vrid")


def problems(overview: Overview) -> Iterator[Problem]:
    """Yield the problems. An operation may move the address or restart kubefort-vip, so none is an error meanwhile."""
    cluster = overview.cluster
    seen = members(overview)
    if cluster is None or cluster.vip is None or not seen:
        return
    changing = any(each.kind != "etcd-snapshot" for each in overview.running)
    severity: Severity = "warning" if changing else "error"
    address = cluster.vip.address
    held = [member.name for member in seen if member.holds and member.known]
    for member in () if changing else seen:
        if member.known and not member.answers:
            todo = (fixes.shell(_UNIT, host=member.name),)
            yield Problem(Reason.VIP_NOT_RESPONDING, "kubefort-vip is not responding", "", todo, (member.name,))
        elif member.status is not None and (why := "; ".join(conflicting_routers(member.status))):
            what = "foreign VRRP routers conflict with the virtual IP"
            yield Problem(Reason.VIP_ROUTER_CONFLICT, what, why, _STATUS, (member.name,), "warning")
        elif member.known and member.anycast and member.bgp is None and held:
            what = f"the host cannot announce the virtual IP {address}"
            why = why_not_announced(member)
            todo = (fixes.by_hand("add a peer for the host to bgp.peers in cluster.yaml, and run `kfctl apply`"),)
            yield Problem(Reason.VIP_NOT_ANNOUNCED, what, why, todo, (member.name,), "warning")
    fault = holder_fault(seen)
    if fault == Reason.UNKNOWN:
        why = f"no current report from {', '.join(member.name for member in seen if not member.known)}"
        what = f"the holder of the virtual IP {address} is unknown"
        yield Problem(Reason.UNKNOWN, what, why, _STATUS, severity="warning")
    elif fault == Reason.VIP_NOT_HELD:
        todo = (fixes.shell(_UNIT, "or on another control-plane host", seen[0].name),)
        yield Problem(Reason.VIP_NOT_HELD, f"no host holds the virtual IP {address}", "", todo, (), severity)
    elif fault == Reason.VIP_NOT_ANNOUNCED:
        why = "; ".join(f"{member.name}: {why_not_announced(member)}" for member in seen)
        yield Problem(fault, f"no host announces the virtual IP {address}", why, _STATUS, (), severity)
    elif fault == Reason.VIP_HELD_TWICE:
        what = f"more than one host holds the virtual IP {address}"
        why = f"{', '.join(held)} each reported holding it; check that VRRP advertisements pass between them"
        looks = tuple(fixes.shell(f"ip address show to {address}; {_LOGS}", host=name) for name in held)
        yield Problem(Reason.VIP_HELD_TWICE, what, why, looks, (), severity)
