"""The restore operation: restore etcd after a permanent loss of quorum, then rejoin the control-plane hosts."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

import msgspec
from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.kubeadm.addresses import endpoint, split_endpoint
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import EtcdMembership, EtcdRestore, RestoreCheck
from kubefort.model.operations.etcd_operation import STOP_PHASE, RestoreArguments
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names

from kubefort_coordinator.core.checks import replication
from kubefort_coordinator.core.checks.etcd_members import peer_url
from kubefort_coordinator.core.checks.host_health import not_converged
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.key_versions import versions
from kubefort_coordinator.core.desired.render import node_of
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import (
    Admission,
    Lifecycle,
    OperationType,
    Preview,
    Resumption,
    Risk,
    checked_by_phases,
)
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait, wait_for_all
from kubefort_coordinator.core.engine.queue import RECONNECT_S
from kubefort_coordinator.core.phases.control_plane import (
    POLL_INTERVAL_S,
    JoinEtcd,
    StartControlPlane,
    WaitForApiServer,
)
from kubefort_coordinator.core.phases.nodes import RegisterNodes, StartNodes
from kubefort_coordinator.core.phases.objects import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.core.phases.restart import now
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.features.backups import etcd_data, snapshots
from kubefort_coordinator.features.backups.phases import CopySnapshots
from kubefort_coordinator.features.backups.records import SNAPSHOT_TABLE, SnapshotRecord, require_snapshot
from kubefort_coordinator.features.backups.retention import BEFORE_RESTORE, next_name
from kubefort_coordinator.features.backups.snapshot_contents import ca_digests
from kubefort_coordinator.features.certificates.old_keys import DropOldCAs, ReencryptSecrets
from kubefort_coordinator.features.etcd_repair import decision as etcd_repair
from kubefort_coordinator.features.replication.store import alone
from kubefort_coordinator.features.replication.store_phases import DeleteOldState, LeaveEtcd

LIVENESS_TIMEOUT_S = 60.0
"""An agent reports every 10 s, and the connection of a dead host is closed within 15 s."""
LIVENESS_INTERVAL_S = 0.2
UNREACHABLE_S = 20.0
"""How long etcd must be unreachable before quorum counts as lost: longer than an election or a member restart."""


def _is_replaced(coordinator: Coordinator) -> bool:
    """Return whether a host has already been told to start the restored cluster."""
    record = coordinator.records.require_cluster()
    members = (host.etcd for host in coordinator.hosts.control_planes("etcd") if host.etcd)
    return record.restored == record.etcd_token or any(member.token == record.etcd_token for member in members)


@dataclass(frozen=True)
class TryRestore(Phase):
    """Have the host download and test-restore `snapshot`, or its own data if that is "". Nothing stops meanwhile.

    `hosts` are the control-plane hosts in the restore. All of them must be able to follow it.
    """

    snapshot: str = ""
    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "try-restore"
    deadline: ClassVar[float] = 1800.0

    @property
    def title(self) -> str:
        if self.snapshot:
            return f"Copy snapshot {self.snapshot} to {self.host} and test the restore"
        return f"Test the restore of the etcd data on {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        token = coordinator.records.require_cluster().etcd_token
        if _is_replaced(coordinator):
            return DONE
        coordinator.hosts.require_unpaused(*self.hosts)
        if away := [name for name in self.hosts if 0 < coordinator.sessions.disconnected_for(name) < RECONNECT_S]:
            return Wait(f"the agent on {format_names(away)} to reconnect", 1.0)  # the coordinator may have restarted
        _require_connected(coordinator, self.hosts)
        if blocker := next(filter(None, map(coordinator.terms.blocker, self.hosts)), ""):
            return Wait(blocker)
        source = require_snapshot(coordinator.records, self.snapshot).data if self.snapshot else None
        with coordinator.publisher.transaction():
            coordinator.publisher.update_host(self.host, restore_check=RestoreCheck(token, source))
            coordinator.publisher.advance_stage(self.host, "etcd")
        status = coordinator.sessions.session(self.host).status
        if status is not None and status.observed_generation == coordinator.publisher.generation(self.host):
            if status.restore_check == token:
                return DONE
            for failure in status.pending_with(reasons.RESTORE_CHECK_FAILED):
                raise KubefortError(
                    f"cannot restore etcd on {self.host}, so nothing was stopped: {failure.message}",
                    "fix the cause and re-run the command, or restore from another snapshot or host",
                )
        return Wait(not_converged(coordinator, self.host) or f"{self.host} to test the restore", POLL_INTERVAL_S)


def _require_connected(coordinator: Coordinator, hosts: tuple[str, ...]) -> None:
    """Raise Refused if a host has disconnected: a rack may fail host by host, and the restore would hang."""
    disconnected = [name for name in hosts if coordinator.sessions.session(name).connections <= 0]
    if disconnected:
        raise Refused(
            f"{', '.join(disconnected)} disconnected after the restore started; nothing was stopped",
            "power them on and re-run `kfctl restore`; to continue without them, also name them with --lost",
        )


@dataclass(frozen=True)
class SaveCurrentData(Phase):
    """Save a snapshot of the data that the restore discards. etcd may be broken, so a failure only warns."""

    name: ClassVar[str] = "save-current-data"
    title: ClassVar[str] = "Save a snapshot of the current data"
    exclusive: ClassVar[bool] = True

    async def run(self, coordinator: Coordinator) -> Outcome:
        try:
            record = await snapshots.create(coordinator, series=BEFORE_RESTORE)
        except KubefortError as error:
            return Done(f"the current data is kept only in /var/lib/etcd/member.before-*: {error.message}")
        return Done(f"to undo this restore, run `kfctl restore --snapshot {record.name} --discard-current-data`")


@dataclass(frozen=True)
class RequireLostQuorum(Phase):
    """Refuse to replace an etcd cluster that still has quorum. `hosts` are the hosts in the restore."""

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "require-lost-quorum"
    title: ClassVar[str] = "Verify that etcd has lost quorum"
    deadline: ClassVar[float] = 300.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        if _is_replaced(coordinator) or not coordinator.hosts.control_planes("etcd"):
            return DONE
        token = coordinator.records.require_cluster().etcd_token
        try:
            async with coordinator.etcd() as etcd:
                members = await etcd.members()
        except Unavailable as error:
            healthy = [host.name for host in coordinator.hosts.control_planes() if _serves(coordinator, host.name)]
            if coordinator.timers.elapsed("etcd-unreachable", token, active=not healthy) >= UNREACHABLE_S:
                _require_connected(coordinator, self.hosts)
                return DONE
            why = f"the API server is still healthy on {', '.join(healthy)}" if healthy else error.message
            return Wait(f"etcd to respond, or to stay unreachable for {UNREACHABLE_S:.0f} s ({why})", 1.0)
        raise Refused(
            f"etcd still has quorum ({len(members)} members): a restore would discard its current data",
            "run `kfctl doctor` to diagnose the problem, or pass --discard-current-data to restore anyway",
        )


def _serves(coordinator: Coordinator, name: str) -> bool:
    """Return whether the host's API server is ready, which requires etcd quorum."""
    condition = coordinator.sessions.condition_of(name, "kube-apiserver")
    return condition is not None and condition.ok


