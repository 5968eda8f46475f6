"""Pick the fields that the page shows. Nothing else, such as the cluster's settings, reaches the browser."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from kubefort.diagnosis import vip
from kubefort.diagnosis.cluster import FLEET_CA_WARNING_S
from kubefort.diagnosis.hosts import EXPIRES_SOON_S
from kubefort.model.hosts.status import BgpStatus, Event
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import HostOverview, Overview
from msgspec.structs import asdict

from kfctl.dashboard.paging import Data
from kfctl.output.certificates import served
from kfctl.output.formatting import with_defaults

MAX_NAMES = 8
MAX_QUOTED_LINES = 40


def host(each: HostOverview) -> Data:
    status = each.status
    runtime = status.runtime if status else None
    notes = [
        f"{condition.name} is {'slow to answer' if condition.unknown else 'unhealthy'}"
        for condition in (status.conditions if status else ())
        if not condition.ok
    ]
    notes += [f"stage {each.stage}"] if each.stage != "node" else []
    notes += [f"certificate {each.identity}"] if each.identity != "valid" else []
    notes += ["reboot required"] if status and status.reboot_required else []
    sessions = status.bgp.sessions if status and status.bgp and each.connected else ()
    notes += [f"{'BFD' if one.established else 'BGP'} with {one.peer} is down" for one in sessions if one.is_faulty]
    return {
        "name": each.name,
        "state": each.state,
        "role": each.role,
        "address": each.address,
        "kubernetes": each.kubernetes_version,
        "upgradingTo": each.upgrading_to,
        "agent": status.version if status else "",
        "containerd": runtime.bundled_containerd or runtime.own_containerd if runtime else "",
        "lastSeen": each.last_seen,
        "notes": notes,
    }


def host_details(each: HostOverview) -> Data:
    status = each.status
    conditions = {condition.name: condition for condition in status.conditions} if status else {}
    return {
        "host": host(each),
        "connected": each.connected,
        "facts": status and {k: getattr(status.facts, k) for k in ("os", "kernel", "architecture", "cpus", "memory")},
        "booted": status.booted if status else 0.0,
        "labels": [f"{key}={value}" for key, value in each.labels.items()],
        "pending": [pending.message for pending in status.pending[:MAX_QUOTED_LINES]] if status else [],
        "bgp": _bgp(status.bgp) if status and status.bgp else None,
        "components": [
            {
                "name": name,
                "runMode": each.run_modes.get(name, ""),
                "ok": conditions[name].ok if name in conditions else None,
                "unknown": name in conditions and conditions[name].unknown,
                "message": conditions[name].message if name in conditions else "",
            }
            for name in dict.fromkeys((*each.run_modes, *conditions))
        ],
    }


def _bgp(status: BgpStatus) -> Data:
    notes = {**dict.fromkeys(status.reduced, " (reduced)"), **dict.fromkeys(status.leaving, " (leaving)")}
    return {
        "unknown": status.unknown,
        "sessions": with_defaults(status.sessions),
        "announced": [each + notes.get(each, "") for each in status.announced[:MAX_QUOTED_LINES]],
        "announcedTotal": len(status.announced),
    }


def findings(found: Iterable[Finding]) -> list[Data]:
    """Return findings with keys that stay the same while a duration in their text grows."""
    rows: dict[str, Data] = {}
    for each in found:
        key = f"{each.host}/{each.reason}/{each.command}"
        while key in rows:
            key += "+"
        hosts = {"host": each.host, "hosts": each.hosts[:MAX_NAMES], "hostsTotal": len(each.hosts)}
        rows[key] = {"key": key, **asdict(each), **hosts, "fixes": with_defaults(each.fixes), "command": each.command}
    return list(rows.values())


def addresses(overview: Overview) -> list[Data]:
    """Return the virtual IP and the addresses of Services. `uncertain`: a silent host may hold the address."""
    away = {host.name for host in overview.hosts if not host.connected}

    def row(address: str, service: str, holders: Sequence[str], able: Sequence[str], draining: Sequence[str]) -> Data:
        return {
            "address": address,
            "service": service,
            "holders": holders[:MAX_NAMES],
            "backups": [name for name in able if name not in holders and name not in away][:MAX_NAMES],
            "draining": draining[:MAX_NAMES],
            "uncertain": not away.isdisjoint(able),
        }

    rows = [
        row(s.address, s.service, s.holders, s.candidates, s.draining) | _mode(bgp=s.bgp)
        for s in overview.service_addresses
    ]
    if overview.cluster is None or overview.cluster.vip is None:
        return rows
    members = [member.name for member in vip.members(overview)]
    api = row(overview.cluster.vip.address, "Kubernetes API", vip.holders(overview), members, ())
    uncertain = not all(member.known for member in vip.members(overview))
    return [{**api, "uncertain": uncertain, **_mode(bgp=overview.cluster.vip.mode == "bgp")}, *rows]


def _mode(*, bgp: bool) -> Data:
    return {"bgp": True, "backups": []} if bgp else {}


def certificates(hosts: Iterable[HostOverview], overview: Overview | None = None) -> list[Data]:
    """Return the certificates of `hosts` by expiry; with `overview`, also the fleet CAs and the fleet's earliest."""
    found = [(host.name, state) for host in hosts if host.status for state in host.status.certificates]
    found += [("", each) for each in overview.fleet_cas] if overview else []
    rows = {(host, c.name): _certificate(host, c.name, c.not_after, c.issuer, served(c)) for host, c in found}
    if overview and (first := overview.summary.earliest_expiry):
        rows.setdefault((first.host, first.name), _certificate(first.host, first.name, first.not_after))
    return sorted(rows.values(), key=lambda row: (row["notAfter"], row["host"], row["name"]))


def _certificate(host: str, name: str, not_after: float, issuer: str = "", state: str = "") -> Data:
    """`warnAfter` is the time from which the certificate is a finding. A fleet CA has no `host`."""
    times = {"notAfter": not_after, "warnAfter": not_after - (EXPIRES_SOON_S if host else FLEET_CA_WARNING_S)}
    return {"host": host, "name": name, **times, "issuer": issuer, "served": state}


def snapshots(overview: Overview, limit: int) -> Data:
    newest = sorted(overview.snapshots, key=lambda each: -each.created)[:limit]
    return {"snapshots": with_defaults(newest), "backup": overview.backup and {"created": overview.backup.created}}


def event(each: Event, key: int) -> Data:
    shown = {name: getattr(each, name) for name in ("time", "host", "reason", "message", "kind", "source")}
    return {"key": key, "diff": each.diff[:MAX_QUOTED_LINES], **shown}
