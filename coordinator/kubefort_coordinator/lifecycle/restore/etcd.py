"""The restore operation: restore etcd after a permanent loss of quorum, then rejoin the control-plane hosts."""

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
from kubefort.system import file_status

from kubefort_coordinator.core import coordinators as replication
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
from kubefort_coordinator.core.state.records.documents import HostRecord, OperationRecord
from kubefort_coordinator.lifecycle.backups import etcd_data, snapshots
from kubefort_coordinator.lifecycle.backups.phases import CopySnapshots
from kubefort_coordinator.lifecycle.backups.records import (
    LEFT_OUT,
    SNAPSHOT_TABLE,
    LeftOut,
    SnapshotRecord,
    require_snapshot,
)
from kubefort_coordinator.lifecycle.backups.retention import BEFORE_RESTORE, next_name
from kubefort_coordinator.lifecycle.backups.snapshot_contents import ca_digests
from kubefort_coordinator.lifecycle.certificates.old_keys import DropOldCAs, ReencryptSecrets
from kubefort_coordinator.lifecycle.etcd_repair import decision as etcd_repair
from kubefort_coordinator.lifecycle.hosts.etcd_members import peer_url
from kubefort_coordinator.lifecycle.hosts.host_health import not_converged
from kubefort_coordinator.lifecycle.join.control_plane import (
    POLL_INTERVAL_S,
    JoinEtcd,
    StartControlPlane,
    WaitForApiServer,
)
from kubefort_coordinator.lifecycle.join.nodes import RegisterNodes, StartNodes
from kubefort_coordinator.lifecycle.objects.phases import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.lifecycle.replication.store import with_single_coordinator
from kubefort_coordinator.lifecycle.replication.store_phases import DeleteOldState, LeaveEtcd
from kubefort_coordinator.lifecycle.rollout.restart import now

LIVENESS_TIMEOUT_S = 60.0
"""An agent reports every 10 s, and the connection of a dead host is closed within 15 s."""
LIVENESS_INTERVAL_S = 0.2
UNREACHABLE_S = 20.0
"""How long etcd must be unreachable before quorum counts as lost: longer than an election or a member restart."""


def _has_restore_started(coordinator: Coordinator) -> bool:
    """Return whether a host has already been told to start the restored cluster."""
    record = coordinator.records.require_cluster()
    members = (host.etcd for host in coordinator.hosts.control_planes("etcd") if host.etcd)
    return record.restored == record.etcd_token or any(member.token == record.etcd_token for member in members)


@dataclass(frozen=True)
class TryRestore(Phase):
    """Have the host download and test-restore `snapshot`, or its own data if that is None. Nothing stops meanwhile.

    `hosts` are the control-plane hosts in the restore. All of them must be able to follow it.
    """

    snapshot: str | None = None
    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "try-restore"
    deadline: ClassVar[float] = 1800.0

    @property
    def title(self) -> str:
        if self.snapshot:
            return f"Copy snapshot {self.snapshot} to {self.host} and test the restore"
        return f"Test the restore of the etcd data on {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        restore_token = coordinator.records.require_cluster().etcd_token
        if _has_restore_started(coordinator):
            return DONE
        if wait := self._wait_for_hosts(coordinator):
            return wait

        snapshot = require_snapshot(coordinator.records, self.snapshot).data if self.snapshot else None
        with coordinator.publisher.transaction():
            coordinator.publisher.update_host(self.host, restore_check=RestoreCheck(restore_token, snapshot))
            coordinator.publisher.advance_stage(self.host, "etcd")

        status = coordinator.sessions.session(self.host).status
        if status is not None and status.observed_generation == coordinator.publisher.generation(self.host):
            if status.restore_check == restore_token:  # the host reports the token once the test has passed
                return DONE
            if failures := status.pending_with(reasons.RESTORE_CHECK_FAILED):
                raise KubefortError(
                    f"cannot restore etcd on {self.host}, so nothing was stopped: {failures[0].message}",
                    "fix the cause and re-run the command, or restore from another snapshot or host",
                )
        return Wait(not_converged(coordinator, self.host) or f"{self.host} to test the restore", POLL_INTERVAL_S)

    def _wait_for_hosts(self, coordinator: Coordinator) -> Wait | None:
        """Return None if all `hosts` can follow the restore. Raises Refused if one is paused, or stays disconnected."""
        coordinator.hosts.require_unpaused(*self.hosts)
        # The coordinator may have restarted, so an agent gets time to reconnect.
        reconnecting = [name for name in self.hosts if 0 < coordinator.sessions.disconnected_for(name) < RECONNECT_S]
        if reconnecting:
            return Wait(f"the agent on {format_names(reconnecting)} to reconnect", 1.0)
        _require_connected(coordinator, self.hosts)
        for name in self.hosts:
            if blocker := coordinator.terms.blocker(name):
                return Wait(blocker)
        return None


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
        if _has_restore_started(coordinator) or not coordinator.hosts.control_planes("etcd"):
            return DONE
        token = coordinator.records.require_cluster().etcd_token
        try:
            async with coordinator.etcd() as etcd:
                members = await etcd.members()
        except Unavailable as error:
            control_planes = coordinator.hosts.control_planes()
            ready_hosts = [host.name for host in control_planes if _is_api_server_ready(coordinator, host.name)]
            # A ready API server shows that etcd has quorum, so the time counts only while there is none.
            unreachable_s = coordinator.timers.elapsed("etcd-unreachable", token, active=not ready_hosts)
            if unreachable_s >= UNREACHABLE_S:
                _require_connected(coordinator, self.hosts)
                return DONE
            reason = f"the API server is still healthy on {', '.join(ready_hosts)}" if ready_hosts else error.message
            return Wait(f"etcd to respond, or to stay unreachable for {UNREACHABLE_S:.0f} s ({reason})", 1.0)
        raise Refused(
            f"etcd still has quorum ({len(members)} members): a restore would discard its current data",
            "run `kfctl doctor` to diagnose the problem, or pass --discard-current-data to restore anyway",
        )


