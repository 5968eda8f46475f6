"""Format the coordinator's overview for `kfctl status` and `kfctl nodes`."""

from collections.abc import Sequence

from kubefort import findings
from kubefort.diagnosis.vip import holder_fault, holders, members
from kubefort.model.operations.operation import OperationState
from kubefort.model.reports.fleet import STATES
from kubefort.model.reports.health import ClusterHealth, Finding, healthy
from kubefort.model.reports.overview import FleetSummary, HostOverview, Overview
from kubefort.model.settings.cluster import VirtualIP
from kubefort.model.text import printable, printable_lines

from kfctl.output.formatting import columns, duration

SCREENFUL = 20
MAX_OPERATIONS = 5
_MAX_FINDING_LENGTH = 5000


def page(overview: Overview, diagnosis: Sequence[Finding]) -> str:
    """Return the text that `kfctl status` prints. `diagnosis` has the coordinator's findings and kfctl's own."""
    sections = [_cluster(overview)]
    if overview.hosts:
        sections.append(hosts(overview))
    unlisted_hosts = overview.summary.matched - len(overview.hosts)
    if unlisted_hosts > 0:
        sections[-1] += (
            f"\n... and {unlisted_hosts} more hosts. To list them, add --limit=0, or select some with --status or -l."
        )
    if overview.addons:
        rows = [(addon.name, addon.source, addon.pending or "none") for addon in overview.addons]
        sections.append(columns([("ADD-ON", "SOURCE", "PENDING CHANGES"), *rows]))
    sections += _operation_sections(overview)
    sections.append(_findings_section(diagnosis))
    return printable_lines("\n\n".join(sections))


def _operation_sections(overview: Overview) -> list[str]:
    """Return a section for each of the first running operations, and one for all queued operations."""
    sections = [_operation(operation, overview.time) for operation in overview.running[:MAX_OPERATIONS]]
    unlisted = len(overview.running) - MAX_OPERATIONS
    if unlisted > 0:
        sections.append(f"... and {unlisted} more running operations. To list them, run `kfctl operation list`.")
    queued_lines = [
        f"Queued: {operation.title} ({operation.id}), after {operation.after}"
        for operation in overview.operations
        if operation.status == "queued"
    ]
    if queued_lines:
        sections.append("\n".join(queued_lines))
    return sections


def _findings_section(diagnosis: Sequence[Finding]) -> str:
    if not diagnosis:
        return "No problems found."
    errors_first = sorted(diagnosis, key=lambda finding: finding.severity != "error")
    heading = "Warnings" if healthy(errors_first) else "Problems"
    lines = [f"{heading} (run `kfctl doctor` for fixes):"]
    lines += [_finding_line(finding) for finding in errors_first[:SCREENFUL]]
    if len(errors_first) > SCREENFUL:
        lines.append(f"  ... and {len(errors_first) - SCREENFUL} more")
    return "\n".join(lines)


def _finding_line(finding: Finding) -> str:
    text = f"{finding.host}: {finding.message}" if finding.host else finding.message
    # Show only the first line of a long cause, such as a preflight report. `kfctl doctor` prints all of it.
    cause = finding.detail.partition("\n")[0].rstrip(":")
    if cause:
        text += f" ({cause})"
    return printable(f"  {text}", _MAX_FINDING_LENGTH)


def _cluster(overview: Overview) -> str:
    cluster = overview.cluster
    if cluster is None:
        return f"No cluster yet. Coordinator: Kubefort {overview.version}"
    snapshot = overview.newest_snapshot
    snapshot_text = f"{duration(overview.time - snapshot.created)} ago, verified" if snapshot else "none yet"
    coordinator = f"Kubefort {overview.version}"
    if overview.store == "etcd":  # there are several coordinators
        coordinator += f", leader {overview.address}"

    rows = [("Cluster", f"{cluster.name}, Kubernetes {cluster.kubernetes_version}")]
    if overview.summary.hosts:
        rows.append(("Hosts", counts(overview.summary)))
    rows += [
        ("Endpoint", cluster.endpoint or "the first control-plane host"),
        ("Virtual IP", _virtual_ip(overview, cluster.vip) if cluster.vip else "none"),
        ("Pods, Services", f"{', '.join(cluster.pod_subnets)}; {', '.join(cluster.service_subnets)}"),
        ("etcd snapshot", snapshot_text),
        ("Coordinator", coordinator),
    ]
    if overview.health and overview.health.max_age:
        rows.append(("Checked", coverage(overview.health)))
    return columns(rows)


