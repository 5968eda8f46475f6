"""Format the coordinator's overview for `kfctl status` and `kfctl nodes`."""

from __future__ import annotations

from collections.abc import Sequence

from kubefort import findings
from kubefort.diagnosis.backups import newest_snapshot
from kubefort.diagnosis.cluster import diagnose, healthy
from kubefort.diagnosis.vip import holder_fault, holders, members
from kubefort.model.operations.operation import OperationState
from kubefort.model.reports.fleet import STATES
from kubefort.model.reports.health import ClusterHealth, Finding
from kubefort.model.reports.overview import FleetSummary, HostOverview, Overview
from kubefort.model.text import printable, printable_lines

from kfctl.output.formatting import columns, duration

SCREENFUL = 20
MAX_OPERATIONS = 5


def page(overview: Overview, found: Sequence[Finding] | None = None) -> str:
    """Return the text that `kfctl status` prints. `found` are the overview's findings, if the caller has them."""
    parts = [_cluster(overview)]
    if overview.hosts:
        parts.append(hosts(overview))
    if (hidden := overview.summary.matched - len(overview.hosts)) > 0:
        parts[-1] += f"\n... and {hidden} more hosts. To list them, add --limit=0, or select some with --status or -l."
    if overview.addons:
        rows = ((addon.name, addon.source, addon.pending or "none") for addon in overview.addons)
        parts.append(columns([("ADD-ON", "SOURCE", "PENDING CHANGES"), *rows]))
    parts += [_operation(operation, overview.time) for operation in overview.running[:MAX_OPERATIONS]]
    if (hidden := len(overview.running) - MAX_OPERATIONS) > 0:
        parts.append(f"... and {hidden} more running operations. To list them, run `kfctl operation list`.")
    if queued := [operation for operation in overview.operations if operation.status == "queued"]:
        parts.append("\n".join(f"Queued: {each.title} ({each.id}), after {each.after}" for each in queued))
    found = sorted(diagnose(overview) if found is None else found, key=lambda each: each.severity != "error")
    # Show only the first line of a long cause, such as a preflight report. `kfctl doctor` prints all of it.
    reasons = [f.detail.partition("\n")[0].rstrip(":") for f in found]
    sentences = [
        f"  {f.host + ': ' if f.host else ''}{f.message}" + (f" ({why})" if why else "")
        for f, why in zip(found, reasons, strict=True)
    ]
    if len(sentences) > SCREENFUL:
        sentences[SCREENFUL:] = [f"  ... and {len(sentences) - SCREENFUL} more"]
    if sentences:
        heading = "Warnings" if healthy(found) else "Problems"
        parts.append(
            f"{heading} (run `kfctl doctor` for fixes):\n"
            + "\n".join(printable(sentence, 5000) for sentence in sentences)
        )
    else:
        parts.append("No problems found.")
    return printable_lines("\n\n".join(parts))


def _cluster(overview: Overview) -> str:
    cluster = overview.cluster
    if cluster is None:
        return f"No cluster yet. Coordinator: Kubefort {overview.version}"
    anycast = cluster.vip is not None and cluster.vip.mode == "bgp"
    newest = newest_snapshot(overview)
    held = (", " if anycast else " and ").join(holders(overview)) or "no host"
    holder = f"announced over BGP by {held}" if anycast else f"held by {held}"
    holder = "holder unknown" if holder_fault(members(overview)) == findings.HEALTH_UNKNOWN.id else holder
    rows = [
        ("Cluster", f"{cluster.name}, Kubernetes {cluster.kubernetes_version}"),
        ("Endpoint", cluster.endpoint or "the first control-plane host"),
        ("Virtual IP", f"{cluster.vip.address}, {holder}" if cluster.vip else "none"),
        ("Pods, Services", f"{', '.join(cluster.pod_subnets)}; {', '.join(cluster.service_subnets)}"),
        ("etcd snapshot", f"{duration(overview.time - newest.created)} ago, verified" if newest else "none yet"),
        (
            "Coordinator",
            f"Kubefort {overview.version}" + (f", leader {overview.address}" if overview.store == "etcd" else ""),
        ),
    ]
    if overview.summary.hosts:
        rows.insert(1, ("Hosts", counts(overview.summary)))
    if overview.health and overview.health.max_age:
        rows.append(("Checked", coverage(overview.health)))
    return columns(rows)


def counts(summary: FleetSummary) -> str:
    """Return the number of hosts in each state, such as "5: 1 Unreachable, 4 Ready"."""
    return f"{summary.hosts}: " + ", ".join(
        f"{summary.states[fromkey]} {fromkey}"
        for fromkey in dict.fromkeys((*STATES, *summary.states))
        if fromkey in summary.states
    )


def coverage(health: ClusterHealth) -> str:
    """Say how old the results of a health check may be."""
    return f"{health.answered} hosts just now; the other results are up to {duration(health.max_age)} old"


def hosts(overview: Overview, *, boots: bool = False) -> str:
    """Return the table of hosts. With `boots`, add the kernel, the uptime and whether a reboot is required."""
    rows: list[tuple[str, ...]] = [("HOST", "ROLE", "ADDRESS", "STAGE", "STATUS", "LAST SEEN", "AGENT", "CONTAINERD")]
    for host in overview.hosts:
        seen = f"{duration(overview.time - host.last_seen)} ago" if host.last_seen else "never"
        version = host.status.version if host.status else ""
        rows.append((host.name, host.role, host.address, host.stage, host.state, seen, version, _containerd(host)))
    if boots:
        added = (("KERNEL", "UPTIME", "REBOOT"), *map(_boot, overview.hosts))
        rows = [(*row, *more) for row, more in zip(rows, added, strict=True)]
    return columns(rows)


def _boot(host: HostOverview) -> tuple[str, str, str]:
    """Return the kernel, the uptime and the need to reboot, as of the last report and by its clock."""
    status = host.status
    if status is None:
        return "", "", ""
    uptime = duration(max(0.0, status.facts.time - status.booted)) if host.connected and status.booted else ""
    required = "unknown" if status.reboot_required is None else "required" if status.reboot_required else "no"
    return status.facts.kernel, uptime, required


def _containerd(host: HostOverview) -> str:
    runtime = host.status.runtime if host.status else None
    if runtime is None:
        return ""
    if runtime.bundled_containerd:
        return f"{runtime.bundled_containerd} (bundle)"
    return f"{runtime.own_containerd} (host)" if runtime.own_containerd else "none"


def _operation(operation: OperationState, now: float) -> str:
    since = f", started {duration(now - operation.created)} ago" if operation.created else ""
    lines = [f"Running: {operation.title} ({operation.id}){since}"]
    for phase in operation.phases:
        if phase.status == "running":
            lines.append(f"  {phase.title}" + (f": waiting for {phase.waiting_for}" if phase.waiting_for else ""))
    done = operation.earlier_phases + sum(phase.status == "done" for phase in operation.phases)
    total = operation.earlier_phases + len(operation.phases) + operation.later_phases
    return "\n".join([*lines, f"  {done} of {total} phases done"])