def _is_api_server_ready(coordinator: Coordinator, name: str) -> bool:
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
        # `etcd_token` identifies this restore, and is copied to `restored` once the restored etcd responds.
        is_restored = record.restored == record.etcd_token
        etcd_hosts = [] if is_restored else coordinator.hosts.control_planes("etcd")
        with coordinator.publisher.transaction():
            for host in etcd_hosts:
                # A member with the token of this restore belongs to the new cluster.
                if host.etcd is not None and host.etcd.token != record.etcd_token:
                    coordinator.publisher.update_host(host.name, etcd=None)
        blockers = []
        for name in self.hosts:
            if coordinator.records.require_host(name).etcd is not None:
                continue  # it is a member of the new cluster already
            if blocker := _stop_blocker(coordinator, name):
                blockers.append(blocker)
        return wait_for_all(blockers, POLL_INTERVAL_S)


def _stop_blocker(coordinator: Coordinator, name: str) -> str | None:
    """Return what to wait for until a host has removed its control plane, or None if it has.

    The host need not converge. Otherwise a resource that keeps failing, such as a snapshot copy on a full disk, would
    hold up the restore with etcd stopped.
    """
    blocker = not_converged(coordinator, name)
    status = coordinator.sessions.session(name).status
    if status is None or status.observed_generation != coordinator.publisher.generation(name):
        return blocker
    # An agent removes before it applies, and what it reports until then names no resource.
    is_only_applying = all(pending.resource and pending.reason != reasons.UNWANTED for pending in status.pending)
    if status.pending and is_only_applying:
        return None
    return blocker


