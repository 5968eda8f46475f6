"""Derive findings (problem, cause and fix) from the coordinator's overview. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from kubefort.kubeadm.names import unit_name
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.crash_signatures import explain
from kubefort.model.operation import OperationState
from kubefort.model.overview import HostOverview, Overview, SnapshotOverview
from kubefort.model.reboot import suspends_schedule
from kubefort.model.status import Condition

from kfctl.output.check_fixes import fix_for, quoted_hint
from kfctl.output.formatting import duration
from kfctl.output.vip import conflicting_routers, members

EXPIRES_SOON_S = 14 * 86400.0
MAX_CLOCK_SKEW_S = 30.0
"""The maximum clock skew, which is also the limit for a host that joins."""
FIRST_SNAPSHOT_S = 1200.0
"""The age at which a new cluster must have a snapshot. The coordinator saves the first one after ten minutes."""

FLEET_CA_WARNING_S = 365 * 86400.0

LATE_SNAPSHOT_S = 2 * 3600.0
"""The grace period for a scheduled snapshot. A failed snapshot is retried after an hour."""


@dataclass(frozen=True)
class Finding:
    """A problem that `status` and `doctor` report. `command` is the fix, with one step per line.

    `reason` is a CamelCase identifier for scripts (docs/concepts/health.md), or empty if the finding has none yet.
    """

    summary: str
    detail: str = ""
    command: str = ""
    host: str = ""
    severity: Literal["error", "warning"] = "error"
    reason: str = ""


def healthy(overview: Overview) -> bool:
    """Return whether the cluster exists and has no finding of severity "error"."""
    return not any(finding.severity == "error" for finding in findings(overview))


def findings(overview: Overview) -> tuple[Finding, ...]:
    """Return all findings, the most general first."""
    return tuple(_findings(overview))


def running(overview: Overview) -> tuple[OperationState, ...]:
    """Return the running operations, oldest first."""
    return tuple(sorted((o for o in overview.operations if o.status == "running"), key=lambda o: o.created))


def unhealthy(host: str, condition: Condition, run_mode: str, now: float, *, connected: bool) -> Finding:
    """Return the finding for an unhealthy component: duration, cause, and the command that shows its logs.

    If the agent is not `connected`, the command is one to run on the host itself.
    """
    component = condition.name
    logs = {
        "static-pod": f"crictl logs --tail 50 $(crictl ps --all --latest --quiet --name {component})",
        "docker": f"docker logs --tail 50 kubefort-{component}",
    }
    since = f" for {duration(now - condition.since)}" if condition.since else ""
    on_host = f"on {host}: {logs.get(run_mode, f'journalctl -u {unit_name(component)} -n 50')}"
    command = f"kfctl logs {component} --host {host} --tail 50" if connected and component != "docker" else on_host
    why, cause = condition.message, explain(component, condition.log)
    if cause is not None:
        why, command = f"{cause.summary}; {why}", f"{cause.command.format(host=host)}\n{command}"
    elif condition.log:
        why = f"{why}; last log line: {condition.log[-1]}"
    return Finding(f"{component} is unhealthy{since}", why, command, host, reason="ComponentUnhealthy")


def _findings(overview: Overview) -> Iterator[Finding]:
    if overview.cluster is None:
        yield Finding("no cluster exists yet", command="kfctl init --bundle DIR")
    yield from _operations(overview)
    yield from _blocked(overview)
    for host in overview.hosts:
        yield from _host(host, overview)
    yield from _quorum(overview)
    yield from _problems(overview)
    yield from _pending_csrs(overview)
    yield from _vip(overview)
    yield from _snapshots(overview)
    yield from _backup(overview)
    yield from _reboots(overview)
    yield from _fleet_ca(overview)
    planes = sum(host.role == CONTROL_PLANE and host.stage == "node" for host in overview.hosts)
    if planes and planes % 2 == 0 and not running(overview):
        why = f"etcd with {planes} members tolerates no more failures than with {planes - 1}"
        command = "kfctl token create --role control-plane"
        yield Finding(f"the cluster has {planes} control-plane hosts", why, command, severity="warning")


def _problems(overview: Overview) -> Iterator[Finding]:
    for each in (*(overview.health.problems if overview.health else ()), *overview.service_problems):
        host = each.hosts[0] if len(each.hosts) == 1 else ""
        yield Finding(each.message, each.detail, each.command, host, each.severity, each.reason)


def _fleet_ca(overview: Overview) -> Iterator[Finding]:
    cas, command = overview.fleet_cas, "kfctl certs rotate-fleet-ca"
    if len(cas) > 1 and not any(each.kind == "rotate-fleet-ca" for each in running(overview)):
        what, why = "the rotation of the fleet CA is not finished", "the old CA is still trusted"
        yield Finding(what, why, command, severity="warning", reason="FleetCARotationUnfinished")
    elif len(cas) == 1 and (left := cas[0].not_after - overview.time) < FLEET_CA_WARNING_S:
        what, why = f"the fleet CA expires in {duration(left)}", "agents and kfctl cannot connect after that"
        yield Finding(what, why, command, severity="warning", reason="FleetCAExpiring")


def _pending_csrs(overview: Overview) -> Iterator[Finding]:
    if overview.csrs:
        what = f"{len(overview.csrs)} CSR(s) are waiting to be signed by the external CA"
        why = "these certificates are not renewed automatically"
        yield Finding(what, why, "kfctl certs csr --output-dir DIR", severity="warning")


def _quorum(overview: Overview) -> Iterator[Finding]:
    """Report a lost etcd quorum, which blocks automatic repair. A member is down if it exited or is unreachable."""
    reports = {
        host.name: host.status.condition("etcd") if host.connected and host.status else None
        for host in overview.hosts
        if host.role == CONTROL_PLANE and host.stage == "node"
    }
    ended = {name: explain("etcd", each.log) for name, each in reports.items() if each and not each.ok and each.log}
    running, needed = len(reports) - len(ended), len(reports) // 2 + 1
    if not ended or running >= needed:
        unreachable = [host.name for host in overview.hosts if host.name in reports and host.unreachable]
        reachable, members = running - len(unreachable), [each for each in reports.values() if each]
        # A healthy member proves that a quorum exists, even if the coordinator cannot reach the other hosts.
        if reachable < needed and members and not any(each.ok for each in members):
            names = ", ".join(unreachable)
            yield Finding(
                f"etcd has no quorum among reachable hosts: {reachable} of {len(reports)} members, {needed} required",
                f"the coordinator cannot reach {names}",
                f"restore power and network to {names}; etcd then recovers automatically\n"
                "kfctl etcd restore --from-host HOST --dry-run    # only if they are permanently lost",
            )
        return
    lost = [name for name, cause in ended.items() if cause is not None and cause.unusable]
    if len(reports) - len(lost) >= needed:
        first = ", ".join(name for name in ended if name not in lost)
        command = f"repair etcd on {first} first (see above); the other members are then rebuilt automatically"
    else:
        command = "kfctl etcd restore SNAPSHOT --dry-run    # shows what would be lost; see `kfctl etcd snapshot list`"
    what = f"etcd has no quorum: {running} of {len(reports)} members running, {needed} required"
    yield Finding(what, f"the etcd data on {', '.join(lost)} is lost" if lost else "", command)


def newest_snapshot(overview: Overview) -> SnapshotOverview | None:
    """Return the newest verified etcd snapshot, or None."""
    return max((each for each in overview.snapshots if each.verified), key=lambda each: each.created, default=None)


def _snapshots(overview: Overview) -> Iterator[Finding]:
    bootstrapped = [
        each.ended for each in overview.operations if (each.kind, each.status) == ("bootstrap", "succeeded")
    ]
    newest, command = newest_snapshot(overview), "kfctl etcd snapshot save"
    if overview.cluster is None or any(each.kind == "etcd-snapshot" for each in running(overview)):
        return
    interval = overview.cluster.etcd_snapshots.interval_hours * 3600.0
    if newest is None:
        if bootstrapped and overview.time - bootstrapped[-1] > FIRST_SNAPSHOT_S:
            why = "the cluster cannot be restored if a majority of the control-plane hosts is lost"
            yield Finding("no verified etcd snapshot exists", why, command, severity="warning")
    elif interval and overview.time - newest.created > interval + LATE_SNAPSHOT_S:
        why = f"a snapshot is scheduled every {duration(interval)}"
        what = f"the newest verified etcd snapshot is {duration(overview.time - newest.created)} old"
        yield Finding(what, why, command, severity="warning")
    elif overview.cluster.etcd_snapshots.s3 is not None and not newest.uploaded:
        why = "if the upload failed, `kfctl events` shows the cause (EtcdNotUploaded)"
        yield Finding("the newest etcd snapshot has not been uploaded to S3", why, command, severity="warning")


def _reboots(overview: Overview) -> Iterator[Finding]:
    """Report a stopped reboot, and the hosts that require a reboot which no schedule is going to give them."""
    scheduled = overview.cluster is not None and bool(overview.cluster.reboot_schedule.windows)
    again = "kfctl node reboot --all --if-required"
    if (last := suspends_schedule(overview.operations)) and (scheduled or last.status == "paused"):
        what = "the reboot schedule is suspended" if scheduled else "a rolling reboot is paused"
        why = f"{last.title} ({last.id}) has the status {last.status}" + (f": {last.error}" if last.error else "")
        command = f"kfctl operation resume {last.id}\nor, to start again: {again}"
        yield Finding(what, why, command, severity="warning", reason="RebootStopped")
    required = {host.name: host.status.reboot_required for host in overview.hosts if host.connected and host.status}
    for host in overview.hosts:
        if host.reboot_unresolved and (cause := required.pop(host.name, "")):
            what, command = "a reboot is still required after the last one", f"on {host.name}: uname -r; ls /boot"
            why = f"{cause}; check the boot loader's default entry; the schedule does not reboot for this again"
            yield Finding(what, why, command, host.name, "warning", "RebootUnresolved")
    names = [name for name, cause in required.items() if cause]
    if names and not scheduled and not running(overview):
        why = "; ".join(f"{name}: {required[name]}" for name in names[:3])
        yield Finding(f"{len(names)} host(s) require a reboot", why, again, severity="warning", reason="RebootRequired")


def _backup(overview: Overview) -> Iterator[Finding]:
    """Report a missing backup once there are snapshots that depend on its key, and an outdated one at any time."""
    backup, where = overview.backup, overview.address or "the coordinator's host"
    command = f"kfctl coordinator backup FILE    # on {where}; keep FILE on another machine"
    if backup is None:
        if overview.snapshots:
            why = "without the key in a backup, no etcd snapshot can be decrypted after the coordinator is lost"
            yield Finding("no coordinator backup is recorded", why, command, severity="warning")
    elif overview.cluster is not None and (backup.missing_keys or backup.changed):
        reasons = [f"it lacks {', '.join(backup.missing_keys)}"] if backup.missing_keys else []
        reasons += [f"changed since: {', '.join(backup.changed)}"] if backup.changed else []
        what = f"the coordinator backup from {duration(overview.time - backup.created)} ago is out of date"
        yield Finding(what, "; ".join(reasons), command, severity="warning")


def _vip(overview: Overview) -> Iterator[Finding]:
    cluster, seen = overview.cluster, members(overview)
    changing = [each for each in running(overview) if each.kind != "etcd-snapshot"]
    if cluster is None or cluster.vip is None or not seen or changing:
        return
    address, holders = cluster.vip.address, [member.name for member in seen if member.holds]
    for member in seen:
        if member.connected and not member.answers:
            command = f"on {member.name}: systemctl status kubefort-vip; journalctl -u kubefort-vip -n 50"
            yield Finding("kubefort-vip is not responding", "", command, member.name, reason="VipNotResponding")
        elif member.status is not None and (why := "; ".join(conflicting_routers(member.status))):
            yield Finding(
                "foreign VRRP routers conflict with the virtual IP", why, "kfctl vip status", member.name, "warning"
            )
    if not holders:
        command = "on a control-plane host: systemctl status kubefort-vip; journalctl -u kubefort-vip -n 50"
        yield Finding(f"no host holds the virtual IP {address}", "", command)
    elif len(holders) > 1:
        why = f"{', '.join(holders)} each reported holding it; check that VRRP advertisements pass between them"
        command = f"on each of them: ip address show to {address}; journalctl -u kubefort-vip -n 50"
        yield Finding(f"more than one host holds the virtual IP {address}", why, command)


def _operations(overview: Overview) -> Iterator[Finding]:
    for operation in sorted(overview.operations, key=lambda o: o.created):
        if operation.status == "failed" and not operation.superseded_by:
            where = next((phase.title for phase in operation.phases if phase.status == "failed"), "")
            why = f"{where}: {operation.error}" if where else operation.error
            commands = [operation.hint] if operation.hint else []
            if operation.id not in operation.hint:
                commands.append(f"kfctl operation resume {operation.id}")
            yield Finding(f"{operation.title} failed", why, "\n".join(commands))


def _blocked(overview: Overview) -> Iterator[Finding]:
    """Report queued operations that wait for one that has stopped."""
    stopped = {each.id: each for each in overview.operations if each.status in ("failed", "paused", "aborted")}
    for operation in overview.operations:
        if operation.status == "queued" and (before := stopped.get(operation.after)):
            yield Finding(
                f"{operation.title} ({operation.id}) is queued and cannot start",
                f"it waits for {before.id}, whose status is {before.status}",
                f"kfctl operation resume {before.id}\nor, to cancel it: kfctl operation abort {operation.id}",
                severity="warning",
                reason="OperationBlocked",
            )


def _certificates(host: HostOverview, overview: Overview) -> Iterator[Finding]:
    """Report certificates that expire soon, on disk or as served, and CA rotations that were left unfinished."""
    status, busy = host.status, running(overview)
    for each in status.certificates if status is not None and not busy else ():
        if 0 < each.not_after < overview.time + EXPIRES_SOON_S:
            left = (
                f"{duration(each.not_after - overview.time)} left"
                if each.not_after > overview.time
                else "already expired"
            )
            why = f"{left}; it should have been renewed automatically in the last third of its lifetime"
            command = f"on {host.name}: journalctl -u kubefort-agent -n 50"
            yield Finding(f"certificate {each.name} expires soon", why, command, host.name, "warning")
        if each.served == "another" and 0 < each.served_not_after < overview.time + EXPIRES_SOON_S:
            why = "the component has not loaded the newer certificate from disk"
            command = f"kfctl certs renew --host {host.name}"
            yield Finding(f"the served certificate {each.name} is outdated and expires soon", why, command, host.name)
        if each.bundled_with:
            what = f"two CAs are trusted for {each.bundled_with}"
            yield Finding(what, "the CA rotation is not finished", "kfctl certs rotate-ca", host.name, "warning")


def _host(host: HostOverview, overview: Overview) -> Iterator[Finding]:
    name, status = host.name, host.status
    check_agent = f"on {name}: systemctl status kubefort-agent; journalctl -u kubefort-agent -n 50"
    if host.refusal:
        yield Finding(
            "a machine that uses this host's client certificate was rejected", host.refusal, host.refused_hint, name
        )
    if host.identity != "valid":
        command = f"kfctl node readmit {name}\non {name}, as root: run the printed command; the node is preserved"
        state = "has expired" if host.identity == "expired" else "was revoked"
        yield Finding(f"the agent's client certificate {state}", "", command, name)
    elif not host.connected:
        ago = f"last seen {duration(overview.time - host.last_seen)} ago" if host.last_seen else "never seen"
        if host.unreachable:
            why = f"{ago}; connections from the coordinator to {host.address} are neither accepted nor refused"
            command = "check the host's power, network interface and cable, and any firewall between the hosts"
            yield Finding("the host is unreachable", why, command, name, reason="HostUnreachable")
        else:
            yield Finding("the agent is not connected", ago, check_agent, name, reason="AgentDisconnected")
    if status is None:
        if host.connected:
            yield Finding("the agent has not reported yet", "", check_agent, name)
        return
    for check in status.preflight or ():
        yield Finding(
            f"preflight {check.name}: {check.message}", quoted_hint(check), fix_for(check, name), name, check.severity
        )
    if host.connected and status.facts.addresses and host.address not in status.facts.addresses:
        why = (
            f"the host has {', '.join(status.facts.addresses)}; certificates, etcd and other hosts use the old address"
        )
        command = f"on {name}: ip address    # assign {host.address} permanently, for example to a replaced interface"
        yield Finding(f"the host no longer has its address {host.address}", why, command, name)
    for warning in status.warnings:
        yield Finding(warning.message, quoted_hint(warning), fix_for(warning, name), name, warning.severity)
    if host.connected and status.facts.time and abs(ahead := status.facts.time - host.last_seen) > MAX_CLOCK_SKEW_S:
        what = f"the clock is {duration(abs(ahead))} {'ahead of' if ahead > 0 else 'behind'} the coordinator's"
        why = "certificates, leases and VRRP advertisements require synchronized clocks"
        yield Finding(what, why, f"on {name}: timedatectl    # compare with the coordinator's host", name)
    for condition in status.conditions:
        if not condition.ok:
            yield unhealthy(
                name, condition, host.run_modes.get(condition.name, ""), overview.time, connected=host.connected
            )
    yield from _certificates(host, overview)
    if host.paused_until > overview.time:
        what = f"the host is paused for another {duration(host.paused_until - overview.time)}"
        why = f"pending changes: {'; '.join(each.message for each in status.pending[:3])}" if status.pending else ""
        yield Finding(what, why, f"kfctl node unpause {name}", name, "warning")
    elif host.diverged:
        why = f"the host changed after the coordinator backup was made, and keeps its own {', '.join(host.diverged)}"
        what = "the host has diverged from the restored coordinator state"
        yield Finding(what, why, f"kfctl coordinator force-sync {name}", name)
    elif not status.converged or status.observed_generation != host.generation:
        if status.observed_generation != host.generation:
            why = f"generation {status.observed_generation}, want {host.generation}"
        else:
            why = "; ".join(each.message for each in status.pending[:3]) or "the agent reports no pending changes"
        yield Finding("the host has not converged", why, "kfctl plan", name)
    if status.version and overview.version and status.version != overview.version:
        why = f"the agent has {status.version}, the coordinator {overview.version}"
        yield Finding(
            "the agent runs a different Kubefort version",
            why,
            "install the same version on both hosts",
            name,
            "warning",
        )
