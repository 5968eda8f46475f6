"""The restore operation: restore etcd after a permanent loss of quorum, then rejoin the control-plane hosts."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator

import msgspec
from kubefort.errors import InvalidInput, Refused, Unavailable
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.etcd_operation import RestoreArguments

from kubefort_coordinator.clients.etcd.snapshot_contents import ca_digests
from kubefort_coordinator.cluster import etcd_repair, replication, snapshots
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.key_versions import versions
from kubefort_coordinator.engine.operation import OperationType
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.etcd.restore_phases import (
    ReportOldNodes,
    RequireLostQuorum,
    RestoreEtcd,
    SaveCurrentData,
    StopControlPlanes,
    TryRestore,
)
from kubefort_coordinator.operations.ha.store import alone
from kubefort_coordinator.operations.ha.store_phases import DeleteOldState, LeaveEtcd
from kubefort_coordinator.phases.control_plane import JoinEtcd, StartControlPlane, WaitForApiServer
from kubefort_coordinator.phases.nodes import RegisterNodes, StartNodes
from kubefort_coordinator.phases.objects import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.phases.old_keys import DropOldCAs, ReencryptSecrets
from kubefort_coordinator.phases.snapshots import CopySnapshots
from kubefort_coordinator.state.records import SnapshotRecord
from kubefort_coordinator.state.retention import next_name
from kubefort_coordinator.util.text import format_names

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
        ApplyCoreComponents(),
        RegisterNodes(hosts=arguments.hosts),
        *(_after_snapshot(coordinator) if arguments.snapshot else ()),
        *((CopySnapshots(),) if arguments.discard else ()),
    )
    return (
        TryRestore(first, arguments.snapshot, (first, *others)),
        SaveCurrentData() if arguments.discard else RequireLostQuorum(hosts=arguments.hosts),
        *alone(coordinator, *work),
    )


def _after_snapshot(coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return the phases that repeat what may have happened after the snapshot: a restore must not undo a rotation."""
    record = coordinator.records.require_cluster()
    rotated = {*record.key_versions, *(record.rotation.keys if record.rotation else ())}
    return (
        ReportOldNodes(),
        *((DropOldCAs(),) if rotated & {"kubernetes", "front-proxy"} else ()),
        *((ReencryptSecrets(),) if "encryption" in rotated else ()),
    )


def _control_planes(arguments: RestoreArguments, coordinator: Coordinator) -> list[str]:
    hosts = [coordinator.records.host(name) for name in arguments.hosts]
    return [host.name for host in hosts if host is not None and host.role == CONTROL_PLANE]


def check(arguments: RestoreArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput or Refused if there is no usable data to restore, or no host to restore it on."""
    coordinator.records.require_stacked_etcd()
    snapshots.restore_tool(coordinator)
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
    coordinator.hosts.require_unpaused(*_control_planes(arguments, coordinator))
    if arguments.snapshot:  # only the host knows whether it has data of its own; see TryRestore
        _check_snapshot(coordinator.records.require_snapshot(arguments.snapshot), coordinator)


def _check_snapshot(snapshot: SnapshotRecord, coordinator: Coordinator) -> None:
    if not snapshots.path(coordinator, snapshot).exists():
        raise Refused(
            f"the file of snapshot {snapshot.name} is not on the coordinator's host", snapshots.how_to_recover(snapshot)
        )
    if not snapshot.verified:
        raise Refused(
            f"snapshot {snapshot.name} has not passed verification",
            f"run `kfctl etcd snapshot verify {snapshot.name}`, or choose another from `kfctl etcd snapshot list`",
        )
    record = coordinator.records.require_cluster()
    if record.cluster.component("kube-apiserver").flag("encryption-provider-config"):  # the operator's own keys
        return
    encrypts = record.cluster.encryption_at_rest
    known = coordinator.pki.encryption_key_names(versions(record, "encryption")) if encrypts else set()
    if missing := [name for name in snapshot.encryption_keys if name not in known]:
        coordinator.records.require_confirmed()  # the confirmation fetches newer keys from the hosts
        raise Refused(
            f"cannot restore {snapshot.name}: its Secrets need the encryption key {format_names(missing)}, and this "
            f"coordinator has {format_names(sorted(known)) if known else 'none'}",
            "restore the newest coordinator backup of the snapshot's cluster, or choose another snapshot",
        )


def warnings(arguments: RestoreArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Return the warnings to show before the operator confirms."""
    found = []
    offline = [host for host in coordinator.hosts.control_planes() if host.name not in arguments.hosts]
    if offline:
        names = ", ".join(host.name for host in offline)
        found.append(f"keep {names} powered off until the restore finishes, to prevent a split-brain cluster")
    if arguments.snapshot:
        found += _changes_since(coordinator.records.require_snapshot(arguments.snapshot), coordinator)
    elif (member := coordinator.records.require_host(arguments.host).etcd) is None:
        found.append(f"the etcd member on {arguments.host} was stopped earlier; changes made since then will be lost")
    elif arguments.host in etcd_repair.stopped_for_restore(coordinator) and member.token:
        found.append(
            f"{arguments.host} already has the data of an unfinished restore; its earlier data is in "
            f"/var/lib/etcd/member.before-{member.token}, which this restore does not use"
        )
    return tuple(found)


def _changes_since(snapshot: SnapshotRecord, coordinator: Coordinator) -> Iterator[str]:
    record = coordinator.records.require_cluster()
    version, taken = record.cluster.kubernetes_version, time.gmtime(snapshot.created)
    yield f"all changes made after {time.strftime('%Y-%m-%d %H:%M:%S UTC', taken)} will be lost"
    if snapshot.kubernetes_version != version:
        found = f"Kubernetes {snapshot.kubernetes_version}" if snapshot.kubernetes_version else "an unknown version"
        yield f"the snapshot is from {found}, but the hosts run {version}"
    current = ca_digests(coordinator.credentials.ca("kubernetes").certificate.encode())
    if snapshot.cas and not {*snapshot.cas} & {*current}:
        yield "the snapshot has a different cluster CA: it is from another cluster, or from before a CA rotation"
    if "service-account" in record.key_versions:
        yield "if the service account key was rotated after the snapshot, recreate your service account token Secrets"
    if record.cluster.all_addons:
        yield "add-ons return to their state in the snapshot; run `kfctl apply -f cluster.yaml` afterwards"


def begin(arguments: RestoreArguments, coordinator: Coordinator) -> None:
    token = next_name("restored", (coordinator.records.require_cluster().etcd_token,), coordinator.clock())
    coordinator.publisher.update_cluster(etcd_token=token)


def ended(coordinator: Coordinator) -> None:
    """Have the host delete its decrypted snapshot, and let a resumed restore check the quorum again."""
    for host in coordinator.records.control_plane_hosts():
        coordinator.publisher.update_host(host.name, restore_check=None)
    if (record := coordinator.records.cluster()) is not None:
        coordinator.timers.reset("etcd-unreachable", record.etcd_token)


OPERATION_TYPE = OperationType(
    name="etcd-restore",
    arguments=RestoreArguments,
    title=lambda arguments: f"Restore etcd from {arguments.snapshot or f'the data on {arguments.host}'}",
    hosts=lambda arguments: arguments.hosts,
    phases=phases,
    precheck=check_liveness,
    resolve=resolve,
    check=check,
    begin=begin,
    rechecks=(TryRestore.name, RequireLostQuorum.name, LeaveEtcd.name),
    ended=ended,
    warnings=warnings,
)
