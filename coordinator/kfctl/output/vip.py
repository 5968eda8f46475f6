"""Format `kfctl vip status`: the virtual IP, Service addresses and BGP sessions, as text and as JSON. Does no I/O."""

from collections.abc import Iterable, Iterator

from kubefort import findings
from kubefort.diagnosis.vip import VipCandidate, conflicting_routers, holder_fault, holders, members, why_not_announced
from kubefort.model.hosts.status import BgpSession, BgpStatus, host_route
from kubefort.model.network.vip import VipStatus
from kubefort.model.reports.overview import HostOverview, Overview, ServiceAddressOverview
from kubefort.model.text import join_nonempty

from kfctl.output.formatting import columns, duration

_VRRP_HEADING = (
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


def document(overview: Overview) -> dict[str, object]:
    """Return the JSON output. `status` is the kubefort.model.network.vip.VipStatus that kubefort-vip reports."""
    vip = overview.cluster.vip if overview.cluster else None
    holder_names = holders(overview)
    return {
        "address": vip.address if vip else "",
        "mode": vip.mode if vip else "",
        "holder": holder_names[0] if len(holder_names) == 1 else "",
        "holders": holder_names,
        "hosts": [
            {"name": member.name, "connected": member.connected, "clockOffset": member.clock, "status": member.status}
            for member in members(overview)
        ],
        "services": _service_entries(overview),
        "bgp": [
            {"name": host.name, "connected": host.connected, "status": status}
            for host, status in _bgp_speakers(overview)
        ],
    }


def page(overview: Overview) -> str:
    """Return the text that `kfctl vip status` prints."""
    sections = [_virtual_ip(overview), _service_addresses(overview), _sessions(overview)]
    return "\n\n".join(section for section in sections if section is not None)


def _virtual_ip(overview: Overview) -> str:
    """Return the facts about the virtual IP, the table of the hosts that can hold it, and their warnings."""
    vip = overview.cluster.vip if overview.cluster else None
    if vip is None:
        return "The cluster has no virtual IP."
    candidates = members(overview)
    facts = [("Virtual IP", vip.address)]
    table: list[tuple[str, ...]]
    if vip.mode == "bgp":
        facts.append(("Announced by", _holder_names(candidates, separator=", ")))
        table = [("HOST", "ANNOUNCES", "HEALTHY", "SESSIONS", "REASON")]
        table += [_announcer_row(candidate, host_route(vip.address)) for candidate in candidates]
    else:
        facts += _vrrp_facts(candidates)
        table = [_VRRP_HEADING]
        table += [_vrrp_row(candidate) for candidate in candidates]
    parts = [columns(facts)]
    if candidates:
        parts.append(columns(table))
    warnings: list[str] = []
    for candidate in candidates:
        warnings += _warnings(candidate)
    if warnings:
        parts.append(_warnings_section(warnings))
    return "\n\n".join(parts)


def _warnings_section(warnings: list[str]) -> str:
    return "\n  ".join(["Warnings:", *warnings])


def _holder_names(candidates: tuple[VipCandidate, ...], separator: str) -> str:
    """Return the names of the hosts that hold or announce the virtual IP, or "none" or "unknown"."""
    if holder_fault(candidates) == findings.HEALTH_UNKNOWN.id:
        return "unknown"
    return separator.join(candidate.name for candidate in candidates if candidate.holds) or "none"


def _announcer_row(member: VipCandidate, route: str) -> tuple[str, ...]:
    """Return a host's cells for HOST, ANNOUNCES, HEALTHY, SESSIONS and REASON."""
    if not member.known:
        reason = "no answer in time" if member.connected else "the agent is not connected"
        return member.name, "unknown", "-", "-", reason
    bgp_status = member.bgp or BgpStatus()
    status = member.status
    if status is None:
        healthy = "-"
        reason = "kubefort-vip is not responding"
    else:
        healthy = "yes" if status.health.healthy else "no"
        reason = f"for {duration(status.since_s)}: {status.reason}"
    # A "reduced" or "leaving" route is still announced, but with that preference instead of the normal one.
    if not member.holds:
        announces = "no"
        reason = why_not_announced(member)
    elif route in bgp_status.reduced:
        announces = "reduced"
    elif route in bgp_status.leaving:
        announces = "leaving"
    else:
        announces = "yes"
    sessions = f"{len(bgp_status.established)}/{len(bgp_status.sessions)}"
    return member.name, announces, healthy, sessions, reason


def _bgp_speakers(overview: Overview) -> list[tuple[HostOverview, BgpStatus]]:
    hosts = sorted(overview.known_hosts, key=lambda host: host.name)
    return [(host, host.status.bgp) for host in hosts if host.status is not None and host.status.bgp is not None]


def _sessions(overview: Overview) -> str | None:
    """Return the table of BGP sessions and their problems, or None if no host has a peer."""
    rows: list[tuple[str, ...]] = []
    for host, status in _bgp_speakers(overview):
        if not host.connected or status.unknown:
            rows.append(_row_without_sessions(host.name, "unknown"))
        elif not status.sessions:
            rows.append(_row_without_sessions(host.name, "BIRD is not responding"))
        else:
            for session in status.sessions:
                rows.append(_session_row(host.name, session, overview.time))
    if not rows:
        return None
    parts = [columns([("HOST", "BGP PEER", "PEER AS", "LOCAL AS", "STATE", "FOR", "BFD", "ANNOUNCED"), *rows])]
    unlisted_hosts = overview.summary.hosts - len(overview.known_hosts)
    if unlisted_hosts > 0:
        parts.append(f"{unlisted_hosts} more hosts are not listed.")
    warnings = []
    for finding in overview.findings or ():
        if finding.reason in (findings.BGP_SESSION_DOWN.id, findings.BFD_SESSION_DOWN.id):
            warnings.append(join_nonempty(": ", finding.host, f"{finding.message}; {finding.detail}"))
    if warnings:
        parts.append(_warnings_section(warnings))
    return "\n\n".join(parts)


def _row_without_sessions(host: str, state: str) -> tuple[str, ...]:
    return host, "-", "-", "-", state, "-", "-", "-"


def _session_row(host: str, session: BgpSession, now: float) -> tuple[str, ...]:
    state = f"down ({session.failure})" if session.failure else session.state
    age = duration(max(0.0, now - session.since))
    return (
        host,
        session.peer,
        str(session.peer_as),
        str(session.local_as),
        state,
        age,
        session.bfd or "off",
        str(session.exported),
    )


def _vrrp_facts(candidates: tuple[VipCandidate, ...]) -> Iterator[tuple[str, str]]:
    """Yield the labels and values that describe the holder and the VRRP group."""
    holding = [candidate for candidate in candidates if candidate.holds]
    holder_status = holding[0].status if len(holding) == 1 else None
    if holder_status is not None:
        yield "Holder", f"{holding[0].name}, for {duration(holder_status.since_s)}: {holder_status.reason}"
    else:
        yield "Holder", _holder_names(candidates, separator=" and ")

    statuses = [candidate.status for candidate in candidates if candidate.connected and candidate.status is not None]
    if statuses:
        vrid = _distinct(status.vrid for status in statuses)
        version = _distinct(status.version for status in statuses)
        interval_ms = _distinct(status.interval_ms for status in statuses)
        yield "Group", f"VRID {vrid}, VRRP version {version}"
        yield "Advertisements", f"every {interval_ms}ms"
        yield "Authentication", _distinct(_authentication(status) for status in statuses)

    # The holder sends the list of its connections to the backups that subscribe to it.
    if holder_status is not None and holder_status.connections.subscribers:
        connections = holder_status.connections
        backup_count = len(candidates) - 1
        yield "Connections", f"{connections.known}, known to {connections.subscribers} of {backup_count} backups"


def _distinct(values: Iterable[object]) -> str:
    """Join the distinct values. The result is a single value if all hosts agree."""
    return " / ".join(dict.fromkeys(map(str, values)))


def _authentication(status: VipStatus) -> str:
    if status.auth_mode == "off":
        return "off"
    sending = "sent unsigned" if status.auth_send_key_id is None else f"signed with key {status.auth_send_key_id}"
    text = f"{status.auth_mode}, {sending}"
    other_key_ids = [str(key_id) for key_id in status.auth_key_ids if key_id != status.auth_send_key_id]
    if other_key_ids:
        text += f", also accepts key {', '.join(other_key_ids)}"
    return text


def _vrrp_row(member: VipCandidate) -> tuple[str, ...]:
    """Return a host's cells for the columns in _VRRP_HEADING."""
    status = member.status
    if not member.connected or status is None:
        return member.name, "unknown", "-", "-", "-", "-", "-", "-", "-", _why_no_status(member)
    priority = str(status.effective_priority)
    if status.effective_priority != status.priority:
        priority += f" (of {status.priority})"
    return (
        member.name,
        status.state,
        priority,
        "yes" if status.health.healthy else "no",
        str(status.received),
        str(status.lost),
        str(sum(status.rejected.values())),
        str(status.transitions),
        "-" if member.clock is None else f"{member.clock:+.1f}s",
        f"for {duration(status.since_s)}: {status.reason}",
    )


def _why_no_status(member: VipCandidate) -> str:
    if not member.connected:
        return "the agent is not connected"
    if not member.known:
        return "no answer in time"
    if member.answers:
        return "kubefort-vip runs an incompatible version"
    return "kubefort-vip is not responding"


def _warnings(member: VipCandidate) -> Iterator[str]:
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
    if entry.bgp:
        return ()
    return tuple(name for name in entry.candidates if name not in entry.holders)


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


def _service_addresses(overview: Overview) -> str | None:
    """Return the table of addresses and their problems, or None if the cluster has no pool."""
    load_balancer = overview.cluster.service_load_balancer if overview.cluster else None
    if load_balancer is None:
        return None
    in_use = {entry.address for entry in overview.service_addresses}
    parts = [columns([("Service addresses", f"{', '.join(load_balancer.ranges())} ({len(in_use)} in use)")])]
    if overview.service_addresses:
        parts.append(_service_table(overview, show_pools=bool(load_balancer.pools)))
    if warnings := _service_warnings(overview):
        parts.append(_warnings_section(warnings))
    return "\n\n".join(parts)


def _service_table(overview: Overview, *, show_pools: bool) -> str:
    disconnected = {host.name for host in overview.hosts if not host.connected}
    heading = ["ADDRESS", "SERVICE", "HOLDER", "BACKUPS", "POLICY", "DRAINING"]
    if show_pools:
        heading.append("POOL")
    rows = [heading]
    for entry in overview.service_addresses:
        if entry.holders:
            holder = ",".join(entry.holders)
        elif disconnected.intersection(entry.candidates):  # a disconnected host may hold the address
            holder = "unknown"
        else:
            holder = "none"
        backups = ",".join(_backups(entry)) or "-"
        policy = "Local" if entry.local else "Cluster"
        draining = ",".join(entry.draining) or "-"
        row = [entry.address, entry.service, holder, backups, policy, draining]
        if show_pools:
            mode = "bgp" if entry.bgp else "layer2"
            row.append(f"{entry.pool} ({mode})")
        rows.append(row)
    return columns(rows)


def _service_warnings(overview: Overview) -> list[str]:
    warnings = [problem.message for problem in overview.service_problems]
    for host in overview.hosts:
        if not host.connected or host.status is None or host.status.service_addresses is None:
            continue
        status = host.status.service_addresses
        warnings += [f"{host.name}: {warning}" for warning in status.warnings]
        warnings += [f"{host.name}: receives no advertisements from {peer}" for peer in status.silent_peers]
    return warnings