@dataclass(frozen=True)
class StopControlPlanes(Phase):
    """Stop all API servers and etcd members of the old cluster. Other pods keep running.

    A host that is not in `hosts` stops them when it reconnects.
    """

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = STOP_PHASE

    @property
    def title(self) -> str:
        return f"Stop etcd and the API servers on {', '.join(self.hosts)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        former = coordinator.hosts.control_planes("etcd") if record.restored != record.etcd_token else ()
        with coordinator.publisher.transaction():
            for host in former:
                if host.etcd is not None and host.etcd.token != record.etcd_token:
                    coordinator.publisher.update_host(host.name, etcd=None)
        stopped = [name for name in self.hosts if coordinator.records.require_host(name).etcd is None]
        return wait_for_all([_not_stopped(coordinator, name) for name in stopped], POLL_INTERVAL_S)


def _not_stopped(coordinator: Coordinator, name: str) -> str:
    """Return what to wait for until a host has removed its control plane, or "".

    An agent removes before it applies, and what it reports until then names no resource. So a resource that keeps
    failing, such as a snapshot copy on a full disk, does not hold up the restore with etcd stopped.
    """
    wait = not_converged(coordinator, name)
    status = coordinator.sessions.session(name).status
    if status is None or status.observed_generation != coordinator.publisher.generation(name):
        return wait
    removed = status.pending and all(each.resource and each.reason != reasons.UNWANTED for each in status.pending)
    return "" if removed else wait


