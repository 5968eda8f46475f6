"""Judge the cluster from the coordinator's overview. `_problems` lists all checks, in the order of their findings."""

from collections.abc import Callable, Iterator, Sequence

from kubefort import findings
from kubefort.kubeadm.addresses import split_endpoint
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fix
from kubefort.model.reports.health import FLEET_CA_WARNING_S, Finding
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.settings.cluster import Cluster
from kubefort.model.text import duration
from msgspec.structs import replace

from kubefort_coordinator.core.coordinators import on_one_host
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.health.diagnosis import (
    backups,
    groups,
    hosts,
    left_out,
    operations,
    quorum,
    releases,
    virtual_ip,
)
from kubefort_coordinator.lifecycle.health.diagnosis.causes import DOWN, without_symptoms
from kubefort_coordinator.lifecycle.health.diagnosis.host_rows import Row
from kubefort_coordinator.lifecycle.health.diagnosis.planned import PlannedChanges

MAX_CURRENT_HOSTS = 500
"""The most workers whose findings one answer brings up to date. The others keep those of their rows."""

_EXPECTED_DURING_OPERATIONS = (
    findings.CERTIFICATE_EXPIRING.id,
    findings.SERVED_CERTIFICATE_EXPIRING.id,
    findings.CA_ROTATION_UNFINISHED.id,
)
"""A running operation may be replacing the certificates."""
_DOWN_OR_DISCONNECTED = (*DOWN, findings.AGENT_DISCONNECTED.id)
_OPERATIONS_THAT_RETURN_TO_ETCD = ("store", "self-upgrade", "etcd-restore")
"""While one of these runs, a single coordinator with a local store is expected."""


def diagnose(
    overview: Overview,
    rows: Sequence[Row],
    describe: Callable[[str], HostOverview],
    features: Sequence[Feature],
    planned: PlannedChanges,
) -> Overview:
    """Return the overview with its findings and advice. They do not depend on the hosts that it lists.

    `rows` are those of all hosts, and `describe` returns the host with a given name.
    """
    evidence = replace(overview, hosts=_hosts_in_evidence(rows, describe), other_hosts=())
    current = {host.name: host for host in evidence.hosts}
    host_findings: list[Finding] = []
    for row in rows:
        host_findings += hosts.examine(current[row.name], evidence, features) if row.name in current else row.findings
    if overview.running:
        host_findings = [finding for finding in host_findings if finding.reason not in _EXPECTED_DURING_OPERATIONS]
    about_hosts = groups.merged(planned.unexpected(host_findings), {row.name for row in rows if row.is_control_plane})

    all_problems = _problems(evidence, about_hosts)
    problems = (*without_symptoms(planned.unexpected(all_problems)), *planned.report([*host_findings, *all_problems]))
    return replace(
        overview,
        findings=tuple(left_out.without_unsafe_power_on(finding, evidence) for finding in problems),
        advice=(*_check_single_endpoint(evidence), *_check_single_coordinator(evidence), *releases.problems(evidence)),
        groups=tuple(replace(finding, message="", detail="", fixes=(), variant="") for finding in about_hosts),
    )


def _hosts_in_evidence(rows: Sequence[Row], describe: Callable[[str], HostOverview]) -> tuple[HostOverview, ...]:
    """Describe the control-plane hosts, the hosts that findings quote, and the owners of the addresses of either."""
    quoted = set(groups.quoted_hosts(finding for row in rows for finding in row.findings)[:MAX_CURRENT_HOSTS])
    described = {row.name: describe(row.name) for row in rows if row.is_control_plane or row.name in quoted}
    addresses: set[str] = set()
    for host in described.values():
        if host.status is not None:
            addresses.update(host.status.facts.addresses)
    owners = [row.name for row in rows if row.address in addresses and row.name not in described]
    return (*described.values(), *map(describe, owners[:MAX_CURRENT_HOSTS]))


