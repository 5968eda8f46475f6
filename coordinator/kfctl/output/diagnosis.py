"""From the coordinator's overview to what is wrong, why, and what to type. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from kubefort.kubeadm.names import unit_name
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.crash_signatures import explain
from kubefort.model.operation import OperationState
from kubefort.model.overview import HostOverview, Overview, SnapshotOverview
from kubefort.model.status import Condition

from kfctl.output.formatting import duration
from kfctl.output.vip import conflicting_routers, members

EXPIRES_SOON_S = 14 * 86400.0
CLOCK_S = 30.0
"""As much may a host's clock differ when it joins."""
FIRST_SNAPSHOT_S = 1200.0
"""A new cluster has a snapshot by then: the coordinator makes the first one after ten minutes."""

LATE_SNAPSHOT_S = 2 * 3600.0
"""One that failed is tried again after an hour."""


@dataclass(frozen=True)
class Finding:
    """One thing that is not as it should be. `command` is what to type, several lines where it takes more.

    `reason` is one CamelCase word for programs (docs/concepts/health.md); empty for findings that have none yet.
    """

    summary: str
    detail: str = ""
    command: str = ""
    host: str = ""
    severity: Literal["error", "warning"] = "error"
    reason: str = ""


def healthy(overview: Overview) -> bool:
    """Whether there is a cluster and nothing of it is known to be wrong."""
    return not any(finding.severity == "error" for finding in findings(overview))


def findings(overview: Overview) -> tuple[Finding, ...]:
    """Everything that is wrong, the most general first."""
    return tuple(_findings(overview))


def running(overview: Overview) -> tuple[OperationState, ...]:
    """Operations under way, oldest first."""
    return tuple(sorted((o for o in overview.operations if o.status == "running"), key=lambda o: o.created))


def unhealthy(host: str, condition: Condition, run_mode: str, now: float, *, connected: bool) -> Finding:
    """A component that is not well: since when, why, and where it says more, also where the host's agent is not
    `connected`."""
    component = condition.name
    logs = {
        "static-pod": f"crictl logs --tail 50 $(crictl ps --all --latest --quiet --name {component})",
        "docker": f"docker logs --tail 50 kubefort-{component}",
    }
    since = f" for {duration(now - condition.since)}" if condition.since else ""
    there = f"on {host}: {logs.get(run_mode, f'journalctl -u {unit_name(component)} -n 50')}"
    command = f"kfctl logs {component} --host {host} --tail 50" if connected and component != "docker" else there
    why, cause = condition.message, explain(component, condition.log)
    if cause is not None:
        why, command = f"{cause.summary}; {why}", f"{cause.command.format(host=host)}\n{command}"
    elif condition.log:
        why = f"{why}; it ended with: {condition.log[-1]}"
    return Finding(f"{component} is not well{since}", why, command, host, reason="ComponentUnhealthy")


def _findings(overview: Overview) -> Iterator[Finding]:
    if overview.cluster is None:
        yield Finding("there is no cluster yet", command="kfctl init --bundle FOLDER")
    yield from _operations(overview)
    yield from _blocked(overview)
    for host in overview.hosts:
        yield from _host(host, overview)
    yield from _quorum(overview)
    yield from _problems(overview)
    yield from _requests(overview)
    yield from _vip(overview)
    yield from _snapshots(overview)
    yield from _backup(overview)
    planes = sum(host.role == CONTROL_PLANE and host.stage == "node" for host in overview.hosts)
    if planes and planes % 2 == 0 and not running(overview):
        why = f"etcd with {planes} members survives no more failures than with {planes - 1}"
        command = "kfctl token create --role control-plane"
        yield Finding(f"the cluster has {planes} control-plane hosts", why, command, severity="warning")


def _problems(overview: Overview) -> Iterator[Finding]:
    for each in overview.health.problems if overview.health else ():
        host = each.hosts[0] if len(each.hosts) == 1 else ""
        yield Finding(each.message, each.detail, each.command, host, each.severity, each.reason)


def _requests(overview: Overview) -> Iterator[Finding]:
    if overview.csrs:
        what = f"{len(overview.csrs)} certificate(s) wait to be signed by the external CA"
        yield Finding(what, "nothing renews them by itself", "kfctl certs csr --output-dir FOLDER", severity="warning")