@dataclass(frozen=True)
class RestoreEtcd(Phase):
    """Start a one-member cluster from `snapshot`, or from the host's own data if it is "". The old data is kept."""

    snapshot: str = ""
    name: ClassVar[str] = "restore-etcd"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Restore etcd on {self.host} from {self.snapshot or 'its local data'}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        host = coordinator.records.require_host(self.host)
        if host.etcd is None:
            members = ((host.name, peer_url(host)),)
            membership = EtcdMembership(members, "new", record.etcd_token, self._source(coordinator))
            with coordinator.publisher.transaction():
                self._move_endpoint(coordinator)
                coordinator.publisher.update_host(host.name, etcd=membership)
                coordinator.publisher.advance_stage(host.name, "control-plane")
            return Wait(f"{host.name} to start the restore", POLL_INTERVAL_S)
        async with coordinator.etcd(host) as etcd:
            try:
                await etcd.members()
                revision = await etcd.revision()
            except Unavailable as error:
                return Wait(
                    not_converged(coordinator, host.name) or f"etcd on {host.name} ({error.message})", POLL_INTERVAL_S
                )
        if record.restored != record.etcd_token:
            with coordinator.publisher.transaction():
                coordinator.publisher.update_host(
                    host.name, etcd=msgspec.structs.replace(host.etcd, restore=None), restore_check=None
                )
                coordinator.publisher.update_cluster(restored=record.etcd_token, first=host.name, revision=revision)
                accept_data(coordinator)
        return DONE

    def _source(self, coordinator: Coordinator) -> EtcdRestore:
        """Return the source. Earlier restores have raised the revision far above that of an older snapshot."""
        if not self.snapshot:
            return EtcdRestore()
        snapshot = require_snapshot(coordinator.records, self.snapshot)
        known = (
            coordinator.records.require_cluster().revision,
            *(each.revision for each in SNAPSHOT_TABLE.all(coordinator.records)),
        )
        return EtcdRestore(snapshot.data, max(known) - snapshot.revision)

    def _move_endpoint(self, coordinator: Coordinator) -> None:
        """Point the API endpoint at this host if it is the address of a disconnected control-plane host."""
        record = coordinator.records.require_cluster()
        host = coordinator.records.require_host(self.host)
        known = split_endpoint(record.cluster.endpoint)[0] if record.cluster.endpoint else ""
        disconnected = [
            plane
            for plane in coordinator.hosts.control_planes()
            if coordinator.sessions.disconnected_for(plane.name) > 0
        ]
        if any(known == each.address for each in disconnected):
            cluster = msgspec.structs.replace(record.cluster, endpoint="")
            here = endpoint(cluster, node_of(cluster, host))
            coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(cluster, endpoint=here))


def accept_data(coordinator: Coordinator) -> None:
    """Continue with etcd's data. A kubelet registers its node, and forgets newer objects, only when it restarts."""
    with coordinator.publisher.transaction():
        etcd_data.accept(coordinator)
        for each in coordinator.records.hosts():
            coordinator.publisher.update_host(each.name, restarts={**each.restarts, "kubelet": now(coordinator)})


@dataclass(frozen=True)
class ReportOldNodes(Phase):
    """Name the Node objects that the restore put back into an earlier state. They may not be Kubefort's to change."""

    name: ClassVar[str] = "report-old-nodes"
    title: ClassVar[str] = "Compare the restored nodes with the hosts"

    async def run(self, coordinator: Coordinator) -> Outcome:
        removed = list[str]()
        cordoned = list[str]()
        async for page in coordinator.kubernetes().pages("Node"):
            for node in page:
                if coordinator.records.host(name := node["metadata"]["name"]) is None:
                    removed.append(name)
                elif (node.get("spec") or {}).get("unschedulable"):
                    cordoned.append(name)
        found = (
            (removed, "are not hosts of this cluster; delete each with `kubectl delete node NAME`"),
            (cordoned, "are cordoned in the restored data; run `kubectl uncordon NAME` unless that is intended"),
        )
        return Done("\n".join(f"the nodes {format_names(names)} {what}" for names, what in found if names))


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
        await asyncio.sleep(LIVENESS_INTERVAL_S)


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
        ApplyObjects(is_repair=True),
        StartNodes(hosts=(first,)),
        *(phase for host in others for phase in (JoinEtcd(host), StartControlPlane(host))),
        *((StartNodes(hosts=others),) if others else ()),
        ApplyCoreComponents(is_repair=True),
        RegisterNodes(hosts=arguments.hosts, is_repair=True),
        *(after_snapshot(coordinator) if arguments.snapshot else ()),
        *((CopySnapshots(),) if arguments.discard else ()),
    )
    return (
        TryRestore(first, arguments.snapshot, (first, *others)),
        SaveCurrentData() if arguments.discard else RequireLostQuorum(hosts=arguments.hosts),
        *alone(coordinator, *work),
    )