def _problems(overview: Overview, about_hosts: list[Finding]) -> list[Finding]:
    """Return all findings: hosts that are down first, and causes before the operations that they stop."""
    from_health_check = overview.health.problems if overview.health else ()
    if any(finding.reason == findings.KEY_ROTATION_UNFINISHED.id for finding in from_health_check):
        # Both findings report the same rotation. Keep the health check's, because only it knows which CAs to rotate.
        about_hosts = [finding for finding in about_hosts if finding.reason != findings.CA_ROTATION_UNFINISHED.id]
    if any(finding.reason == findings.ETCD_FULL.id for finding in from_health_check):
        # The agents know only the size of the database, and not what fills it.
        about_hosts = [finding for finding in about_hosts if finding.subject != findings.ETCD_SPACE.id]

    problems = [finding for finding in about_hosts if finding.reason in _DOWN_OR_DISCONNECTED]
    is_handed_back = any(finding.reason == findings.HANDED_BACK.id for finding in overview.findings or ())
    if overview.cluster is None and not is_handed_back:
        problems.append(findings.NO_CLUSTER.report())
    problems += _check_restore_confirmed(overview)
    problems += _check_etcd_data(overview)
    problems += _check_removed_endpoint(overview)
    problems += [finding for finding in about_hosts if finding.reason not in _DOWN_OR_DISCONNECTED]
    problems += quorum.problems(overview)
    problems += from_health_check
    problems += operations.problems(overview)
    problems += overview.service_problems
    problems += _check_pending_csrs(overview)
    problems += virtual_ip.problems(overview)
    problems += backups.problems(overview)
    problems += operations.unfinished(overview)
    problems += overview.findings or ()  # those of the features
    problems += _check_fleet_ca(overview)
    problems += _check_control_plane_count(overview)
    return problems


def _check_restore_confirmed(overview: Overview) -> Iterator[Finding]:
    """Report a coordinator that was restored from a backup, and waits for an operator to confirm its state."""
    if overview.unconfirmed:
        declared = findings.RESTORE_NOT_CONFIRMED
        detail = "until then, no snapshot is saved, nothing is repaired, and hosts get no secrets or Service addresses"
    elif overview.operators_unconfirmed:
        declared = findings.OPERATORS_NOT_CONFIRMED
        detail = "until then, operators only read, hosts get no secrets, and one coordinator runs; revoke any that left"
    else:
        return
    names = [host.name for host in overview.hosts if host.address == overview.address]
    coordinator_host = names[0] if names else overview.address
    yield declared.report(detail=detail, fixes=(fixes.kfctl("restore", host=coordinator_host),))


def _check_etcd_data(overview: Overview) -> Iterator[Finding]:
    """Report that etcd has older data than before, or another cluster's."""
    if not overview.data_problem:
        return
    todo = [fixes.by_hand("if the right disks still exist, power off the control-plane hosts and reattach them")]
    local_snapshots = [snapshot.name for snapshot in overview.snapshots]
    if overview.newer_snapshot and overview.newer_snapshot not in local_snapshots:
        advice = "to return to the newer snapshot, import it from S3 or a control-plane host, and run doctor again"
        todo.append(fixes.by_hand(advice, "kfctl", "etcd", "snapshot", "add", "--from-s3", overview.newer_snapshot))
    elif newest := overview.newest_snapshot:
        age = f"{duration(overview.time - newest.created)} old"
        todo.append(
            fixes.kfctl("restore", "--snapshot", newest.name, "--discard-current-data", when=age, destructive=True)
        )
    todo.append(fixes.kfctl("accept-data", "--etcd", when="to keep the data that etcd has now", destructive=True))
    detail = "no finished restore explains this; until you decide, no snapshot is saved or expired, and nothing starts"
    yield findings.ETCD_DATA_UNEXPECTED.report(overview.data_problem, detail, fixes=tuple(todo))


def _check_removed_endpoint(overview: Overview) -> Iterator[Finding]:
    """Report an API endpoint at the address of a removed host, unless something else serves that address now."""
    cluster = overview.cluster
    removed_address = overview.removed_endpoint
    if not removed_address or cluster is None or cluster.load_balancer == "external":
        return
    served_addresses = [host.address for host in overview.control_planes]
    if cluster.vip:
        served_addresses.append(cluster.vip.address)
    endpoint_address, _ = split_endpoint(cluster.endpoint)
    if endpoint_address == removed_address and removed_address not in served_addresses:
        yield findings.ENDPOINT_REMOVED.report(
            f"the API endpoint {cluster.endpoint} is the address of a host that was removed",
            "nodes and kubeconfigs that use it cannot reach the API",
        )


def _check_pending_csrs(overview: Overview) -> Iterator[Finding]:
    if overview.csrs:
        yield findings.EXTERNAL_CSR_PENDING.report(
            f"{len(overview.csrs)} CSR(s) are waiting to be signed by the external CA",
            "these certificates are not renewed automatically",
        )