@dataclass(frozen=True)
class RestoreEtcd(Phase):
    """Start a one-member cluster from `snapshot`, or from the host's own data if it is None. The old data is kept."""

    snapshot: str | None = None
    name: ClassVar[str] = "restore-etcd"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Restore etcd on {self.host} from {self.snapshot or 'its local data'}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        host = coordinator.records.require_host(self.host)
        if host.etcd is None:  # StopControlPlanes has cleared the old membership, and the request sets a new one
            self._request_restore(coordinator, host, record.etcd_token)
            return Wait(f"{host.name} to start the restore", POLL_INTERVAL_S)

        async with coordinator.etcd(host) as etcd:
            try:
                await etcd.members()  # only to check that etcd responds
                revision = await etcd.revision()
            except Unavailable as error:
                waiting_for = not_converged(coordinator, host.name) or f"etcd on {host.name} ({error.message})"
                return Wait(waiting_for, POLL_INTERVAL_S)

        is_recorded = record.restored == record.etcd_token
        if not is_recorded:
            membership = msgspec.structs.replace(host.etcd, restore=None)
            with coordinator.publisher.transaction():
                coordinator.publisher.update_host(host.name, etcd=membership, restore_check=None)
                coordinator.publisher.update_cluster(restored=record.etcd_token, first=host.name, revision=revision)
                accept_data(coordinator)
        return DONE

    def _request_restore(self, coordinator: Coordinator, host: HostRecord, token: str) -> None:
        """Give the host a spec in which it is the only member of a new etcd cluster, with the restored data."""
        membership = EtcdMembership(
            initial_cluster=((host.name, peer_url(host)),),
            initial_cluster_state="new",
            token=token,
            restore=self._source(coordinator),
        )
        with coordinator.publisher.transaction():
            self._move_endpoint(coordinator)
            coordinator.publisher.update_host(host.name, etcd=membership)
            coordinator.publisher.advance_stage(host.name, "control-plane")

    def _source(self, coordinator: Coordinator) -> EtcdRestore:
        """Return the data to restore, and by how many revisions the cluster is known to have been ahead of it."""
        if not self.snapshot:
            return EtcdRestore()
        snapshot = require_snapshot(coordinator.records, self.snapshot)
        # Earlier restores have raised the revision far above that of an older snapshot.
        revisions = [coordinator.records.require_cluster().revision]
        revisions += [record.revision for record in SNAPSHOT_TABLE.all(coordinator.records)]
        return EtcdRestore(snapshot.data, behind=max(revisions) - snapshot.revision)

    def _move_endpoint(self, coordinator: Coordinator) -> None:
        """Point the API endpoint at this host if it is the address of a disconnected control-plane host."""
        cluster = coordinator.records.require_cluster().cluster
        host = coordinator.records.require_host(self.host)
        if not cluster.endpoint:
            return
        endpoint_address, _ = split_endpoint(cluster.endpoint)
        disconnected_addresses = [
            plane.address
            for plane in coordinator.hosts.control_planes()
            if coordinator.sessions.disconnected_for(plane.name) > 0
        ]
        if endpoint_address in disconnected_addresses:
            without_endpoint = msgspec.structs.replace(cluster, endpoint="")
            new_endpoint = endpoint(without_endpoint, node_of(without_endpoint, host))
            coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(cluster, endpoint=new_endpoint))


def accept_data(coordinator: Coordinator) -> None:
    """Accept the data in etcd as the cluster's, and restart all kubelets.

    A kubelet registers its node, and forgets newer objects, only when it restarts.
    """
    with coordinator.publisher.transaction():
        etcd_data.accept(coordinator)
        for host in coordinator.records.hosts():
            coordinator.publisher.update_host(host.name, restarts={**host.restarts, "kubelet": now(coordinator)})


@dataclass(frozen=True)
class ReportOldNodes(Phase):
    """Name the Node objects that the restore put back into an earlier state. They may not be Kubefort's to change."""

    name: ClassVar[str] = "report-old-nodes"
    title: ClassVar[str] = "Compare the restored nodes with the hosts"

    async def run(self, coordinator: Coordinator) -> Outcome:
        removed: list[str] = []
        cordoned: list[str] = []
        async for page in coordinator.kubernetes().pages("Node"):
            for node in page:
                name = node["metadata"]["name"]
                node_spec = node.get("spec") or {}
                if coordinator.records.host(name) is None:
                    removed.append(name)
                elif node_spec.get("unschedulable"):
                    cordoned.append(name)
        notes = []
        if removed:
            notes.append(
                f"the nodes {format_names(removed)} are not hosts of this cluster; "
                "delete each with `kubectl delete node NAME`"
            )
        if cordoned:
            notes.append(
                f"the nodes {format_names(cordoned)} are cordoned in the restored data; "
                "run `kubectl uncordon NAME` unless that is intended"
            )
        return Done("\n".join(notes))


async def check_liveness(coordinator: Coordinator) -> None:
    """Wait until every connected agent has reported again or has disconnected.

    A dead host looks connected for some seconds, and a restore that included it would wait for it with etcd stopped.
    Raises Unavailable if an agent stays connected without reporting.
    """
    sessions = coordinator.sessions
    seen_before = {host.name: sessions.session(host.name).last_seen for host in coordinator.records.hosts()}
    # The workers of a large fleet report only changes, unless they are asked.
    for name in seen_before:
        sessions.session(name).asked += 1
        coordinator.publisher.notifier(name).notify()

    def is_connected_but_silent(name: str) -> bool:
        session = sessions.session(name)
        return session.connections > 0 and session.last_seen == seen_before[name]

    deadline = coordinator.monotonic() + LIVENESS_TIMEOUT_S
    while True:
        silent = [name for name in seen_before if is_connected_but_silent(name)]
        if not silent:
            return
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
    control_planes = _control_plane_names(arguments, coordinator)
    if not control_planes:
        raise Refused(
            "no control-plane host is connected", "run `kfctl token create --role control-plane` to join a new one"
        )
    return msgspec.structs.replace(arguments, host=arguments.host or control_planes[0])


