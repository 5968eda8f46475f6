"""Format `kfctl vip status`: the virtual IP, Service addresses and BGP sessions, as text and as JSON. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator

from kubefort import findings
from kubefort.diagnosis import bgp
from kubefort.diagnosis.vip import VipCandidate, conflicting_routers, holder_fault, holders, members, why_not_announced
from kubefort.model.hosts.status import BgpSession, BgpStatus, host_route
from kubefort.model.network.vip import VipStatus
from kubefort.model.reports.overview import HostOverview, Overview, ServiceAddressOverview

from kfctl.output.formatting import columns, duration


def document(overview: Overview) -> dict[str, object]:
    """Return the JSON output. `status` is the kubefort.model.network.vip.VipStatus that kubefort-vip reports."""
    vip = overview.cluster.vip if overview.cluster else None
    held = holders(overview)
    return {
        "address": vip.address if vip else "",
        "mode": vip.mode if vip else "",
        "holder": held[0] if len(held) == 1 else "",
        "holders": held,
        "hosts": [
            {"name": member.name, "connected": member.connected, "clockOffset": member.clock, "status": member.status}
            for member in members(overview)
        ],
        "services": _service_entries(overview),
        "bgp": [{"name": host.name, "connected": host.connected, "status": each} for host, each in _speakers(overview)],
    }


def page(overview: Overview) -> str:
    """Return the text that `kfctl vip status` prints."""
    return "\n\n".join(filter(None, (_virtual_ip(overview), _service_addresses(overview), _sessions(overview))))


def _virtual_ip(overview: Overview) -> str:
    vip = overview.cluster.vip if overview.cluster else None
    if vip is None:
        return "The cluster has no virtual IP."
    seen = members(overview)
    facts = _announcers(seen) if vip.mode == "bgp" else _facts(seen)
    parts = [columns([("Virtual IP", vip.address), *facts])]
    if seen and vip.mode == "bgp":
        rows = (_announcer_row(each, host_route(vip.address)) for each in seen)
        parts.append(columns([("HOST", "ANNOUNCES", "HEALTHY", "SESSIONS", "REASON"), *rows]))
    elif seen:
        heading = (
            "HOST",
            "STATE",
            "PRIORITY",
            "HEALTHY",
            "RECEIVED",
            "LOST",
            "REJECTED",
            "TRANSITIONS",
            "SKEW",
            "REASON",
        )
        parts.append(columns([heading, *map(_row, seen)]))
    notes = [f"  {sentence}" for each in seen for sentence in _notes(each)]
    if notes:
        parts.append("\n".join(("Warnings:", *notes)))
    return "\n\n".join(parts)


def _announcers(seen: tuple[VipCandidate, ...]) -> Iterator[tuple[str, str]]:
    names = ", ".join(each.name for each in seen if each.holds) or "none"
    yield "Announced by", "unknown" if holder_fault(seen) == findings.HEALTH_UNKNOWN.id else names


def _announcer_row(member: VipCandidate, route: str) -> tuple[str, ...]:
    if not member.known:
        why = "no answer in time" if member.connected else "the agent is not connected"
        return member.name, "unknown", "-", "-", why
    own = member.bgp or BgpStatus()
    status = member.status
    announces = "reduced" if route in own.reduced else "leaving" if route in own.leaving else "yes"
    why = f"for {duration(status.since_s)}: {status.reason}" if status else "kubefort-vip is not responding"
    return (
        member.name,
        announces if member.holds else "no",
        "-" if status is None else "yes" if status.health.healthy else "no",
        f"{len(own.established)}/{len(own.sessions)}",
        why if member.holds else why_not_announced(member),
    )


def _speakers(overview: Overview) -> list[tuple[HostOverview, BgpStatus]]:
    hosts = sorted(overview.known_hosts, key=lambda host: host.name)
    return [(host, host.status.bgp) for host in hosts if host.status is not None and host.status.bgp is not None]


def _sessions(overview: Overview) -> str:
    """Return the table of BGP sessions and their problems, or "" if no host has a peer."""
    rows = list[tuple[str, ...]]()
    notes = list[str]()
    for host, status in _speakers(overview):
        if not host.connected or status.unknown or not status.sessions:
            state = "unknown" if not host.connected or status.unknown else "BIRD is not responding"
            rows.append((host.name, "-", "-", "-", state, "-", "-", "-"))
            continue
        rows += (_session_row(host.name, session, overview.time) for session in status.sessions)
        faults = (bgp.of_session(session, host.name) for session in status.sessions if session.is_faulty)
        notes += (f"  {host.name}: {fault.message}; {fault.detail}" for fault in faults)
    if not rows:
        return ""
    parts = [columns([("HOST", "BGP PEER", "PEER AS", "LOCAL AS", "STATE", "FOR", "BFD", "ANNOUNCED"), *rows])]
    if (more := overview.summary.hosts - len(overview.known_hosts)) > 0:
        parts.append(f"{more} more hosts are not listed. `kfctl status` reports the problems of all sessions.")
    if notes:
        parts.append("\n".join(("Warnings:", *notes)))
    return "\n\n".join(parts)


def _session_row(host: str, each: BgpSession, now: float) -> tuple[str, ...]:
    state = f"down ({each.failure})" if each.failure else each.state
    age = duration(max(0.0, now - each.since))
    return host, each.peer, str(each.peer_as), str(each.local_as), state, age, each.bfd or "off", str(each.exported)


def _facts(seen: tuple[VipCandidate, ...]) -> Iterator[tuple[str, str]]:
    held = [each for each in seen if each.holds]
    if len(held) == 1 and held[0].status is not None:
        yield "Holder", f"{held[0].name}, for {duration(held[0].status.since_s)}: {held[0].status.reason}"
    else:
        names = " and ".join(each.name for each in held) or "none"
        yield "Holder", "unknown" if holder_fault(seen) == findings.HEALTH_UNKNOWN.id else names
    known = [each.status for each in seen if each.connected and each.status is not None]
    if known:
        yield "Group", f"VRID {_all(s.vrid for s in known)}, VRRP version {_all(s.version for s in known)}"
        yield "Advertisements", f"every {_all(s.interval_ms for s in known)}ms"
        yield "Authentication", _all(_authentication(status) for status in known)
    if len(held) == 1 and held[0].status is not None and (shared := held[0].status.connections).subscribers:
        yield "Connections", f"{shared.known}, known to {shared.subscribers} of {len(seen) - 1} backups"


def _all(values: Iterator[object]) -> str:
    """Join the distinct values. The result is a single value if all hosts agree."""
    return " / ".join(dict.fromkeys(map(str, values)))


def _authentication(status: VipStatus) -> str:
    if status.auth_mode == "off":
        return "off"
    others = [str(id) for id in status.auth_key_ids if id != status.auth_send_key_id]
    sent = "sent unsigned" if status.auth_send_key_id is None else f"signed with key {status.auth_send_key_id}"
    return f"{status.auth_mode}, {sent}" + (f", also accepts key {', '.join(others)}" if others else "")


def _row(member: VipCandidate) -> tuple[str, ...]:
    status = member.status
    if not member.connected or status is None:
        why = "kubefort-vip runs an incompatible version" if member.answers else "kubefort-vip is not responding"
        why = why if member.known else "no answer in time"
        why = why if member.connected else "the agent is not connected"
        return member.name, "unknown", *("-",) * 7, why
    own = status.priority
    now = status.effective_priority
    return (
        member.name,
        status.state,
        str(own) if own == now else f"{now} (of {own})",
        "yes" if status.health.healthy else "no",
        str(status.received),
        str(status.lost),
        str(sum(status.rejected.values())),
        str(status.transitions),
        "-" if member.clock is None else f"{member.clock:+.1f}s",
        f"for {duration(status.since_s)}: {status.reason}",
    )


def _notes(member: VipCandidate) -> Iterator[str]:
    status = member.status
    if not member.connected or status is None:
        return
    if not status.health.healthy:
        yield f"{member.name}: API server is unhealthy: {status.health.reason}"
    if member.etcd:
        yield f"{member.name}: etcd is unhealthy: {member.etcd}"
    if status.rejected:
        causes = ", ".join(f"{count} {cause}" for cause, count in sorted(status.rejected.items()))
        yield f"{member.name}: advertisements rejected: {causes}"
    yield from (f"{member.name}: foreign router {router}" for router in conflicting_routers(status))
    yield from (f"{member.name}: {warning}" for warning in status.warnings)
    if status.draining:
        yield f"{member.name}: {status.draining} connections opened before the virtual IP moved"


def _backups(entry: ServiceAddressOverview) -> tuple[str, ...]:
    return () if entry.bgp else tuple(name for name in entry.candidates if name not in entry.holders)


def _service_entries(overview: Overview) -> list[dict[str, object]]:
    """Return the Service addresses for JSON. `holder` is empty unless exactly one host reports holding the address."""
    return [
        {
            "address": address.address,
            "service": address.service,
            "pool": address.pool,
            "mode": "bgp" if address.bgp else "layer2",
            "holder": address.holders[0] if len(address.holders) == 1 else "",
            "holders": address.holders,
            "backups": _backups(address),
            "draining": address.draining,
            "externalTrafficPolicy": "Local" if address.local else "Cluster",
        }
        for address in overview.service_addresses
    ]


def _service_addresses(overview: Overview) -> str:
    """Return the table of addresses and their problems, or "" if the cluster has no pool."""
    pool = overview.cluster.service_load_balancer if overview.cluster else None
    if pool is None:
        return ""
    in_use = {address.address for address in overview.service_addresses}
    parts = [columns([("Service addresses", f"{', '.join(pool.ranges())} ({len(in_use)} in use)")])]
    disconnected = {host.name for host in overview.hosts if not host.connected}
    rows = [
        (
            address.address,
            address.service,
            ",".join(address.holders) or ("unknown" if disconnected.intersection(address.candidates) else "none"),
            ",".join(_backups(address)) or "-",
            "Local" if address.local else "Cluster",
            ",".join(address.draining) or "-",
            *([f"{address.pool} ({'bgp' if address.bgp else 'layer2'})"] if pool.pools else []),
        )
        for address in overview.service_addresses
    ]
    if rows:
        heading = ("ADDRESS", "SERVICE", "HOLDER", "BACKUPS", "POLICY", "DRAINING", *(["POOL"] if pool.pools else []))
        parts.append(columns([heading, *rows]))
    notes = [f"  {problem.message}" for problem in overview.service_problems]
    for host in overview.hosts:
        if host.connected and host.status is not None and (status := host.status.service_addresses) is not None:
            notes += (f"  {host.name}: {warning}" for warning in status.warnings)
            notes += (f"  {host.name}: receives no advertisements from {peer}" for peer in status.silent_peers)
    if notes:
        parts.append("\n".join(("Warnings:", *notes)))
    return "\n\n".join(parts)