def _quorum(overview: Overview) -> Iterator[Finding]:
    """Without a quorum nothing is mended by itself. A member that runs counts, and one of which nothing is heard."""
    reports = {
        host.name: host.status.condition("etcd") if host.connected and host.status else None
        for host in overview.hosts
        if host.role == CONTROL_PLANE and host.stage == "node"
    }
    ended = {name: explain("etcd", each.log) for name, each in reports.items() if each and not each.ok and each.log}
    running, needed = len(reports) - len(ended), len(reports) // 2 + 1
    if not ended or running >= needed:
        return
    lost = [name for name, cause in ended.items() if cause is not None and cause.unusable]
    if len(reports) - len(lost) >= needed:
        first = ", ".join(name for name in ended if name not in lost)
        command = f"mend etcd on {first} first (see above); the others are rebuilt by themselves then"
    else:
        command = "kfctl etcd restore SNAPSHOT --dry-run    # one of `kfctl etcd snapshot list`: what would be lost?"
    what = f"etcd has no quorum: {running} of {len(reports)} members run, {needed} are needed"
    yield Finding(what, f"the data of {', '.join(lost)} are lost" if lost else "", command)


def newest_snapshot(overview: Overview) -> SnapshotOverview | None:
    """The newest copy of etcd's data that counts."""
    return max((each for each in overview.snapshots if each.verified), key=lambda each: each.created, default=None)


def _snapshots(overview: Overview) -> Iterator[Finding]:
    made = [each.ended for each in overview.operations if (each.kind, each.status) == ("bootstrap", "succeeded")]
    newest, command = newest_snapshot(overview), "kfctl etcd snapshot save"
    if overview.cluster is None or any(each.kind == "etcd-snapshot" for each in running(overview)):
        return
    every = overview.cluster.etcd_snapshots.interval_hours * 3600.0
    if newest is None:
        if made and overview.time - made[-1] > FIRST_SNAPSHOT_S:
            why = "what is lost with a majority of the control-plane hosts could not be brought back"
            yield Finding("there is no checked snapshot of etcd", why, command, severity="warning")
    elif every and overview.time - newest.created > every + LATE_SNAPSHOT_S:
        why = f"one is due every {duration(every)}"
        what = f"the newest checked snapshot of etcd is {duration(overview.time - newest.created)} old"
        yield Finding(what, why, command, severity="warning")
    elif overview.cluster.etcd_snapshots.s3 is not None and not newest.uploaded:
        why = "where it was tried, `kfctl events` says why (EtcdNotUploaded)"
        yield Finding("the newest snapshot of etcd is not in the S3 store", why, command, severity="warning")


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
            yield Finding("its kubefort-vip does not answer", "", command, member.name, reason="VipNotResponding")
        elif member.status is not None and (why := "; ".join(conflicting_routers(member.status))):
            yield Finding("others disturb the virtual IP", why, "kfctl vip status", member.name, "warning")
    if not holders:
        command = "on a control-plane host: systemctl status kubefort-vip; journalctl -u kubefort-vip -n 50"
        yield Finding(f"nobody holds the virtual IP {address}", "", command)
    elif len(holders) > 1:
        why = f"{', '.join(holders)} do, as of their last report; do they hear each other?"
        command = f"on each of them: ip address show to {address}; journalctl -u kubefort-vip -n 50"
        yield Finding(f"more than one host holds the virtual IP {address}", why, command)


def _operations(overview: Overview) -> Iterator[Finding]:
    newest: dict[str, OperationState] = {}
    for operation in sorted(overview.operations, key=lambda o: o.created):
        newest[operation.title] = operation  # a title names the subject, so a later run of the same work replaces it
    for operation in newest.values():
        if operation.status == "failed":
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
    """What is served counts, not what lies in a file; and a rotation that nobody goes on with is said."""
    status, busy = host.status, running(overview)
    for each in status.certificates if status is not None and not busy else ():
        if 0 < each.not_after < overview.time + EXPIRES_SOON_S:
            left = duration(each.not_after - overview.time) if each.not_after > overview.time else "no time"
            why = f"it renews itself in its last third; what is left is {left}"
            command = f"on {host.name}: journalctl -u kubefort-agent -n 50"
            yield Finding(f"its certificate {each.name} ends soon", why, command, host.name, "warning")
        if each.served == "another" and 0 < each.served_not_after < overview.time + EXPIRES_SOON_S:
            why = "the file has a newer one that its program has not taken up"
            command = f"kfctl certs renew --host {host.name}"
            yield Finding(f"it serves an old certificate {each.name}, which ends soon", why, command, host.name)
        if each.bundled_with:
            what = f"two authorities count for {each.bundled_with}"
            yield Finding(what, "their rotation is not finished", "kfctl certs rotate-ca", host.name, "warning")


