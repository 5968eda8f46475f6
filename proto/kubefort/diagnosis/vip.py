"""Judge the virtual IP from what the control-plane hosts report."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from kubefort.model.health import Problem, Reason
from kubefort.model.overview import HostOverview, Overview
from kubefort.model.vip import VipStatus
from kubefort.model.vip_status import status_of

_LOGS = "journalctl -u kubefort-vip -n 50"


@dataclass(frozen=True)
class Member:
    """A host that can hold the virtual IP.

    Attributes:
        known: Whether the rest is current. If not, the host may or may not hold the address.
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


def members(overview: Overview) -> tuple[Member, ...]:
    """Return the control-plane hosts of the cluster, sorted by name."""
    planes, found = overview.control_planes, overview.health.problems if overview.health else ()
    late = {name for each in found if each.reason in (Reason.AGENT_TIMEOUT, Reason.PENDING) for name in each.hosts}
    return tuple(_member(host, late=host.name in late) for host in sorted(planes, key=lambda host: host.name))


def _member(host: HostOverview, *, late: bool) -> Member:
    status = host.status
    clock = status.facts.time - host.last_seen if status is not None and status.facts.time and host.last_seen else None
    raw = status.vip if status is not None else {}
    etcd = status.condition("etcd") if status is not None else None
    return Member(
        host.name,
        host.connected,
        known=host.connected and status is not None and not status.vip_unknown and not late,
        answers=bool(raw),
        holds=host.connected and bool(raw.get("holder")),
        status=status_of(raw),
        clock=None if clock is None else round(clock, 3),
        etcd=etcd.message if etcd is not None and etcd.failed else "",
    )


def holders(overview: Overview) -> tuple[str, ...]:
    """Return the hosts that report holding the virtual IP. A healthy cluster has exactly one."""
    return tuple(member.name for member in members(overview) if member.holds)


def holder_fault(seen: tuple[Member, ...]) -> Reason | None:
    """Return None if one host holds the virtual IP. UNKNOWN means that only one that could not be asked may hold it."""
    if not any(each.holds for each in seen):
        return Reason.VIP_NOT_HELD if all(each.known for each in seen) else Reason.UNKNOWN
    return Reason.VIP_HELD_TWICE if sum(each.holds and each.known for each in seen) > 1 else None


def conflicting_routers(status: VipStatus) -> tuple[str, ...]:
    """Describe the foreign routers that use this cluster's VRID. Other VRRP groups on the network are harmless."""
    return tuple(f"{each.address}: {each.message}" for each in status.foreign_routers if each.cause != "vrid")


def problems(overview: Overview) -> Iterator[Problem]:
    """Yield the problems. An operation may move the address or restart kubefort-vip, so none is an error meanwhile."""
    cluster, seen = overview.cluster, members(overview)
    if cluster is None or cluster.vip is None or not seen:
        return
    changing = any(each.kind != "etcd-snapshot" for each in overview.running)
    severity: Literal["error", "warning"] = "warning" if changing else "error"
    address, held = cluster.vip.address, [member.name for member in seen if member.holds and member.known]
    for member in () if changing else seen:
        if member.known and not member.answers:
            command = f"on {member.name}: systemctl status kubefort-vip; {_LOGS}"
            yield Problem(Reason.VIP_NOT_RESPONDING, "kubefort-vip is not responding", "", command, (member.name,))
        elif member.status is not None and (why := "; ".join(conflicting_routers(member.status))):
            what = "foreign VRRP routers conflict with the virtual IP"
            yield Problem(Reason.VIP_ROUTER_CONFLICT, what, why, "kfctl vip status", (member.name,), "warning")
    fault = holder_fault(seen)
    if fault == Reason.UNKNOWN:
        why = f"no current report from {', '.join(member.name for member in seen if not member.known)}"
        what = f"the holder of the virtual IP {address} is unknown"
        yield Problem(Reason.UNKNOWN, what, why, "kfctl vip status", severity="warning")
    elif fault == Reason.VIP_NOT_HELD:
        command = f"on a control-plane host: systemctl status kubefort-vip; {_LOGS}"
        yield Problem(Reason.VIP_NOT_HELD, f"no host holds the virtual IP {address}", "", command, (), severity)
    elif fault == Reason.VIP_HELD_TWICE:
        what = f"more than one host holds the virtual IP {address}"
        why = f"{', '.join(held)} each reported holding it; check that VRRP advertisements pass between them"
        command = f"on each of them: ip address show to {address}; {_LOGS}"
        yield Problem(Reason.VIP_HELD_TWICE, what, why, command, (), severity)
