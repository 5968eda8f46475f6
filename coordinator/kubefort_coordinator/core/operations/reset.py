"""The reset operation: remove a host from the cluster and clean it up, optionally draining it first."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar

import msgspec
from kubefort.config.validation import check_host_name
from kubefort.errors import KubefortError, Refused
from kubefort.kubeadm.addresses import split_endpoint
from kubefort.kubeadm.upgrades import require_workload_patterns
from kubefort.model.operations.operation import DrainSettings, Loss, ResetArguments
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import first_lines
from kubefort.system.retry import within

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.checks import vip
from kubefort_coordinator.core.checks.etcd_members import list_members, member_health, member_of, transfer_leadership
from kubefort_coordinator.core.checks.host_health import OFFLINE_AFTER_S, not_converged
from kubefort_coordinator.core.clients.etcd.quorum import (
    MemberHealth,
    fault_tolerance_warning,
    quorum,
    remove_blocker,
    without_quorum,
)
from kubefort_coordinator.core.clients.kubernetes import volumes
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.load_balancers import balanced
from kubefort_coordinator.core.desired.render import reaches
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import (
    Admission,
    Lifecycle,
    OperationType,
    Precedence,
    Preview,
    Resumption,
    Risk,
    checked_by_phases,
)
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.core.feature import installed_features
from kubefort_coordinator.core.operations import stored_files
from kubefort_coordinator.core.phases import detach, writes
from kubefort_coordinator.core.phases.cordon import forget_stopped_drains
from kubefort_coordinator.core.phases.drain import POLL_INTERVAL_S
from kubefort_coordinator.core.phases.evict import Eviction
from kubefort_coordinator.core.phases.objects import ApplyObjects
from kubefort_coordinator.core.phases.shift_traffic import DrainApiServer, HandOverVirtualIP
from kubefort_coordinator.core.state.records.documents import HostRecord, LabelsAndTaints, OperationRecord

FORCE = "join another control-plane host first, or run `kfctl node remove {} --force --no-drain` to accept the risk"
LAST_SPEC_S = 1.0
"""Seconds for which a forced reset waits for the host to confirm that it will clean up."""
VOLUMES_S = 10.0
"""Seconds for which a plan reads the PersistentVolumes."""


def _require_removable(host: str, member_id: int, health: Sequence[MemberHealth], *, force: bool) -> None:
    if blocker := remove_blocker(health, member_id, forced=force):
        loses_quorum = remove_blocker(health, member_id, forced=True)
        repair = "repair the other etcd members first; run `kfctl doctor`"
        raise Refused(blocker, repair if loses_quorum else FORCE.format(host))


@dataclass(frozen=True)
class DrainHost(Phase):
    """Evict the host's pods, and wait until their volumes are detached.

    If the host is offline, Kubernetes reschedules the pods once the node is deleted.
    """

    settings: DrainSettings = field(default_factory=DrainSettings)
    force: bool = False
    name: ClassVar[str] = "drain-host"
    deadline: ClassVar[float] = 86400.0

    @property
    def title(self) -> str:
        return f"Drain node {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.host(self.host)
        if (
            host is None
            or not host.joined
            or (self.force and coordinator.sessions.disconnected_for(self.host) > OFFLINE_AFTER_S)
        ):
            return DONE
        others = [plane for plane in coordinator.hosts.control_planes("etcd") if plane.name != self.host]
        if host.cordon is None and host.etcd is not None and others:  # evict nothing for a removal that is refused
            async with coordinator.etcd(*others) as etcd:
                members = await list_members(etcd, coordinator.records)
                if own := member_of(members, host):
                    _require_removable(self.host, own.id, await member_health(etcd, members), force=self.force)
        eviction = Eviction(coordinator, self.host, self.settings, ends_pods=True)
        wait = await eviction.with_deadline(self._attempt(coordinator, eviction))
        return Wait(wait, POLL_INTERVAL_S) if wait else DONE

    async def _attempt(self, coordinator: Coordinator, eviction: Eviction) -> str:
        if not self.force and (
            wait := await feature.prepare(coordinator, hooks.PlannedDrain((self.host,), self.settings))
        ):
            return wait
        return await eviction.step() or await detach.await_volumes(coordinator, self.host, self.settings)


@dataclass(frozen=True)
class RemoveEtcdMember(Phase):
    """Remove the host's etcd member if the others keep quorum, and wait until they have it."""

    force: bool = False
    name: ClassVar[str] = "remove-etcd-member"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Remove the etcd member on {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.host(self.host)
        if host is not None and self.force:  # also after a drain or a resume
            coordinator.publisher.update_host(self.host, leaving=True)
        others = [plane for plane in coordinator.hosts.control_planes("etcd") if plane.name != self.host]
        if host is None or (host.etcd is None and not (others and _may_have_member(coordinator, host))):
            return DONE
        if not others:
            remaining = [member.name for member in coordinator.hosts.members() if member.name != self.host]
            if remaining and not self.force:
                raise Refused(
                    f"cannot reset {self.host}: it runs the last etcd member, so the cluster would be lost",
                    f"reset {', '.join(remaining)} first, or pass --force",
                )
            return DONE
        async with coordinator.etcd(*others) as etcd:
            members = await list_members(etcd, coordinator.records)
            own = member_of(members, host)
            health = await member_health(etcd, members)
            if own is not None:
                _require_removable(self.host, own.id, health, force=self.force)
                # The host's API server cannot serve requests without its etcd member.
                outcome = await HandOverVirtualIP(self.host).run(coordinator)
                if isinstance(outcome, Wait) and not self.force:
                    return outcome
                await transfer_leadership(coordinator, etcd, own, health)
                await etcd.remove(own.id)
                health = await member_health(
                    etcd, [member for member in await list_members(etcd, coordinator.records) if member.id != own.id]
                )
        lost = without_quorum(health)
        return Wait(f"etcd to have quorum without {self.host} ({lost})", 1.0) if lost else DONE


def _may_have_member(coordinator: Coordinator, host: HostRecord) -> bool:
    """Return whether etcd may list a member for a host that has none in the stored state.

    That is a member from an earlier installation, or a learner that a join added just before it was interrupted.
    """
    return host.role == CONTROL_PLANE and coordinator.records.require_cluster().bootstrapped


@dataclass(frozen=True)
class ResetHost(Phase):
    """Remove everything that Kubefort installed on the host. With `force`, do not wait for the host.

    With `leaving`, the host loses its access first, as a control-plane host does in a forced RemoveEtcdMember.
    """

    force: bool = False
    leaving: bool = False
    name: ClassVar[str] = "reset-host"

    @property
    def title(self) -> str:
        return f"Reset host {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.host(self.host)
        if host is None:
            return DONE
        if self.leaving and not host.leaving:  # also after a drain or a resume
            coordinator.publisher.update_host(self.host, leaving=True)
        is_offline = self.force and coordinator.sessions.disconnected_for(self.host) > OFFLINE_AFTER_S
        if not is_offline and (wait := await feature.prepare(coordinator, hooks.Wipe(self.host))):
            return Wait(wait)
        coordinator.publisher.update_host(self.host, stage="absent", paused_until=0.0)
        if self.force:
            return self._revoke(coordinator)
        wait = not_converged(coordinator, self.host)
        if wait:
            wait += "; if the host is lost or does not respond, run `kfctl node remove --force --no-drain`"
        return Wait(wait) if wait else DONE

    def _revoke(self, coordinator: Coordinator) -> Outcome:
        """Revoke the host's key once it has stored its last spec, or after LAST_SPEC_S. It needs no key to clean up."""
        status = coordinator.sessions.session(self.host).status
        stored = status is not None and status.observed_generation == coordinator.publisher.generation(self.host)
        if coordinator.timers.elapsed("forced-reset", self.host, active=not stored) < LAST_SPEC_S and not stored:
            return Wait(f"{self.host} to receive the reset", 0.1)
        coordinator.timers.reset("forced-reset", self.host)
        coordinator.publisher.update_host(self.host, key_hashes=())
        if status is None or not stored:
            warning = "did not confirm the reset; run `kfctl reset` on it before you reuse it"
        elif not status.converged:
            warning = "finishes its cleanup in the background"
        else:
            return DONE
        return Done(f"1 warning:\n  {self.host} {warning}")


@dataclass(frozen=True)
class DeleteNode(Phase):
    """Delete the Node object."""

    name: ClassVar[str] = "delete-node"

    @property
    def title(self) -> str:
        return f"Delete node {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if any(
            reaches(plane, "control-plane") for plane in coordinator.hosts.control_planes() if plane.name != self.host
        ):
            await _node_deletion(self.host).send(coordinator.kubernetes())
        return DONE