def phases(arguments: RestoreArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return the phases that test the restore, replace etcd on one host, and join the other hosts to it."""
    first_host = arguments.host
    other_hosts = tuple(name for name in _control_plane_names(arguments, coordinator) if name != first_host)
    control_planes = (first_host, *other_hosts)
    snapshot = arguments.snapshot or None

    checks: list[Phase] = [TryRestore(first_host, snapshot=snapshot, hosts=control_planes)]
    if arguments.discard:
        checks.append(SaveCurrentData())
    else:
        checks.append(RequireLostQuorum(hosts=arguments.hosts))

    steps: list[Phase] = [StopControlPlanes(hosts=control_planes), RestoreEtcd(first_host, snapshot=snapshot)]
    if replication.wanted(coordinator):
        steps.append(DeleteOldState())
    steps += [WaitForApiServer(first_host), ApplyObjects(is_repair=True), StartNodes(hosts=(first_host,))]
    for host in other_hosts:
        steps += [JoinEtcd(host), StartControlPlane(host)]
    if other_hosts:
        steps.append(StartNodes(hosts=other_hosts))
    steps += [ApplyCoreComponents(is_repair=True), RegisterNodes(hosts=arguments.hosts, is_repair=True)]
    if snapshot:
        steps += after_snapshot(coordinator)
    if arguments.discard:
        steps.append(CopySnapshots())  # SaveCurrentData has added one
    return (*checks, *with_single_coordinator(coordinator, *steps))


def after_snapshot(coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return the phases that repeat what may have happened after the snapshot: a restore must not undo a rotation."""
    record = coordinator.records.require_cluster()
    rotated_keys = set(record.key_versions)
    if record.rotation:
        rotated_keys.update(record.rotation.keys)
    steps: list[Phase] = [ReportOldNodes()]
    if "kubernetes" in rotated_keys or "front-proxy" in rotated_keys:
        steps.append(DropOldCAs())
    if "encryption" in rotated_keys:
        steps.append(ReencryptSecrets())
    return tuple(steps)


def _control_plane_names(arguments: RestoreArguments, coordinator: Coordinator) -> list[str]:
    hosts = [coordinator.records.host(name) for name in arguments.hosts]
    return [host.name for host in hosts if host is not None and host.role == CONTROL_PLANE]


def check(arguments: RestoreArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput or Refused if there is no usable data to restore, or no host to restore it on."""
    coordinator.records.require_stacked_etcd()
    snapshots.restore_tool(coordinator)  # raises Refused if no bundle has the tool
    if arguments.host not in _control_plane_names(arguments, coordinator):
        raise InvalidInput(
            f"{arguments.host} is not one of the control-plane hosts in this restore",
            "run `kfctl nodes` to list the hosts",
        )
    offline = [name for name in arguments.hosts if coordinator.sessions.session(name).connections <= 0]
    if offline:
        raise Refused(
            f"the agent on {', '.join(offline)} is not connected", "run `kfctl doctor`, or restore without these hosts"
        )
    coordinator.hosts.require_unpaused(*_control_plane_names(arguments, coordinator))
    if arguments.snapshot:  # only the host knows whether it has data of its own; see TryRestore
        check_snapshot(require_snapshot(coordinator.records, arguments.snapshot), coordinator)


def check_snapshot(snapshot: SnapshotRecord, coordinator: Coordinator) -> None:
    """Raise Refused unless the snapshot is at hand and verified, and the coordinator has the keys of its Secrets."""
    if not file_status.exists(snapshots.path(coordinator, snapshot)):
        raise Refused(
            f"the file of snapshot {snapshot.name} is not on the coordinator's host", snapshots.how_to_recover(snapshot)
        )
    if not snapshot.verified:
        raise Refused(
            f"snapshot {snapshot.name} has not passed verification",
            f"run `kfctl etcd snapshot verify {snapshot.name}`, or choose another from `kfctl etcd snapshot list`",
        )
    record = coordinator.records.require_cluster()
    operator_manages_keys = bool(record.cluster.component("kube-apiserver").flag("encryption-provider-config"))
    if operator_manages_keys:
        return
    available_keys: set[str] = set()
    if record.cluster.encryption_at_rest:
        available_keys = coordinator.pki.encryption_key_names(versions(record, "encryption"))
    if missing := [name for name in snapshot.encryption_keys if name not in available_keys]:
        # After a restore of the coordinator, ask for its confirmation instead: that fetches newer keys from the hosts.
        coordinator.records.require_confirmed()
        raise Refused(
            f"cannot restore {snapshot.name}: its Secrets need the encryption key {format_names(missing)}, and this "
            f"coordinator has {format_names(sorted(available_keys)) if available_keys else 'none'}",
            "restore the newest backup of the snapshot's cluster, or choose another snapshot",
        )


def warnings(arguments: RestoreArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Return the warnings to show before the operator confirms."""
    messages = []
    left_out = [host.name for host in coordinator.hosts.control_planes() if host.name not in arguments.hosts]
    if left_out:
        names = ", ".join(left_out)
        messages.append(f"keep {names} powered off until the restore finishes, to prevent a split-brain cluster")
    if arguments.snapshot:
        messages += _snapshot_warnings(require_snapshot(coordinator.records, arguments.snapshot), coordinator)
        return tuple(messages)

    member = coordinator.records.require_host(arguments.host).etcd
    if member is None:
        messages.append(
            f"the etcd member on {arguments.host} was stopped earlier; changes made since then will be lost"
        )
    elif arguments.host in etcd_repair.stopped_for_restore(coordinator) and member.token:
        messages.append(
            f"{arguments.host} already has the data of an unfinished restore; its earlier data is in "
            f"/var/lib/etcd/member.before-{member.token}, which this restore does not use"
        )
    return tuple(messages)


def _snapshot_warnings(snapshot: SnapshotRecord, coordinator: Coordinator) -> Iterator[str]:
    record = coordinator.records.require_cluster()
    version = record.cluster.kubernetes_version
    taken = time.gmtime(snapshot.created)
    yield f"all changes made after {time.strftime('%Y-%m-%d %H:%M:%S UTC', taken)} will be lost"
    if snapshot.kubernetes_version != version:
        origin = f"Kubernetes {snapshot.kubernetes_version}" if snapshot.kubernetes_version else "an unknown version"
        yield f"the snapshot is from {origin}, but the hosts run {version}"
    current_cas = ca_digests(coordinator.credentials.ca("kubernetes").certificate.encode())
    if snapshot.cas and set(snapshot.cas).isdisjoint(current_cas):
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
    """Name the new etcd cluster, and keep the hosts that are left out from being powered on unattended.

    Their members may hold the old quorum.
    """
    new_token(coordinator)
    for host in coordinator.records.control_plane_hosts():
        if not coordinator.sessions.session(host.name).connections:
            coordinator.publisher.update_part(host.name, LEFT_OUT, LEFT_OUT.of(host) or LeftOut())


def ended(coordinator: Coordinator) -> None:
    """Have the host delete its decrypted snapshot, and let a resumed restore check the quorum again."""
    for host in coordinator.records.control_plane_hosts():
        coordinator.publisher.update_host(host.name, restore_check=None)
    if (record := coordinator.records.cluster()) is not None:
        coordinator.timers.reset("etcd-unreachable", record.etcd_token)


def resume_risk(stopped: OperationRecord, coordinator: Coordinator) -> Risk:
    """Return the risk of resuming a stopped restore.

    There is none once it has stopped etcd. Until then, the restore would discard all that was written meanwhile.
    """
    if any(phase.name == STOP_PHASE and phase.started for phase in stopped.state.phases):
        return "none"
    if stopped.arguments.get("discard"):
        return "refused"
    return "destructive"  # RequireLostQuorum runs again, and protects an etcd that has recovered


def resumed_by_request(stopped: OperationRecord, coordinator: Coordinator) -> bool:
    """Return whether repeating the command resumes a stopped restore, instead of starting a new one.

    It does unless the restored data is lost again, because only a new restore replaces that data.
    """
    if not _has_restore_started(coordinator):
        return True
    return not etcd_repair.damage(coordinator, str(stopped.arguments["host"]))


def _title(arguments: RestoreArguments) -> str:
    source = arguments.snapshot or f"the data on {arguments.host}"
    return f"Restore etcd from {source}"


OPERATION_TYPE: OperationType[RestoreArguments] = OperationType(
    name="etcd-restore",
    arguments=RestoreArguments,
    title=_title,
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