def after_snapshot(coordinator: Coordinator) -> tuple[Phase, ...]:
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
        check_snapshot(require_snapshot(coordinator.records, arguments.snapshot), coordinator)


def check_snapshot(snapshot: SnapshotRecord, coordinator: Coordinator) -> None:
    """Raise Refused unless the snapshot is at hand and verified, and the coordinator has the keys of its Secrets."""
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
            "restore the newest backup of the snapshot's cluster, or choose another snapshot",
        )


def warnings(arguments: RestoreArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Return the warnings to show before the operator confirms."""
    found = []
    offline = [host for host in coordinator.hosts.control_planes() if host.name not in arguments.hosts]
    if offline:
        names = ", ".join(host.name for host in offline)
        found.append(f"keep {names} powered off until the restore finishes, to prevent a split-brain cluster")
    if arguments.snapshot:
        found += _changes_since(require_snapshot(coordinator.records, arguments.snapshot), coordinator)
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
    version = record.cluster.kubernetes_version
    taken = time.gmtime(snapshot.created)
    yield f"all changes made after {time.strftime('%Y-%m-%d %H:%M:%S UTC', taken)} will be lost"
    if snapshot.kubernetes_version != version:
        found = f"Kubernetes {snapshot.kubernetes_version}" if snapshot.kubernetes_version else "an unknown version"
        yield f"the snapshot is from {found}, but the hosts run {version}"
    current = ca_digests(coordinator.credentials.ca("kubernetes").certificate.encode())
    if snapshot.cas and not set(snapshot.cas) & set(current):
        yield "the snapshot has a different cluster CA: it is from another cluster, or from before a CA rotation"
    if "service-account" in record.key_versions:
        yield "if the service account key was rotated after the snapshot, recreate your service account token Secrets"
    if record.cluster.all_addons:
        yield "add-ons return to their state in the snapshot; run `kfctl apply -f cluster.yaml` afterwards"


def new_token(coordinator: Coordinator) -> None:
    """Name the etcd cluster that a restore is about to start."""
    token = next_name("restored", (coordinator.records.require_cluster().etcd_token,), coordinator.clock())
    coordinator.publisher.update_cluster(etcd_token=token)


def begin(arguments: RestoreArguments, coordinator: Coordinator) -> None:
    """Keep the members that are left out from being powered on unattended: they may hold the old quorum."""
    new_token(coordinator)
    for host in coordinator.records.control_plane_hosts():
        if not coordinator.sessions.session(host.name).connections:
            coordinator.publisher.update_host(host.name, power=msgspec.structs.replace(host.power, before_restore=True))


def ended(coordinator: Coordinator) -> None:
    """Have the host delete its decrypted snapshot, and let a resumed restore check the quorum again."""
    for host in coordinator.records.control_plane_hosts():
        coordinator.publisher.update_host(host.name, restore_check=None)
    if (record := coordinator.records.cluster()) is not None:
        coordinator.timers.reset("etcd-unreachable", record.etcd_token)


def resume_risk(stopped: OperationRecord, coordinator: Coordinator) -> Risk:
    """Let a restore finish once it has stopped etcd. Until then, it would discard all that was written meanwhile."""
    if any(phase.name == STOP_PHASE and phase.started for phase in stopped.state.phases):
        return "none"
    return "refused" if stopped.arguments.get("discard") else "destructive"  # see RequireLostQuorum


def resumed_by_request(stopped: OperationRecord, coordinator: Coordinator) -> bool:
    """Return False if the data that it has restored is lost again. Only a new restore replaces it."""
    return not (_is_replaced(coordinator) and etcd_repair.damage(coordinator, str(stopped.arguments["host"])))


OPERATION_TYPE: OperationType[RestoreArguments] = OperationType(
    name="etcd-restore",
    arguments=RestoreArguments,
    title=lambda arguments: f"Restore etcd from {arguments.snapshot or f'the data on {arguments.host}'}",
    phases=phases,
    hosts=lambda arguments: arguments.hosts,
    needs=concurrency.RESTORE,
    admission=Admission(refresh_state=check_liveness, resolve=resolve, check=check),
    preview=Preview(warnings=warnings),
    lifecycle=Lifecycle(on_begin=begin, on_end=ended),
    resumption=Resumption(
        by_same_request=resumed_by_request,
        risk=resume_risk,
        revalidate=checked_by_phases,
        repeated_phases=(TryRestore.name, RequireLostQuorum.name, LeaveEtcd.name),
    ),
)