@dataclass(frozen=True)
class DeleteHost(Phase):
    """Delete the host and its credentials from the coordinator state. With the last host, delete the cluster too.

    The host's labels and taints are kept for its `successor`, or for the host itself in case it rejoins.
    """

    successor: str = ""
    name: ClassVar[str] = "delete-host"

    @property
    def title(self) -> str:
        return f"Remove {self.host} from the coordinator state"

    async def run(self, coordinator: Coordinator) -> Outcome:
        with coordinator.publisher.transaction():
            host = coordinator.records.host(self.host)
            if host is not None:
                self._keep_labels_and_taints(coordinator, host)
                if _is_endpoint(host, coordinator):
                    coordinator.publisher.update_cluster(removed_endpoint=host.address)
                coordinator.records.delete_host(self.host)
                if host.leaving:
                    feature.notice(coordinator, hooks.HostRevoked(self.host))
                coordinator.events.record(self.host, "HostRemoved", f"{self.host} was removed")
            if not coordinator.records.hosts():
                coordinator.records.delete_cluster()
        if coordinator.records.cluster() is None:
            coordinator.pki.retire_cluster()
        elif host is not None and host.bmc:
            stored_files.prune(coordinator)
        feature.notice(coordinator, hooks.HostRemoved(self.host))
        coordinator.sessions.forget(self.host)
        return DONE

    def _keep_labels_and_taints(self, coordinator: Coordinator, host: HostRecord) -> None:
        record = coordinator.records.cluster()
        recipient = self.successor or self.host
        if record is None:
            return
        remaining = {name: metadata for name, metadata in record.node_metadata.items() if name != recipient}
        record = msgspec.structs.replace(record, node_metadata=remaining)
        metadata = LabelsAndTaints(host.labels, host.taints, host.untainted)
        coordinator.publisher.update_cluster(
            node_metadata=remaining
            if record.labels_and_taints_of(recipient) == metadata
            else {**remaining, recipient: metadata}
        )


