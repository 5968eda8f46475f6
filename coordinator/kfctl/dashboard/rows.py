"""Pick the fields that the page shows. Nothing else, such as the cluster's settings, reaches the browser."""

from collections.abc import Iterable, Sequence

from kubefort.diagnosis import vip
from kubefort.model.hosts.status import BgpStatus, Event
from kubefort.model.reports.health import EXPIRES_SOON_S, FLEET_CA_WARNING_S, Finding
from kubefort.model.reports.overview import HostOverview, Overview
from msgspec.structs import asdict

from kfctl.dashboard.paging import Data
from kfctl.output.certificates import HostCertificate, served
from kfctl.output.formatting import with_defaults

MAX_NAMES = 8
MAX_QUOTED_LINES = 40
_SHOWN_FACTS = ("os", "kernel", "architecture", "cpus", "memory")


def host(overview: HostOverview) -> Data:
    """Return a host's row in the list of hosts."""
    status = overview.status
    containerd = ""
    if status and status.runtime:
        containerd = status.runtime.bundled_containerd or status.runtime.own_containerd
    return {
        "name": overview.name,
        "state": overview.state,
        "role": overview.role,
        "pool": overview.pool,
        "address": overview.address,
        "kubernetes": overview.kubernetes_version,
        "upgradingTo": overview.upgrading_to,
        "agent": status.version if status else "",
        "containerd": containerd,
        "lastSeen": overview.last_seen,
        "notes": _host_notes(overview),
    }


def _host_notes(overview: HostOverview) -> list[str]:
    """Return short remarks about what is unusual on a host."""
    status = overview.status
    notes = []
    if status:
        for condition in status.conditions:
            if not condition.ok:
                problem = "slow to answer" if condition.unknown else "unhealthy"
                notes.append(f"{condition.name} is {problem}")
    if overview.stage != "node":
        notes.append(f"stage {overview.stage}")
    if overview.identity != "valid":
        notes.append(f"certificate {overview.identity}")
    if status and status.reboot_required:
        notes.append("reboot required")
    if overview.connected and status and status.bgp:
        for session in status.bgp.sessions:
            if session.is_faulty:
                # A session that is established can be faulty only in its BFD.
                protocol = "BFD" if session.established else "BGP"
                notes.append(f"{protocol} with {session.peer} is down")
    return notes


def host_details(overview: HostOverview) -> Data:
    """Return the data for the view of one host."""
    details: Data = {
        "host": host(overview),
        "connected": overview.connected,
        "facts": None,
        "booted": 0.0,
        "labels": [f"{key}={value}" for key, value in overview.labels.items()],
        "pending": [],
        "bgp": None,
        "components": _components(overview),
    }
    status = overview.status
    if status is not None:
        details["facts"] = {name: getattr(status.facts, name) for name in _SHOWN_FACTS}
        details["booted"] = status.booted
        details["pending"] = [pending.message for pending in status.pending[:MAX_QUOTED_LINES]]
        details["bgp"] = _bgp(status.bgp) if status.bgp else None
    return details


def _components(overview: HostOverview) -> list[Data]:
    """Return a row for each component that has a run mode or a condition. `ok` is None if it has no condition."""
    conditions = {}
    if overview.status:
        conditions = {condition.name: condition for condition in overview.status.conditions}
    rows = []
    for name in dict.fromkeys((*overview.run_modes, *conditions)):
        row: Data = {"name": name, "runMode": overview.run_modes.get(name, "")}
        if condition := conditions.get(name):
            row.update(ok=condition.ok, unknown=condition.unknown, message=condition.message)
        else:
            row.update(ok=None, unknown=False, message="")
        rows.append(row)
    return rows


def _bgp(status: BgpStatus) -> Data:
    announced = []
    for route in status.announced[:MAX_QUOTED_LINES]:
        if route in status.leaving:
            announced.append(f"{route} (leaving)")
        elif route in status.reduced:
            announced.append(f"{route} (reduced)")
        else:
            announced.append(route)
    return {
        "unknown": status.unknown,
        "sessions": with_defaults(status.sessions),
        "announced": announced,
        "announcedTotal": len(status.announced),
    }