def _host(host: HostOverview, overview: Overview) -> Iterator[Finding]:
    name, status = host.name, host.status
    on_it = f"on {name}: systemctl status kubefort-agent; journalctl -u kubefort-agent -n 50"
    if host.refusal:
        yield Finding("a machine that shows its identity is refused", host.refusal, host.refused_hint, name)
    if host.identity != "valid":
        command = f"kfctl node readmit {name}\non {name}, as root: what that prints; it keeps its place"
        yield Finding(f"its identity {'has ended' if host.identity == 'expired' else 'was revoked'}", "", command, name)
    elif not host.connected:
        ago = f"last seen {duration(overview.time - host.last_seen)} ago" if host.last_seen else "it was never seen"
        if host.unreachable:
            why = f"{ago}; nothing at {host.address} answers the coordinator, not even with a refusal"
            command = "look at its power, its network card and cable, and a firewall between the hosts"
            yield Finding("the host does not answer", why, command, name, reason="HostUnreachable")
        else:
            yield Finding("its agent is not connected", ago, on_it, name, reason="AgentDisconnected")
    if status is None:
        if host.connected:
            yield Finding("its agent has not reported yet", "", on_it, name)
        return
    for check in status.preflight or ():
        yield Finding(f"preflight {check.name}: {check.message}", "", check.hint, name, check.severity)
    if host.connected and status.facts.addresses and host.address not in status.facts.addresses:
        why = (
            f"it has {', '.join(status.facts.addresses)}; certificates, etcd and the other hosts know it by the old one"
        )
        command = f"on {name}: ip address    # a new network card? give it {host.address}, also for the next boot"
        yield Finding(f"it has lost its address {host.address}", why, command, name)
    for warning in status.warnings:
        yield Finding(warning.message, "", warning.hint, name, warning.severity)
    if host.connected and status.facts.time and abs(ahead := status.facts.time - host.last_seen) > CLOCK_S:
        what = f"its clock is {duration(abs(ahead))} {'ahead of' if ahead > 0 else 'behind'} the coordinator's"
        why = "certificates, leases and the virtual IP's adverts need clocks that agree"
        yield Finding(
            what, why, f"on {name}: timedatectl    # on the coordinator's host too: which one is right?", name
        )
    for condition in status.conditions:
        if not condition.ok:
            yield unhealthy(
                name, condition, host.run_modes.get(condition.name, ""), overview.time, connected=host.connected
            )
    yield from _certificates(host, overview)
    if host.paused_until > overview.time:
        what = f"it is paused for another {duration(host.paused_until - overview.time)}"
        why = f"left as it is: {'; '.join(each.message for each in status.pending[:3])}" if status.pending else ""
        yield Finding(what, why, f"kfctl node unpause {name}", name, "warning")
    elif host.diverged:
        why = f"it keeps what it has ({', '.join(host.diverged)}): the coordinator was restored from a backup"
        yield Finding("it was changed after this record was made", why, f"kfctl coordinator force-sync {name}", name)
    elif not status.converged or status.observed_generation != host.generation:
        if status.observed_generation != host.generation:
            why = f"generation {host.generation} is wanted, {status.observed_generation} is there"
        else:
            why = "; ".join(each.message for each in status.pending[:3]) or "it does not say what is missing"
        yield Finding("it is not yet what it should be", why, "kfctl plan", name)
    if status.version and overview.version and status.version != overview.version:
        why = f"the agent has {status.version}, the coordinator {overview.version}"
        yield Finding("it runs another version of Kubefort", why, "install the same version", name, "warning")