def _virtual_ip(overview: Overview, vip: VirtualIP) -> str:
    """Return the virtual IP and the hosts that have it."""
    if holder_fault(members(overview)) == findings.HEALTH_UNKNOWN.id:
        return f"{vip.address}, holder unknown"
    names = holders(overview) or ["no host"]
    if vip.mode == "bgp":
        return f"{vip.address}, announced over BGP by {', '.join(names)}"
    return f"{vip.address}, held by {' and '.join(names)}"


def counts(summary: FleetSummary) -> str:
    """Return the number of hosts in each state, such as "5: 1 Unreachable, 4 Ready"."""
    # A newer coordinator may report states that this kfctl does not know. They come last.
    states = [state for state in STATES if state in summary.states]
    states += [state for state in summary.states if state not in STATES]
    return f"{summary.hosts}: " + ", ".join(f"{summary.states[state]} {state}" for state in states)


def coverage(health: ClusterHealth) -> str:
    """Say how old the results of a health check may be."""
    return f"{health.answered} hosts just now; the other results are up to {duration(health.max_age)} old"


def hosts(overview: Overview, *, wide: bool = False) -> str:
    """Return the table of hosts. With `wide`, add runc, etcd, the kernel, the uptime and the need to reboot."""
    heading = ["HOST", "ROLE", "ADDRESS", "STAGE", "STATUS", "LAST SEEN", "AGENT", "CONTAINERD"]
    if wide:
        heading += ["RUNC", "ETCD"]
    has_pools = any(host.pool for host in overview.hosts)
    if has_pools:
        heading.append("POOL")
    if wide:
        heading += ["KERNEL", "UPTIME", "REBOOT"]
    rows = [heading]
    for host in overview.hosts:
        last_seen = f"{duration(overview.time - host.last_seen)} ago" if host.last_seen else "never"
        agent_version = host.status.version if host.status else ""
        row = [host.name, host.role, host.address, host.stage, host.state, last_seen, agent_version, _containerd(host)]
        if wide:
            row += [_runc(host), host.etcd_version or "-"]
        if has_pools:
            row.append(host.pool or "-")
        if wide:
            row += _boot_cells(host)
        rows.append(row)
    return columns(rows)


def _boot_cells(host: HostOverview) -> tuple[str, str, str]:
    """Return the kernel, the uptime and the need to reboot, as of the last report and by its clock."""
    status = host.status
    if status is None:
        return "", "", ""
    uptime = ""
    if host.connected and status.booted:
        uptime = duration(max(0.0, status.facts.time - status.booted))
    if status.reboot_required is None:
        reboot = "unknown"
    else:
        reboot = "required" if status.reboot_required else "no"
    return status.facts.kernel, uptime, reboot


def _containerd(host: HostOverview) -> str:
    runtime = host.status.runtime if host.status else None
    if runtime is None:
        return ""
    if runtime.bundled_containerd:
        return f"{runtime.bundled_containerd} (bundle)"
    return f"{runtime.own_containerd} (host)" if runtime.own_containerd else "none"


def _runc(host: HostOverview) -> str:
    """Return the version of runc and its source. It is unknown with crun, and with an agent of Kubefort 0.1.0."""
    runtime = host.status.runtime if host.status else None
    if runtime is None:
        return ""
    if runtime.bundled_runc:
        return f"{runtime.bundled_runc} (bundle)"
    return f"{runtime.own_runc} (host)" if runtime.own_runc else "unknown"


def _operation(operation: OperationState, now: float) -> str:
    since = f", started {duration(now - operation.created)} ago" if operation.created else ""
    lines = [f"Running: {operation.title} ({operation.id}){since}"]
    for phase in operation.phases:
        if phase.status == "running":
            waiting = f": waiting for {phase.waiting_for}" if phase.waiting_for else ""
            lines.append(f"  {phase.title}{waiting}")
    # The overview leaves out the earlier and later phases of a long operation, and only counts them.
    done = operation.earlier_phases + sum(phase.status == "done" for phase in operation.phases)
    total = operation.earlier_phases + len(operation.phases) + operation.later_phases
    return "\n".join([*lines, f"  {done} of {total} phases done"])