def phases(arguments: ResetArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    host = arguments.host
    force = arguments.force
    gone = force or bool(arguments.successor)
    record = coordinator.records.cluster()
    withdraws = record is not None and record.announces_vip and not gone
    known = coordinator.records.host(host)
    is_worker = known is not None and known.role != CONTROL_PLANE and known.etcd is None
    first = []
    if not force and _cluster_remains(host, coordinator):
        first.append(writes.TryWrites(writes=lambda: [_node_deletion(host)]))
    return (
        *first,
        *((DrainHost(host, arguments.drain, force),) if arguments.drain is not None else ()),
        *feature.phases(coordinator, hooks.BeforeRemoval(host)),
        *((HandOverVirtualIP(host),) if withdraws else ()),
        *((DrainApiServer(host),) if balanced(record) and not gone else ()),
        *(() if is_worker else (RemoveEtcdMember(host, force),)),
        ResetHost(host, gone, leaving=force),
        DeleteNode(host),
        *((ApplyObjects(is_repair=True),) if _cluster_remains(host, coordinator) else ()),
        DeleteHost(host, arguments.successor),
    )


def _node_deletion(name: str) -> writes.Write:
    return writes.Write(writes.target_of("Node", name), lambda api: api.delete_node(name))


def _cluster_remains(name: str, coordinator: Coordinator) -> bool:
    """Return whether other API servers remain, whose objects may name the host. Deleting it keeps the result."""
    record = coordinator.records.cluster()
    others = any(plane.name != name for plane in coordinator.hosts.control_planes())
    return record is not None and record.bootstrapped and others


def _is_endpoint(host: HostRecord, coordinator: Coordinator) -> bool:
    """Return whether other hosts use this host's address as the API endpoint."""
    record = coordinator.records.cluster()
    if record is None or not record.cluster.endpoint or split_endpoint(record.cluster.endpoint)[0] != host.address:
        return False
    return any(member.name != host.name for member in coordinator.hosts.members())


def check(arguments: ResetArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the host is unknown or the last of its role, if its address is the API endpoint of the other
    hosts, or if etcd could not tolerate another failure without it."""
    host = coordinator.records.require_host(arguments.host)
    if host.adopted and not host.joined and not arguments.force:
        raise Refused(
            f"cannot reset {host.name}: it is still managed by kubeadm, and would be removed from that cluster",
            "to abandon the adoption, run `systemctl disable --now kubefort-agent kubefort-coordinator` on each host",
        )
    if arguments.successor:
        _check_successor(host, arguments.successor, coordinator)
    if arguments.drain is not None:
        require_workload_patterns(arguments.drain.ignored_workloads)
        _check_last(host, coordinator, force=arguments.force)
    if not arguments.force:
        _check_etcd(host, coordinator)
        feature.check(coordinator, arguments)
    if not arguments.force and _is_endpoint(host, coordinator):
        raise Refused(
            f"cannot reset {host.name}: the other hosts use its address {host.address} as the API endpoint",
            "set `vip` or another `endpoint` with `kfctl apply`, or reset the other hosts first; if the host is lost, "
            f'run `kfctl node remove {host.name} --force --no-drain`, and then apply `endpoint: ""`',
        )


def _check_etcd(host: HostRecord, coordinator: Coordinator) -> None:
    """Refuse early, from the stored state, so that no operation is started. RemoveEtcdMember queries etcd itself."""
    rest = [plane for plane in coordinator.hosts.control_planes("etcd") if plane.name != host.name]
    condition = coordinator.sessions.condition_of(host.name, "etcd")
    unhealthy = condition is None or condition.failed
    if host.etcd is None or not rest or unhealthy or len(rest) > quorum(len(rest)):
        return
    raise Refused(fault_tolerance_warning(host.name, len(rest), len(rest)), FORCE.format(host.name))


def _check_successor(host: HostRecord, successor: str, coordinator: Coordinator) -> None:
    check_host_name(successor)
    if coordinator.sessions.session(host.name).connections:
        raise Refused(
            f"cannot replace {host.name}: its agent is still connected",
            f"join {successor}, then run `kfctl node remove {host.name}`, which drains the node first",
        )
    if coordinator.records.host(successor) is not None:
        raise Refused(
            f"{successor} has already joined and has its own labels and taints",
            f"run `kfctl node remove {host.name} --force`, then `kfctl node label {successor} ...`",
        )


def _check_last(host: HostRecord, coordinator: Coordinator, *, force: bool) -> None:
    """Refuse to remove the last control-plane host or worker. Only a removal without a drain tears down a cluster."""
    others = [member for member in coordinator.hosts.members() if member.name != host.name]
    if host.joined and not any(each.role == CONTROL_PLANE for each in others):
        raise Refused(
            f"cannot remove {host.name}: it is the last control-plane host",
            f"join another one first; to delete the cluster, remove each host with --no-drain, {host.name} last",
        )
    shared = coordinator.records.require_cluster().cluster.control_plane_workloads if host.joined else False
    is_last = host.role != CONTROL_PLANE and not any(each.role == host.role or each.untainted for each in others)
    if host.joined and is_last and not shared and not force:
        raise Refused(
            f"cannot remove {host.name}: it is the last worker, and only pods that tolerate the control-plane taint "
            "could be scheduled",
            "join another worker first, or set controlPlaneWorkloads: true with `kfctl apply`, "
            f"or run `kfctl node remove {host.name} --force` to remove it anyway",
        )


def _is_immediate(arguments: ResetArguments) -> bool:
    return arguments.force and arguments.drain is None


def preempts(arguments: ResetArguments, running: OperationRecord, coordinator: Coordinator) -> bool:
    """Return whether the reset aborts a rollout. Any host can stall one, which must not prevent its removal."""
    kinds = (kind for feature in installed_features(coordinator) for kind in feature.operations)
    rollouts = (kind.name for kind in kinds if kind.needs in (concurrency.ROLLING, concurrency.UPGRADE))
    return _is_immediate(arguments) and running.state.kind in ("upgrade", *rollouts)


def skips_queue(own: OperationRecord, ahead: OperationRecord) -> bool:
    """Return whether the reset starts at once. It waits for a restore, which would bring back the deleted Node."""
    is_restore = ahead.state.kind in ("etcd-restore", "restore")
    return _is_immediate(msgspec.convert(own.arguments, ResetArguments)) and not is_restore


def warnings(arguments: ResetArguments, coordinator: Coordinator) -> tuple[str, ...]:
    host = coordinator.records.host(arguments.host)
    loses_bmc = arguments.successor and host and host.bmc
    lost = (f"{arguments.successor} gets no BMC: set it with `kfctl apply` after the join",) if loses_bmc else ()
    return lost + tuple(
        f"the reset aborts {operation.state.id} ({operation.state.title}); to finish that, run its command again afterwards"
        for operation in coordinator.records.operations()
        if operation.state.status == "running" and preempts(arguments, operation, coordinator)
    )


async def live_warnings(arguments: ResetArguments, coordinator: Coordinator) -> tuple[str | Loss, ...]:
    host = arguments.host
    settings = arguments.drain
    lost: tuple[str | Loss, ...] = await _stranded(host, coordinator)
    if _cluster_remains(host, coordinator):
        lost += tuple(await writes.plan_warnings(coordinator, [_node_deletion(host)]))
    if _is_endpoint(coordinator.records.require_host(host), coordinator):
        lost += (Loss("service", f'the API endpoint is the address of {host}; afterwards, apply `endpoint: ""`'),)
    if settings is None or (arguments.force and coordinator.sessions.disconnected_for(host) > OFFLINE_AFTER_S):
        return lost
    drain = hooks.PlannedDrain((host,), settings.for_repair(arguments.force), ends_pods=True)
    return *await feature.blockers(coordinator, drain), *lost


async def _stranded(name: str, coordinator: Coordinator) -> tuple[Loss, ...]:
    """Return the volumes that no node can use after the removal, or that they are unknown."""
    if not coordinator.records.require_host(name).joined:
        return ()
    try:
        found = await within(VOLUMES_S, volumes.only_on(coordinator.kubernetes(), name))
    except (KubefortError, TimeoutError) as error:
        why = error.message if isinstance(error, KubefortError) else "no answer in time"
        return (Loss("unchecked", f"cannot check which volumes only {name} can use: {why}"),)
    return tuple(Loss("local-volume", line) for line in first_lines(found))


def begin(arguments: ResetArguments, coordinator: Coordinator) -> None:
    """Take away the host's access at once if the reset is forced, even if the operation has to queue."""
    if _is_immediate(arguments):
        coordinator.publisher.update_host(arguments.host, leaving=True)


def ended(coordinator: Coordinator) -> None:
    """Give a host its access back if its reset has stopped early, for example because etcd would lose quorum."""
    vip.clear_preferences(coordinator)
    forget_stopped_drains(coordinator)
    running = coordinator.records.running()
    for host in coordinator.records.hosts():
        if host.leaving and not any(each.state.kind == "reset" and host.name in each.hosts for each in running):
            coordinator.publisher.update_host(host.name, leaving=False)


def resume_risk(stopped: OperationRecord, coordinator: Coordinator) -> Risk:
    """Let a removal finish once the host has lost something. Until then, a host that has returned must be kept."""
    host = coordinator.records.host(stopped.hosts[0])
    removed = any(phase.name == RemoveEtcdMember.name and phase.status == "done" for phase in stopped.state.phases)
    if host is None or host.stage == "absent" or (removed and host.etcd is not None):
        return "none"
    was_given_up = stopped.arguments.get("force") or stopped.arguments.get("successor")
    return "refused" if was_given_up and coordinator.sessions.session(host.name).connections else "destructive"


def title(arguments: ResetArguments) -> str:
    if arguments.successor:
        return f"Replace {arguments.host} with {arguments.successor}"
    return f"{'Reset' if arguments.drain is None else 'Remove'} {arguments.host}"


OPERATION_TYPE: OperationType[ResetArguments] = OperationType(
    name="reset",
    arguments=ResetArguments,
    title=title,
    phases=phases,
    hosts=lambda arguments: (arguments.host,),
    needs=concurrency.RESET,
    admission=Admission(check=check),
    preview=Preview(warnings=warnings, live_warnings=live_warnings),
    lifecycle=Lifecycle(on_begin=begin, on_end=ended),
    resumption=Resumption(risk=resume_risk, revalidate=checked_by_phases),
    precedence=Precedence(preempts=preempts, skips_queue=skips_queue),
)