def findings(diagnosis: Iterable[Finding]) -> list[Data]:
    """Return a row for each finding, with a unique `key` by which the page recognizes it after a refresh."""
    rows: dict[str, Data] = {}
    for finding in diagnosis:
        # The key leaves out the message, which changes when a duration in it grows.
        key = f"{finding.host}/{finding.reason}/{finding.command}"
        while key in rows:
            key += "+"
        rows[key] = {
            "key": key,
            **asdict(finding),
            "host": finding.host,
            "hosts": finding.hosts[:MAX_NAMES],
            "hostsTotal": len(finding.hosts),
            "fixes": with_defaults(finding.fixes),
            "command": finding.command,
        }
    return list(rows.values())


def addresses(overview: Overview) -> list[Data]:
    """Return the rows of the virtual IP and of the addresses of Services.

    `uncertain` is true if a host that has not reported may hold the address.
    """
    disconnected = {host.name for host in overview.known_hosts if not host.connected}
    rows = []
    if overview.cluster is not None and overview.cluster.vip is not None:
        members = vip.members(overview)
        holders = vip.holders(overview)
        row: Data = {
            "address": overview.cluster.vip.address,
            "service": "Kubernetes API",
            "holders": holders[:MAX_NAMES],
            "backups": _backups([member.name for member in members], holders, disconnected),
            "draining": (),
            "uncertain": not all(member.known for member in members),
        }
        if overview.cluster.vip.mode == "bgp":
            row.update(bgp=True, backups=[])
        rows.append(row)
    for entry in overview.service_addresses:
        row = {
            "address": entry.address,
            "service": entry.service,
            "holders": entry.holders[:MAX_NAMES],
            "backups": _backups(entry.candidates, entry.holders, disconnected),
            "draining": entry.draining[:MAX_NAMES],
            "uncertain": any(name in disconnected for name in entry.candidates),
        }
        if entry.bgp:
            row.update(bgp=True, backups=[])
        rows.append(row)
    return rows


def _backups(candidates: Sequence[str], holders: Sequence[str], disconnected: set[str]) -> list[str]:
    """Return the first of the hosts that can take over an address."""
    return [name for name in candidates if name not in holders and name not in disconnected][:MAX_NAMES]


def certificates(hosts: Iterable[HostOverview], overview: Overview | None = None) -> list[Data]:
    """Return the rows of the certificates of `hosts`, by expiry.

    With `overview`, add the fleet CAs and the certificate that expires first, whose host may not be among `hosts`.
    """
    host_certificates: list[HostCertificate] = []
    for host in hosts:
        if host.status:
            host_certificates += [HostCertificate(host.name, certificate) for certificate in host.status.certificates]
    if overview:
        # A fleet CA belongs to no host.
        host_certificates += [HostCertificate("", ca) for ca in overview.fleet_cas]
    rows = {}
    for host_name, certificate in host_certificates:
        rows[host_name, certificate.name] = _certificate(
            host_name, certificate.name, certificate.not_after, certificate.issuer, served(certificate)
        )
    if overview and overview.summary.earliest_expiry:
        earliest = overview.summary.earliest_expiry
        rows.setdefault((earliest.host, earliest.name), _certificate(earliest.host, earliest.name, earliest.not_after))
    return sorted(rows.values(), key=lambda row: (row["notAfter"], row["host"], row["name"]))


def _certificate(host: str, name: str, not_after: float, issuer: str = "", served_text: str = "") -> Data:
    """Return a certificate's row. `host` is "" for a fleet CA. From `warnAfter` on, the certificate is a finding."""
    warning_period = EXPIRES_SOON_S if host else FLEET_CA_WARNING_S
    return {
        "host": host,
        "name": name,
        "notAfter": not_after,
        "warnAfter": not_after - warning_period,
        "issuer": issuer,
        "served": served_text,
    }


def snapshots(overview: Overview, limit: int) -> Data:
    newest_first = sorted(overview.snapshots, key=lambda snapshot: snapshot.created, reverse=True)
    backup = {"created": overview.backup.created} if overview.backup else None
    return {"snapshots": with_defaults(newest_first[:limit]), "backup": backup}


def event(reported: Event, key: int) -> Data:
    shown = {name: getattr(reported, name) for name in ("time", "host", "reason", "message", "kind", "source")}
    return {"key": key, "diff": reported.diff[:MAX_QUOTED_LINES], **shown}
