"""Derive findings (problem, cause and fix) from the coordinator's overview. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator

from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.crash_signatures import explain
from kubefort.model.health import UNKNOWN
from kubefort.model.operation import OperationState
from kubefort.model.overview import Overview, SnapshotOverview
from kubefort.model.reboot import suspends_schedule

from kfctl.output.formatting import duration
from kfctl.output.host_findings import CERTIFICATE_REASONS, groups, of_hosts
from kfctl.output.host_findings import Finding as Finding
from kfctl.output.host_findings import unhealthy as unhealthy
from kfctl.output.vip import conflicting_routers, is_holder_unknown, members

FIRST_SNAPSHOT_S = 1200.0
"""The age at which a new cluster must have a snapshot. The coordinator saves the first one after ten minutes."""

MAX_FAILED = 5

FLEET_CA_WARNING_S = 365 * 86400.0

LATE_SNAPSHOT_S = 2 * 3600.0
"""The grace period for a scheduled snapshot. A failed snapshot is retried after an hour."""


def healthy(overview: Overview) -> bool:
    """Return whether the cluster exists and has no finding of severity "error"."""
    return not any(finding.severity == "error" for finding in findings(overview))


def findings(overview: Overview) -> tuple[Finding, ...]:
    """Return all findings, the most general first."""
    return tuple(_findings(overview))


def running(overview: Overview) -> tuple[OperationState, ...]:
    """Return the running operations, oldest first."""
    return tuple(sorted((o for o in overview.operations if o.status == "running"), key=lambda o: o.created))


def _findings(overview: Overview) -> Iterator[Finding]:
    if overview.cluster is None:
        yield Finding("no cluster exists yet", command="kfctl init --bundle DIR")
    if overview.unconfirmed:
        what = "the restored coordinator state has not been confirmed"
        why = "until then, no etcd snapshots are saved, nothing is repaired, and Service addresses are not updated"
        yield Finding(what, why, "kfctl coordinator confirm", reason="RestoreNotConfirmed")
    yield from _operations(overview)
    yield from _blocked(overview)
    yield from of_hosts(overview, ("RebootRequired", *(CERTIFICATE_REASONS if running(overview) else ())))
    yield from _quorum(overview)
    yield from _problems(overview)
    yield from _pending_csrs(overview)
    yield from _vip(overview)
    yield from _snapshots(overview)
    yield from _backup(overview)
    yield from _reboots(overview)
    yield from _fleet_ca(overview)
    planes = sum(host.role == CONTROL_PLANE and host.stage == "node" for host in overview.known_hosts)
    if planes and planes % 2 == 0 and not running(overview):
        why = f"etcd with {planes} members tolerates no more failures than with {planes - 1}"
        command = "kfctl token create --role control-plane"
        yield Finding(f"the cluster has {planes} control-plane hosts", why, command, severity="warning")


def _problems(overview: Overview) -> Iterator[Finding]:
    for each in (*(overview.health.problems if overview.health else ()), *overview.service_problems):
        host = each.hosts[0] if len(each.hosts) == 1 else ""
        yield Finding(each.message, each.detail, each.command, host, each.severity, each.reason, each.hosts)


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
        for host in overview.known_hosts
        if host.role == CONTROL_PLANE and host.stage == "node"
    }
    ended = {name: explain("etcd", each.log) for name, each in reports.items() if each and each.failed and each.log}
    running, needed = len(reports) - len(ended), len(reports) // 2 + 1
    if not ended or running >= needed:
        unreachable = [host.name for host in overview.known_hosts if host.name in reports and host.unreachable]
        reachable, members = running - len(unreachable), [each for each in reports.values() if each]
        # A healthy member proves that a quorum exists, even if the coordinator cannot reach the other hosts.
        if reachable < needed and members and all(each.failed for each in members):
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
    last = suspends_schedule(overview.operations)
    if last and (scheduled or (last.status == "paused" and not last.superseded_by)):
        what = "the reboot schedule is suspended" if scheduled else "a rolling reboot is paused"
        why = f"{last.title} ({last.id}) has the status {last.status}" + (f": {last.error}" if last.error else "")
        command = f"kfctl operation resume {last.id}\nor, to start again: {again}" if last.resumable else again
        yield Finding(what, why, command, severity="warning", reason="RebootStopped")
    names = next((each.hosts for each in groups(overview) if each.reason == "RebootRequired"), ())
    if names and not scheduled and not running(overview):
        causes = {host.name: host.status.reboot_required for host in overview.known_hosts if host.status}
        why = "; ".join(f"{name}: {', '.join(causes[name] or ())}" for name in names[:3] if name in causes)
        what = f"{len(names)} host(s) require a reboot"
        yield Finding(what, why, again, severity="warning", reason="RebootRequired", hosts=names)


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
    address, holders = cluster.vip.address, [member.name for member in seen if member.holds and member.known]
    for member in seen:
        if member.known and not member.answers:
            command = f"on {member.name}: systemctl status kubefort-vip; journalctl -u kubefort-vip -n 50"
            yield Finding("kubefort-vip is not responding", "", command, member.name, reason="VipNotResponding")
        elif member.status is not None and (why := "; ".join(conflicting_routers(member.status))):
            yield Finding(
                "foreign VRRP routers conflict with the virtual IP", why, "kfctl vip status", member.name, "warning"
            )
    if is_holder_unknown(overview):
        why = f"no current report from {', '.join(member.name for member in seen if not member.known)}"
        what = f"the holder of the virtual IP {address} is unknown"
        yield Finding(what, why, "kfctl vip status", severity="warning", reason=UNKNOWN)
    elif not any(member.holds for member in seen):
        command = "on a control-plane host: systemctl status kubefort-vip; journalctl -u kubefort-vip -n 50"
        yield Finding(f"no host holds the virtual IP {address}", "", command)
    elif len(holders) > 1:
        why = f"{', '.join(holders)} each reported holding it; check that VRRP advertisements pass between them"
        command = f"on each of them: ip address show to {address}; journalctl -u kubefort-vip -n 50"
        yield Finding(f"more than one host holds the virtual IP {address}", why, command)


def _operations(overview: Overview) -> Iterator[Finding]:
    failed = [each for each in overview.operations if each.status == "failed" and not each.superseded_by]
    if len(failed) > MAX_FAILED:
        yield Finding(f"{len(failed) - MAX_FAILED} earlier operations failed", command="kfctl operation list")
    for operation in sorted(failed, key=lambda o: o.created)[-MAX_FAILED:]:
        where = next((phase.title for phase in operation.phases if phase.status == "failed"), "")
        why = f"{where}: {operation.error}" if where else operation.error
        commands = [operation.hint] if operation.hint else []
        if operation.id not in operation.hint:
            commands.append(f"kfctl operation resume {operation.id}")
        if not operation.resumable:
            commands = ["re-run the command that started it; this operation can no longer be resumed"]
        commands.append(f"or, to leave things as they are: kfctl operation abort {operation.id}")
        yield Finding(f"{operation.title} failed", why, "\n".join(commands), reason="OperationFailed")


def _blocked(overview: Overview) -> Iterator[Finding]:
    """Report queued operations that wait for one that has stopped."""
    stopped = {each.id: each for each in overview.operations if each.status in ("failed", "paused", "aborted")}
    for operation in overview.operations:
        if operation.status == "queued" and (before := stopped.get(operation.after)):
            resume = f"kfctl operation resume {before.id}\nor, " if before.resumable else ""
            yield Finding(
                f"{operation.title} ({operation.id}) is queued and cannot start",
                f"it waits for {before.id}, whose status is {before.status}",
                f"{resume}to cancel it: kfctl operation abort {operation.id}",
                severity="warning",
                reason="OperationBlocked",
            )
