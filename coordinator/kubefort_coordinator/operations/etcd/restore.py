"""The restore operation: restore etcd after a permanent loss of quorum, then rejoin the control-plane hosts."""

from __future__ import annotations

import asyncio
import time

import msgspec
from kubefort.errors import InvalidInput, Refused, Unavailable
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.etcd_operation import RestoreArguments

from kubefort_coordinator.cluster import replication
from kubefort_coordinator.cluster.snapshots import restore_tool
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.key_versions import versions
from kubefort_coordinator.engine.operation import Kind
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.etcd.restore_phases import RequireLostQuorum, RestoreEtcd, StopControlPlanes
from kubefort_coordinator.operations.ha.store import alone
from kubefort_coordinator.operations.ha.store_phases import DeleteOldState, LeaveEtcd
from kubefort_coordinator.phases.control_plane import JoinEtcd, StartControlPlane, WaitForApiServer
from kubefort_coordinator.phases.nodes import RegisterNodes, StartNodes
from kubefort_coordinator.phases.objects import ApplyAddons, ApplyObjects

LIVENESS_TIMEOUT_S = 60.0
"""An agent reports every 10 s, and the connection of a dead host is closed within 15 s."""
POLL_INTERVAL_S = 0.2


async def check_liveness(coordinator: Coordinator) -> None:
    """Wait until every connected agent has reported again or has disconnected.

    A dead host looks connected for some seconds, and a restore that included it would wait for it with etcd stopped.
    Raises Unavailable if an agent stays connected without reporting.
    """
    session = coordinator.sessions.session
    last_seen = {host.name: session(host.name).last_seen for host in coordinator.records.hosts()}
    for name in last_seen:  # the workers of a large fleet report only changes, unless they are asked
        session(name).asked += 1
        coordinator.publisher.notifier(name).notify()
    deadline = coordinator.monotonic() + LIVENESS_TIMEOUT_S
    while silent := [
        name for name, at in last_seen.items() if session(name).connections and session(name).last_seen == at
    ]:
        if coordinator.monotonic() > deadline:
            raise Unavailable(
                f"{', '.join(silent)}: the agent is connected but has not reported for {LIVENESS_TIMEOUT_S:.0f} s",
                "run `systemctl restart kubefort-agent` on the host or power it off, then re-run this command",
            )
        await asyncio.sleep(POLL_INTERVAL_S)


def resolve(arguments: RestoreArguments, coordinator: Coordinator) -> RestoreArguments:
    """Default to all connected hosts, and to the first control-plane host among them for the first etcd member."""
    connected = [
        host.name for host in coordinator.records.hosts() if coordinator.sessions.session(host.name).connections
    ]
    arguments = msgspec.structs.replace(arguments, hosts=arguments.hosts or tuple(connected))
    planes = _control_planes(arguments, coordinator)
    if not planes:
        raise Refused(
            "no control-plane host is connected", "run `kfctl token create --role control-plane` to join a new one"
        )
    return msgspec.structs.replace(arguments, host=arguments.host or planes[0])


def phases(arguments: RestoreArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    first = arguments.host
    others = tuple(name for name in _control_planes(arguments, coordinator) if name != first)
    work = (
        StopControlPlanes(hosts=(first, *others)),
        RestoreEtcd(first, snapshot=arguments.snapshot),
        *((DeleteOldState(),) if replication.wanted(coordinator) else ()),
        WaitForApiServer(first),
        ApplyObjects(),
        StartNodes(hosts=(first,)),
        *(phase for host in others for phase in (JoinEtcd(host), StartControlPlane(host))),
        *((StartNodes(hosts=others),) if others else ()),
        ApplyAddons(),
        RegisterNodes(hosts=arguments.hosts),
    )
    return (*(() if arguments.discard else (RequireLostQuorum(hosts=arguments.hosts),)), *alone(coordinator, *work))


def _control_planes(arguments: RestoreArguments, coordinator: Coordinator) -> list[str]:
    hosts = [coordinator.records.host(name) for name in arguments.hosts]
    return [host.name for host in hosts if host is not None and host.role == CONTROL_PLANE]


def check(arguments: RestoreArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput or Refused if there is no usable data to restore, or no host to restore it on."""
    coordinator.records.require_stacked_etcd()
    restore_tool(coordinator)
    if arguments.host not in _control_planes(arguments, coordinator):
        raise InvalidInput(
            f"{arguments.host} is not one of the control-plane hosts in this restore",
            "run `kfctl nodes` to list the hosts",
        )
    offline = [name for name in arguments.hosts if coordinator.sessions.session(name).connections <= 0]
    if offline:
        raise Refused(
            f"the agent on {', '.join(offline)} is not connected", "run `kfctl doctor`, or restore without these hosts"
        )
    if not arguments.snapshot:
        if coordinator.records.require_host(arguments.host).etcd is None:
            raise Refused(f"{arguments.host} has no etcd member", "specify a snapshot from `kfctl etcd snapshot list`")
    elif not coordinator.records.require_snapshot(arguments.snapshot).verified:
        raise Refused(
            f"snapshot {arguments.snapshot} has not passed verification",
            f"run `kfctl etcd snapshot verify {arguments.snapshot}`, or choose another from `kfctl etcd snapshot list`",
        )


def warnings(arguments: RestoreArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Return the warnings to show before the operator confirms."""
    found = []
    offline = [host for host in coordinator.hosts.control_planes() if host.name not in arguments.hosts]
    if offline:
        names = ", ".join(host.name for host in offline)
        found.append(f"keep {names} powered off until the restore finishes, to prevent a split-brain cluster")
    if arguments.snapshot:
        record, cluster = (
            coordinator.records.require_snapshot(arguments.snapshot),
            coordinator.records.require_cluster(),
        )
        version = cluster.cluster.kubernetes_version
        taken = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(record.created))
        found.append(f"all changes made after {taken} will be lost")
        if record.kubernetes_version != version:
            found.append(f"the snapshot is from Kubernetes {record.kubernetes_version}, but the hosts run {version}")
        if not record.encryption:
            found.append(
                "if the snapshot is from another cluster that encrypts Secrets, as new clusters do, they will be "
                "unreadable; restore that cluster's coordinator backup instead"
            )
        elif cluster.cluster.encryption_at_rest and record.encryption not in versions(cluster, "encryption"):
            found.append("Secrets in the snapshot will be unreadable: their encryption key has since been rotated")
    return tuple(found)


def begin(arguments: RestoreArguments, coordinator: Coordinator) -> None:
    token = time.strftime("restored-%Y%m%dT%H%M%SZ", time.gmtime(coordinator.clock()))
    coordinator.publisher.update_cluster(etcd_token=token)


KIND = Kind(
    name="etcd-restore",
    arguments=RestoreArguments,
    title=lambda arguments: f"Restore etcd from {arguments.snapshot or f'the data on {arguments.host}'}",
    hosts=lambda arguments: arguments.hosts,
    phases=phases,
    precheck=check_liveness,
    resolve=resolve,
    check=check,
    begin=begin,
    rechecks=(LeaveEtcd.name,),
    warnings=warnings,
)
