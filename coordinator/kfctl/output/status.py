"""The coordinator's overview as text."""

from __future__ import annotations

from kubefort.model.health import AGENT_TIMEOUT
from kubefort.model.operation import OperationState
from kubefort.model.overview import HostOverview, Overview

from kfctl.output.diagnosis import findings, newest_snapshot, running
from kfctl.output.formatting import columns, duration
from kfctl.output.vip import holders


def page(overview: Overview) -> str:
    """What `kfctl status` prints."""
    parts = [_cluster(overview)]
    if overview.hosts:
        parts.append(hosts(overview))
    parts += [_operation(operation, overview.time) for operation in running(overview)]
    if queued := [each for each in overview.operations if each.status == "queued"]:
        parts.append("\n".join(f"Queued: {each.title} ({each.id}), after {each.after}" for each in queued))
    found = findings(overview)
    # A long reason, such as preflight's report, is doctor's to print.
    reasons = [f.detail.partition("\n")[0].rstrip(":") for f in found]
    sentences = [
        f"  {f.host + ': ' if f.host else ''}{f.summary}" + (f" ({why})" if why else "")
        for f, why in zip(found, reasons, strict=True)
    ]
    if sentences:
        heading = "Not ok" if any(each.severity == "error" for each in found) else "Warnings"
        parts.append(f"{heading} (what to do: kfctl doctor):\n" + "\n".join(sentences))
    else:
        parts.append("Everything is as it should be.")
    return "\n\n".join(parts)


def _cluster(overview: Overview) -> str:
    cluster = overview.cluster
    if cluster is None:
        return f"No cluster yet. Coordinator: Kubefort {overview.version}"
    held, newest = " and ".join(holders(overview)), newest_snapshot(overview)
    rows = [
        ("Cluster", f"{cluster.name}, Kubernetes {cluster.kubernetes_version}"),
        ("Endpoint", cluster.endpoint or "the first control-plane host"),
        ("Virtual IP", f"{cluster.vip.address}, held by {held or 'nobody'}" if cluster.vip else "none"),
        ("Pods, Services", f"{', '.join(cluster.pod_subnets)}; {', '.join(cluster.service_subnets)}"),
        ("Snapshot of etcd", f"{duration(overview.time - newest.created)} ago, checked" if newest else "none yet"),
        (
            "Coordinator",
            f"Kubefort {overview.version}" + (f", {overview.address} leads" if overview.store == "etcd" else ""),
        ),
    ]
    return columns(rows)


def host_state(host: HostOverview, now: float) -> str:
    """A host's state in one word."""
    if not host.connected:
        return "unreachable"
    if host.status is None:
        return "unknown"
    if host.paused_until > now:
        return "paused"
    if host.status.observed_generation != host.generation or not host.status.converged:
        return "changing"
    return "ok" if host.status.healthy else "unhealthy"


def hosts(overview: Overview) -> str:
    """One line per host, a heading above."""
    rows = [("HOST", "ROLE", "ADDRESS", "STAGE", "STATE", "SEEN", "AGENT")]
    errors = [each for each in overview.health.problems if each.severity == "error"] if overview.health else []
    failed = {
        name: "unknown" if each.reason == AGENT_TIMEOUT else "unhealthy" for each in errors[::-1] for name in each.hosts
    }
    for host in overview.hosts:
        seen = f"{duration(overview.time - host.last_seen)} ago" if host.last_seen else "never"
        version = host.status.version if host.status else ""
        state = host_state(host, overview.time)
        state = failed.get(host.name, state) if state == "ok" else state
        rows.append((host.name, host.role, host.address, host.stage, state, seen, version))
    return columns(rows)


def _operation(operation: OperationState, now: float) -> str:
    since = f", since {duration(now - operation.created)}" if operation.created else ""
    lines = [f"Under way: {operation.title} ({operation.id}){since}"]
    for phase in operation.phases:
        if phase.status == "running":
            lines.append(f"  {phase.title}" + (f": waiting for {phase.waiting_for}" if phase.waiting_for else ""))
    done = sum(phase.status == "done" for phase in operation.phases)
    return "\n".join([*lines, f"  {done} of {len(operation.phases)} phases are done"])