def _check_fleet_ca(overview: Overview) -> Iterator[Finding]:
    if not overview.fleet_cas:
        return
    current_ca, *successors = overview.fleet_cas
    is_rotating = any(operation.kind == "rotate-fleet-ca" for operation in overview.running)
    if successors and not is_rotating:
        yield findings.FLEET_CA_ROTATION_UNFINISHED.report(detail="the old CA is still trusted")
    seconds_left = current_ca.not_after - overview.time
    if seconds_left < FLEET_CA_WARNING_S:
        message = f"the fleet CA expires in {duration(seconds_left)}"
        yield findings.FLEET_CA_EXPIRING.report(message, "agents and kfctl cannot connect after that")


def _check_control_plane_count(overview: Overview) -> Iterator[Finding]:
    count = len(overview.control_planes)
    if count > 0 and count % 2 == 0 and not overview.running:
        yield findings.EVEN_CONTROL_PLANE_COUNT.report(
            f"the cluster has {count} control-plane hosts",
            f"etcd with {count} members tolerates no more failures than with {count - 1}",
        )


def _check_single_endpoint(overview: Overview) -> Iterator[Finding]:
    """Warn if several hosts reach the API through one of them."""
    if overview.cluster is None or overview.summary.hosts < 2:
        return
    control_planes = {host.address: host.name for host in overview.control_planes}
    message = on_one_host(overview.cluster, control_planes)
    if message is None:
        return
    has_one_control_plane = len(control_planes) == 1
    detail = "if that host is lost, kubectl stops working"
    # With local load balancers, nodes reach the other API servers without the endpoint.
    if overview.cluster.load_balancer != "local" or has_one_control_plane:
        detail += ", no pod is replaced, and Services keep sending connections to its pods"
    todo = [fixes.by_hand("with vip, or with loadBalancer: external and its endpoint", "kfctl", "apply", "-f", "FILE")]
    if has_one_control_plane:
        todo.append(fixes.by_hand("until there are three", "kfctl", "token", "create", "--role", "control-plane"))
    yield findings.ENDPOINT_ON_ONE_HOST.report(message, detail, fixes=tuple(todo))


def _check_single_coordinator(overview: Overview) -> Iterator[Finding]:
    """Warn if the control plane tolerates the loss of a host, but the coordinator does not."""
    cluster = overview.cluster
    control_plane_count = len(overview.control_planes)
    # With its state in etcd, the coordinator runs on every control-plane host.
    is_replicated = overview.store == "etcd"
    tolerates_lost_host = control_plane_count >= 3
    if cluster is None or is_replicated or not tolerates_lost_host:
        return
    running_kinds = {operation.kind for operation in overview.running}
    if cluster.may_replicate and running_kinds.intersection(_OPERATIONS_THAT_RETURN_TO_ETCD):
        return

    backup = overview.backup
    if backup is None:
        backup_age = "it was never backed up"
        loss = "the CA that agents trust, the settings and the key to all etcd snapshots would be lost for good"
    else:
        backup_age = f"its last backup is {duration(overview.time - backup.created)} old"
        loss = "restoring the backup would undo all later changes and revocations"
        if changes := ", ".join((*backup.missing_keys, *backup.changed)):
            loss += f" ({changes})"
    back_up = fixes.by_hand("keep FILE on another machine", "kfctl", "backup", "FILE")
    yield findings.SINGLE_COORDINATOR.report(
        f"{control_plane_count} control-plane hosts depend on one coordinator at {overview.address}, and {backup_age}",
        "if its host is lost, Kubernetes, the virtual IP and the agents keep running, but kfctl, joins, upgrades, "
        f"certificate renewal, etcd snapshots and etcd repairs stop; {loss}",
        fixes=(_replication_fix(overview, cluster), back_up),
    )


def _replication_fix(overview: Overview, cluster: Cluster) -> Fix:
    """Return the next step towards a coordinator on every control-plane host."""
    if overview.address not in [host.address for host in overview.control_planes]:
        return fixes.by_hand("move the coordinator to a control-plane host, with `kfctl backup` and `kfctl restore`")
    if cluster.may_replicate:
        awaited = overview.store_wait or "the next check"
        return fixes.wait(f"the others start by themselves, after waiting for {awaited}")
    return fixes.by_hand("store: etcd runs a coordinator on every control-plane host", "kfctl", "config", "edit")
