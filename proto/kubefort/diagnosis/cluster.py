"""Judge the cluster from the coordinator's overview: each problem with its cause and its fix."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from kubefort.diagnosis import hosts, operations, power, releases, vip
from kubefort.diagnosis.causes import DOWN, without_symptoms
from kubefort.kubeadm.addresses import split_endpoint
from kubefort.model.hosts.status import NodeStatus
from kubefort.model.operations.etcd_operation import JOIN_PHASE
from kubefort.model.reports import fixes
from kubefort.model.reports.concerns import MAX_CLOCK_SKEW_S
from kubefort.model.reports.crash_signatures import explain
from kubefort.model.reports.fixes import Fix, Fixes
from kubefort.model.reports.health import Problem, Reason
from kubefort.model.reports.overview import Overview, SnapshotOverview
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster
from kubefort.model.text import duration

FIRST_SNAPSHOT_S = 1200.0
"""The age at which a new cluster must have a snapshot. The coordinator saves the first one after ten minutes."""

FLEET_CA_WARNING_S = 365 * 86400.0

LATE_SNAPSHOT_S = 2 * 3600.0
"""The grace period for a scheduled snapshot. A failed snapshot is retried after an hour."""

_AWAY = (*DOWN, Reason.AGENT_DISCONNECTED)
_RETURN_TO_ETCD = ("store", "self-upgrade", "etcd-restore")


def findings(overview: Overview, *, advice: bool = False) -> tuple[Problem, ...]:
    """Return all problems: hosts that are down first, and causes before the operations that they stop.

    `advice` adds the lasting risks of a cluster that works.
    """
    checked = overview.health.problems if overview.health else ()
    of_hosts = list(hosts.problems(overview))
    if any(each.reason == Reason.KEY_ROTATION_UNFINISHED for each in checked):  # it knows which CAs to rotate
        of_hosts = [host for host in of_hosts if host.reason != Reason.CA_ROTATION_UNFINISHED]
    found = (
        *(host for host in of_hosts if host.reason in _AWAY),
        *_coordinator(overview),
        *_etcd_data(overview),
        *_removed_endpoint(overview),
        *(host for host in of_hosts if host.reason not in _AWAY),
        *_quorum(overview),
        *checked,
        *operations.problems(overview),  # after what may have stopped them
        *overview.service_problems,
        *_pending_csrs(overview),
        *vip.problems(overview),
        *_snapshots(overview),
        *_backup(overview),
        *operations.unfinished(overview),
        *operations.reboots(overview),
        *_fleet_ca(overview),
        *_even_members(overview),
        *(_single_endpoint(overview) if advice else ()),
        *(_single_coordinator(overview) if advice else ()),
        *(releases.problems(overview) if advice else ()),
    )
    return tuple(power.without_unsafe_power_on(symptom, overview) for symptom in without_symptoms(found))


def healthy(found: Iterable[Problem]) -> bool:
    """Return whether none of the problems is an error."""
    return not any(each.severity == "error" for each in found)


def _coordinator(overview: Overview) -> Iterator[Problem]:
    if overview.cluster is None:
        yield Problem(
            Reason.NO_CLUSTER, "no cluster exists yet", "", (fixes.by_hand("", "kfctl", "init", "--bundle", "DIR"),)
        )
    if not overview.unconfirmed and not overview.operators_unconfirmed:
        return
    own = next((host.name for host in overview.hosts if host.address == overview.address), overview.address)
    todo = (fixes.kfctl("restore", host=own),)
    if overview.unconfirmed:
        what = "the restored coordinator state has not been confirmed"
        why = "until then, no snapshot is saved, nothing is repaired, and hosts get no secrets or Service addresses"
        yield Problem(Reason.RESTORE_NOT_CONFIRMED, what, why, todo)
    else:
        what = "the operators and hosts are from a backup, and have not been confirmed"
        why = "until then, operators only read, hosts get no secrets, and one coordinator runs; revoke any that left"
        yield Problem(Reason.OPERATORS_NOT_CONFIRMED, what, why, todo, severity="warning")


def _etcd_data(overview: Overview) -> Iterator[Problem]:
    if overview.data_problem:
        why = "no finished restore explains this; until you decide, no snapshot is saved or expired, and nothing starts"
        todo = [fixes.by_hand("if the right disks still exist, power off the control-plane hosts and reattach them")]
        if (newer := overview.newer_snapshot) and all(snapshot.name != newer for snapshot in overview.snapshots):
            how = "to return to the newer snapshot, import it from S3 or a control-plane host, and run doctor again"
            todo.append(fixes.by_hand(how, "kfctl", "etcd", "snapshot", "add", "--from-s3", newer))
        elif newest := newest_snapshot(overview):
            age = f"{duration(max(0.0, overview.time - newest.created))} old"
            todo.append(
                fixes.kfctl("restore", "--snapshot", newest.name, "--discard-current-data", when=age, destructive=True)
            )
        todo.append(fixes.kfctl("accept-data", "--etcd", when="to keep the data that etcd has now", destructive=True))
        yield Problem(Reason.ETCD_DATA_UNEXPECTED, overview.data_problem, why, tuple(todo))


def _even_members(overview: Overview) -> Iterator[Problem]:
    planes = len(overview.control_planes)
    if planes and planes % 2 == 0 and not overview.running:
        what = f"the cluster has {planes} control-plane hosts"
        todo = (
            fixes.by_hand(
                "then run the printed command on a new host", "kfctl", "token", "create", "--role", "control-plane"
            ),
        )
        why = f"etcd with {planes} members tolerates no more failures than with {planes - 1}"
        yield Problem(Reason.EVEN_CONTROL_PLANE_COUNT, what, why, todo, severity="warning")


def _fleet_ca(overview: Overview) -> Iterator[Problem]:
    cas = overview.fleet_cas
    todo = (fixes.kfctl("certs", "rotate", "fleet-ca"),)
    if len(cas) > 1 and not any(each.kind == "rotate-fleet-ca" for each in overview.running):
        what = "the rotation of the fleet CA is not finished"
        why = "the old CA is still trusted"
        yield Problem(Reason.FLEET_CA_ROTATION_UNFINISHED, what, why, todo, severity="warning")
    if cas and (left := cas[0].not_after - overview.time) < FLEET_CA_WARNING_S:
        what = f"the fleet CA expires in {duration(left)}"
        why = "agents and kfctl cannot connect after that"
        yield Problem(Reason.FLEET_CA_EXPIRING, what, why, todo, severity="warning")


def _pending_csrs(overview: Overview) -> Iterator[Problem]:
    if overview.csrs:
        what = f"{len(overview.csrs)} CSR(s) are waiting to be signed by the external CA"
        why = "these certificates are not renewed automatically"
        todo = (
            fixes.by_hand("then have them signed, and import them", "kfctl", "certs", "csr", "--output-dir", "DIR"),
        )
        yield Problem(Reason.EXTERNAL_CSR_PENDING, what, why, todo, severity="warning")


def _quorum(overview: Overview) -> Iterator[Problem]:
    """Report a lost etcd quorum, which blocks automatic repair. A member is down if it exited or is unreachable."""
    learners = _learners(overview)
    joining = [
        host for host in overview.known_hosts if host.role == CONTROL_PLANE and host.stage not in ("node", "absent")
    ]
    added = (host for host in joining if host.connected and host.status and host.status.condition("etcd"))
    planes = [host for host in (*overview.control_planes, *added) if host.name not in learners]
    statuses = {host.name: host.status for host in planes if host.connected and host.status}
    reports = {name: report for name, status in statuses.items() if (report := status.condition("etcd"))}
    if overview.cluster is None or overview.cluster.external_etcd:
        return
    waiting = {name for name, status in statuses.items() if status.missing_data}  # not lost, whatever etcd has logged
    ended = [name for name, each in reports.items() if each.log or name in waiting]
    causes = {name: explain("etcd", reports[name].log) for name in ended if name not in waiting}
    lost = [name for name, cause in causes.items() if cause is not None and cause.unusable]
    away = [host.name for host in planes if host.unreachable]
    stopped = [name for name, status in statuses.items() if name not in reports and _has_no_member(status)]
    members = len(planes) - len(stopped)
    running = members - len(ended) - len(away)
    needed = members // 2 + 1
    is_reported = any(host.connected and host.status for host in overview.control_planes)  # if only by a learner
    if not is_reported or running >= needed or (not members and overview.running):
        return
    # A healthy member proves that a quorum exists, even if the coordinator cannot reach the other hosts.
    if members - len(ended) >= needed and not all(each.failed for each in reports.values()):
        return
    todo = list(power_on([*away, *(host.name for host in joining if host.unreachable)]))  # a joining host may have data
    # Also if too many are lost: one of those may be a learner, which the quorum does not need.
    if first := ", ".join(name for name in ended if name not in lost):
        then = "; the other members are then rebuilt automatically" if members - len(lost) >= needed else ""
        todo.append(fixes.by_hand(f"repair etcd on {first} first (see above){then}"))
        etcd = overview.cluster.component("etcd")
        if etcd.extra_args or etcd.extra_envs or etcd.extra_volumes or etcd.patch or overview.cluster.files:
            when = "if a setting such as extraArgs stops etcd, correct it; this needs no quorum and keeps the data"
            todo.append(fixes.by_hand(when, "kfctl", "config", "edit"))
    if members - len(lost) - len(away) < needed:
        todo += _restore(overview, [name for name in reports if name not in lost], stopped)
    what = f"etcd has no quorum: {running} of {members} members running, {needed} required"
    if away and not ended:
        what = f"etcd has no quorum among reachable hosts: {running} of {members} members, {needed} required"
    causes_in_words = (
        (away, "the coordinator cannot reach {}"),
        (lost, "the etcd data on {} is lost"),
        (stopped, "an unfinished restore or rebuild has stopped the member on {}"),
    )
    why = "; ".join(text.format(", ".join(names)) for names, text in causes_in_words if names)
    yield Problem(Reason.ETCD_QUORUM_LOST, what if members else "etcd is stopped on all hosts", why, tuple(todo))


def _learners(overview: Overview) -> set[str]:
    """Return the hosts that an operation has only begun to add to etcd. They have no vote, and may lack data."""
    phases = (phase for operation in overview.operations for phase in operation.phases if phase.started)
    last = {phase.host: phase for phase in phases if phase.name == JOIN_PHASE}
    voters = {host.name for host in overview.known_hosts if host.connected and host.status and _serves(host.status)}
    return {name for name, each in last.items() if each.status != "done"} - voters


def _serves(status: NodeStatus) -> bool:
    return (report := status.condition("etcd")) is not None and report.ok


def _has_no_member(status: NodeStatus) -> bool:
    return status.converged and status.condition("kubelet") is not None


def _restore(overview: Overview, survivors: list[str], stopped: list[str]) -> Iterator[Fix]:
    """A `stopped` member still has its data. After an unfinished restore, only the operator can choose among them."""
    away = [each.name for each in overview.known_hosts if each.role == CONTROL_PLANE and each.unreachable]  # or joining
    restores = (
        operation
        for operation in overview.operations
        if operation.kind == "etcd-restore" and not operation.superseded_by
    )
    is_unfinished = any(restore.status != "succeeded" for restore in restores)
    command = ("restore", *(("--lost", ",".join(away)) if away else ()))
    only_if = f"only if {', '.join(away)} can never start again; " if away else ""
    for host in overview.control_planes:
        if host.paused_until > overview.time and host.name not in away:
            yield fixes.kfctl("node", "unpause", host.name, when="a paused host is neither rebuilt nor restored")
    if not away:
        yield fixes.inspect("kfctl", "restore", "--dry-run", shows="shows what has survived, and what would be lost")
    if survivors and not is_unfinished:
        yield fixes.kfctl(*command, when=f"{only_if}keeps the data of the newest surviving member", destructive=True)
    for name in (*survivors, *stopped) if is_unfinished or len(survivors) != 1 else ():
        yield fixes.kfctl(*command, "--from-host", name, when=f"{only_if}keeps that host's data", destructive=True)
    if not survivors and (newest := newest_snapshot(overview)):
        when = f"{only_if}loses every later change"
        yield fixes.kfctl(*command, "--snapshot", newest.name, when=when, destructive=True)


def power_on(names: Sequence[str]) -> Fixes:
    """Return a fix for each control-plane host that is down."""
    return tuple(fixes.power_on(name, f"power on {name}, or repair the network") for name in names)


def newest_snapshot(overview: Overview) -> SnapshotOverview | None:
    """Return the newest verified etcd snapshot, or None. One from the future counts only if there is no other.

    After a rollback, `newer_snapshot` has the newest data, although others may have been saved later.
    """
    verified = [snapshot for snapshot in overview.snapshots if snapshot.verified]
    past = [each for each in verified if each.created <= overview.time + MAX_CLOCK_SKEW_S]
    return max(past or verified, key=lambda each: (each.name == overview.newer_snapshot, each.created), default=None)


def _is_established(overview: Overview) -> bool:
    """Return whether the cluster is old enough to have a snapshot. The journal may no longer have its bootstrap."""
    ended = [operation for operation in overview.operations if operation.status == "succeeded" and operation.ended]
    created = [each for each in ended if each.kind == "bootstrap"][-1:] or ended[:1]
    return overview.cluster is not None and any(overview.time - each.ended > FIRST_SNAPSHOT_S for each in created)


def _snapshots(overview: Overview) -> Iterator[Problem]:
    newest = newest_snapshot(overview)
    todo = (fixes.kfctl("etcd", "snapshot", "save"),)
    if overview.cluster is None or any(each.kind == "etcd-snapshot" for each in overview.running):
        return
    interval = overview.cluster.etcd_snapshots.interval_hours * 3600.0
    if newest is None:
        if _is_established(overview):
            why = "the cluster cannot be restored if a majority of the control-plane hosts is lost"
            yield Problem(Reason.SNAPSHOT_MISSING, "no verified etcd snapshot exists", why, todo, severity="warning")
    elif interval and overview.time - newest.created > interval + LATE_SNAPSHOT_S:
        why = f"a snapshot is scheduled every {duration(interval)}"
        what = f"the newest verified etcd snapshot is {duration(overview.time - newest.created)} old"
        yield Problem(Reason.SNAPSHOT_TOO_OLD, what, why, todo, severity="warning")
    elif overview.cluster.etcd_snapshots.s3 is not None and not newest.uploaded:
        what = "the newest etcd snapshot has not been uploaded to S3"
        why = "if the upload failed, `kfctl events` shows the cause (EtcdNotUploaded)"
        yield Problem(Reason.SNAPSHOT_NOT_UPLOADED, what, why, todo, severity="warning")


def _backup(overview: Overview) -> Iterator[Problem]:
    """Report a missing backup once there are snapshots, or should be, and an outdated one at any time."""
    backup = overview.backup
    where = overview.address or "the coordinator's host"
    todo = (fixes.by_hand(f"on {where}; keep FILE on another machine", "kfctl", "backup", "FILE"),)
    if backup is None:
        if overview.snapshots or _is_established(overview):
            why = "without the key in a backup, no etcd snapshot can be decrypted after the coordinator is lost"
            yield Problem(Reason.BACKUP_MISSING, "no backup is recorded", why, todo, severity="warning")
    elif overview.cluster is not None and (backup.missing_keys or backup.changed):
        reasons = [f"it lacks {', '.join(backup.missing_keys)}"] if backup.missing_keys else []
        reasons += [f"changed since: {', '.join(backup.changed)}"] if backup.changed else []
        what = f"the backup from {duration(overview.time - backup.created)} ago is out of date"
        yield Problem(Reason.BACKUP_OUTDATED, what, "; ".join(reasons), todo, severity="warning")


def _removed_endpoint(overview: Overview) -> Iterator[Problem]:
    """Report an API endpoint at the address of a removed host, unless something else serves that address now."""
    cluster = overview.cluster
    address = overview.removed_endpoint
    if not address or cluster is None or cluster.load_balancer == "external":
        return
    served = [*(host.address for host in overview.control_planes), *([cluster.vip.address] if cluster.vip else [])]
    if split_endpoint(cluster.endpoint)[0] == address and address not in served:
        yield Problem(
            Reason.ENDPOINT_REMOVED,
            f"the API endpoint {cluster.endpoint} is the address of a host that was removed",
            "nodes and kubeconfigs that use it cannot reach the API",
            (
                fixes.by_hand(
                    'with endpoint: "", which selects the virtual IP or another host', "kfctl", "apply", "-f", "FILE"
                ),
            ),
        )


def _single_endpoint(overview: Overview) -> Iterator[Problem]:
    """Warn if several hosts reach the API through one of them."""
    planes = {host.address: host.name for host in overview.control_planes}
    if overview.cluster is None or overview.summary.hosts < 2 or not (what := on_one_host(overview.cluster, planes)):
        return
    why = "if that host is lost, kubectl stops working"
    if overview.cluster.load_balancer != "local" or len(planes) == 1:
        why += ", no pod is replaced, and Services keep sending connections to its pods"
    todo = [fixes.by_hand("with vip, or with loadBalancer: external and its endpoint", "kfctl", "apply", "-f", "FILE")]
    todo += (
        [fixes.by_hand("until there are three", "kfctl", "token", "create", "--role", "control-plane")]
        if len(planes) == 1
        else []
    )
    yield Problem(Reason.ENDPOINT_ON_ONE_HOST, what, why, tuple(todo), severity="warning")


def on_one_host(cluster: Cluster, planes: Mapping[str, str]) -> str:
    """Say that the API endpoint is the address of one of the control-plane hosts (address → name), or return ""."""
    name = planes.get(cluster.endpoint.rpartition(":")[0].strip("[]"))
    return f"the cluster depends on {name}, because its address is the API endpoint" if name else ""


def _single_coordinator(overview: Overview) -> Iterator[Problem]:
    """Warn if the control plane tolerates the loss of a host, but the coordinator does not."""
    planes = len(overview.control_planes)
    if overview.cluster is None or overview.store == "etcd" or planes < 3:
        return
    if overview.cluster.may_replicate and any(each.kind in _RETURN_TO_ETCD for each in overview.running):
        return  # the operation that left etcd returns to it
    backup = overview.backup
    if backup is None:
        age = "it was never backed up"
        loss = "the CA that agents trust, the settings and the key to all etcd snapshots would be lost for good"
    else:
        age = f"its last backup is {duration(max(0.0, overview.time - backup.created))} old"
        since = ", ".join((*backup.missing_keys, *backup.changed))
        loss = "restoring the backup would undo all later changes and revocations" + (f" ({since})" if since else "")
    detail = (
        "if its host is lost, Kubernetes, the virtual IP and the agents keep running, but kfctl, joins, upgrades, "
        f"certificate renewal, etcd snapshots and etcd repairs stop; {loss}"
    )
    replicate = fixes.by_hand("store: etcd runs a coordinator on every control-plane host", "kfctl", "config", "edit")
    if overview.address not in [host.address for host in overview.control_planes]:
        replicate = fixes.by_hand(
            "move the coordinator to a control-plane host, with `kfctl backup` and `kfctl restore`"
        )
    elif overview.cluster.may_replicate:
        replicate = fixes.wait(
            f"the others start by themselves, after waiting for {overview.store_wait or 'the next check'}"
        )
    yield Problem(
        Reason.SINGLE_COORDINATOR,
        f"{planes} control-plane hosts depend on one coordinator at {overview.address}, and {age}",
        detail,
        (replicate, fixes.by_hand("keep FILE on another machine", "kfctl", "backup", "FILE")),
        severity="warning",
    )
