"""The reset operation: remove a host from the cluster and clean it up, optionally draining it first."""

from collections.abc import Sequence
from typing import NamedTuple

import msgspec
from kubefort.config.validation import check_host_name
from kubefort.errors import KubefortError, Refused
from kubefort.kubeadm.upgrades import require_workload_patterns
from kubefort.model.operations.operation import Loss, ResetArguments
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import first_lines, format_names
from kubefort.system.retry import within

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.clients.etcd.quorum import (
    fault_tolerance_warning,
    quorum,
)
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.load_balancers import balanced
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
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.feature import installed_features
from kubefort_coordinator.core.state.records.documents import HostRecord, OperationRecord
from kubefort_coordinator.lifecycle.hosts import vip
from kubefort_coordinator.lifecycle.objects import writes
from kubefort_coordinator.lifecycle.objects.phases import ApplyObjects
from kubefort_coordinator.lifecycle.reset.phases import (
    FORCE_HINT,
    DeleteHost,
    DeleteNode,
    DrainHost,
    RemoveEtcdMember,
    ResetHost,
    is_endpoint,
    is_offline,
    node_deletion,
    other_etcd_hosts,
)
from kubefort_coordinator.lifecycle.rollout.cordon import forget_stopped_drains
from kubefort_coordinator.lifecycle.rollout.shift_traffic import DrainApiServer, HandOverVirtualIP
from kubefort_coordinator.lifecycle.workloads import volumes

VOLUMES_S = 10.0
"""Seconds for which a request reads the PersistentVolumes."""


def phases(arguments: ResetArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return the phases of a reset, in order."""
    name = arguments.host
    force = arguments.force
    # A host is replaced only while it is disconnected. As with --force, nothing may wait for it.
    may_be_lost = force or bool(arguments.successor)
    record = coordinator.records.cluster()
    host = coordinator.records.host(name)
    is_worker = host is not None and host.role != CONTROL_PLANE and host.etcd is None
    cluster_remains = _cluster_remains(name, coordinator)

    sequence: list[Phase] = []
    if cluster_remains and not force:
        sequence.append(writes.TryWrites(writes=lambda: [node_deletion(name)]))
    if arguments.drain is not None:
        sequence.append(DrainHost(name, settings=arguments.drain, force=force))
    sequence += feature.phases(coordinator, hooks.BeforeRemoval(name))
    if not may_be_lost:
        if record is not None and record.announces_vip:
            sequence.append(HandOverVirtualIP(name))
        if balanced(record):
            sequence.append(DrainApiServer(name))
    if not is_worker:
        sequence.append(RemoveEtcdMember(name, force=force))
    sequence.append(ResetHost(name, force=may_be_lost, leaving=force))
    sequence.append(DeleteNode(name))
    if cluster_remains:
        sequence.append(ApplyObjects(is_repair=True))
    sequence.append(DeleteHost(name, successor=arguments.successor or None))
    return tuple(sequence)


def _cluster_remains(name: str, coordinator: Coordinator) -> bool:
    """Return whether a cluster with other control-plane hosts remains, whose objects may name this host.

    The result is the same after the host's record is deleted, so the phases do not change during the reset.
    """
    record = coordinator.records.cluster()
    has_other_control_plane = any(host.name != name for host in coordinator.hosts.control_planes())
    return record is not None and record.bootstrapped and has_other_control_plane


def check(arguments: ResetArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the host is unknown, or if the cluster cannot do without it. --force skips most checks."""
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
        # Only a removal without a drain may tear down a cluster.
        _require_not_last_of_role(host, coordinator, force=arguments.force)
    if arguments.force:
        return

    _require_etcd_fault_tolerance(host, coordinator)
    feature.check(coordinator, arguments)
    if is_endpoint(host, coordinator):
        raise Refused(
            f"cannot reset {host.name}: the other hosts use its address {host.address} as the API endpoint",
            "set `vip` or another `endpoint` with `kfctl apply`, or reset the other hosts first; if the host is lost, "
            f'run `kfctl node remove {host.name} --force --no-drain`, and then apply `endpoint: ""`',
        )


def _require_etcd_fault_tolerance(host: HostRecord, coordinator: Coordinator) -> None:
    """Raise Refused if the host has a healthy etcd member, without which etcd could not tolerate a failure.

    This uses only the stored state, so that no operation is started. RemoveEtcdMember queries etcd itself.
    """
    remaining = len(other_etcd_hosts(coordinator, host.name))
    condition = coordinator.sessions.condition_of(host.name, "etcd")
    has_healthy_member = host.etcd is not None and condition is not None and not condition.failed
    if not has_healthy_member or remaining == 0:
        return
    tolerates_failure = remaining > quorum(remaining)
    if not tolerates_failure:
        raise Refused(fault_tolerance_warning(host.name, remaining, remaining), FORCE_HINT.format(host.name))


def _check_successor(host: HostRecord, successor: str, coordinator: Coordinator) -> None:
    """Raise Refused unless the host is disconnected, and its successor has yet to join or takes its name."""
    check_host_name(successor)
    keeps_name = successor == host.name
    if coordinator.sessions.session(host.name).connections:
        removal = f"run `kfctl node remove {host.name}`, which drains the node first"
        hint = f"join {successor}, then {removal}"
        if keeps_name:
            hint = f"{removal}, then `kfctl token create --role {host.role} --host {host.name}`"
        raise Refused(f"cannot replace {host.name}: its agent is still connected", hint)
    if not keeps_name and coordinator.records.host(successor) is not None:
        raise Refused(
            f"{successor} has already joined and has its own labels and taints",
            f"run `kfctl node remove {host.name} --force`, then `kfctl node label {successor} ...`",
        )


def _require_not_last_of_role(host: HostRecord, coordinator: Coordinator, *, force: bool) -> None:
    """Raise Refused for the last control-plane host, and without `force` for the last host that can run workloads."""
    if not host.joined:
        return
    other_hosts = [member for member in coordinator.hosts.members() if member.name != host.name]
    if not any(member.role == CONTROL_PLANE for member in other_hosts):
        raise Refused(
            f"cannot remove {host.name}: it is the last control-plane host",
            f"join another one first; to delete the cluster, remove each host with --no-drain, {host.name} last",
        )
    control_plane_runs_workloads = coordinator.records.require_cluster().cluster.control_plane_workloads
    if force or host.role == CONTROL_PLANE or control_plane_runs_workloads:
        return
    # `host` is a worker here. A control-plane host runs workloads only if it is untainted.
    can_another_run_workloads = any(member.role == host.role or member.untainted for member in other_hosts)
    if not can_another_run_workloads:
        raise Refused(
            f"cannot remove {host.name}: it is the last worker, and only pods that tolerate the control-plane taint "
            "could be scheduled",
            "join another worker first, or set controlPlaneWorkloads: true with `kfctl apply`, "
            f"or run `kfctl node remove {host.name} --force` to remove it anyway",
        )


def _is_immediate(arguments: ResetArguments) -> bool:
    """Return whether this is `--force --no-drain`, which waits neither for the host nor for a rollout."""
    return arguments.force and arguments.drain is None


def preempts(arguments: ResetArguments, running: OperationRecord, coordinator: Coordinator) -> bool:
    """Return whether the reset aborts a rollout. Any host can stall one, which must not prevent its removal."""
    if not _is_immediate(arguments):
        return False
    rollout_kinds = {"upgrade"}
    for installed in installed_features(coordinator):
        for kind in installed.operations:
            if kind.needs in (concurrency.ROLLING, concurrency.UPGRADE):
                rollout_kinds.add(kind.name)
    return running.state.kind in rollout_kinds


def skips_queue(reset: OperationRecord, ahead: OperationRecord) -> bool:
    """Return whether the reset starts at once. It waits for a restore, which would bring back the deleted Node."""
    is_restore = ahead.state.kind in ("etcd-restore", "restore")
    return _is_immediate(msgspec.convert(reset.arguments, ResetArguments)) and not is_restore


def warnings(arguments: ResetArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Return warnings about a BMC that the successor does not inherit, and about the rollouts that are aborted."""
    messages: list[str] = []
    host = coordinator.records.host(arguments.host)
    if arguments.successor and host is not None and host.bmc:
        messages.append(f"{arguments.successor} gets no BMC: set it with `kfctl apply` after the join")
    for operation in coordinator.records.operations():
        state = operation.state
        if state.status == "running" and preempts(arguments, operation, coordinator):
            messages.append(
                f"the reset aborts {state.id} ({state.title}); to finish that, run its command again afterwards"
            )
    return tuple(messages)


async def live_warnings(arguments: ResetArguments, coordinator: Coordinator) -> tuple[str | Loss, ...]:
    """Return what would hold up the host's drain, and what the cluster loses with the host."""
    name = arguments.host
    of_removal = await _lost_volumes(arguments, coordinator)
    if _cluster_remains(name, coordinator):
        of_removal += await writes.plan_warnings(coordinator, [node_deletion(name)])
    if is_endpoint(coordinator.records.require_host(name), coordinator):
        message = f'the API endpoint is the address of {name}; afterwards, apply `endpoint: ""`'
        of_removal.append(Loss("service", message))

    # DrainHost skips a host that is offline if the reset is forced.
    if arguments.drain is None or (arguments.force and is_offline(coordinator, name)):
        return tuple(of_removal)
    settings = arguments.drain.for_repair(is_repair=arguments.force)
    of_drain = await feature.blockers(coordinator, hooks.PlannedDrain((name,), settings, ends_pods=True))
    return (*of_drain, *of_removal)


class _LocalVolumes(NamedTuple):
    """The volumes that only one host can use. If they cannot be listed, `unchecked` says so, and why."""

    listed: Sequence[volumes.LocalVolume] = ()
    unchecked: str | None = None


async def _local_volumes(name: str, coordinator: Coordinator) -> _LocalVolumes:
    host = coordinator.records.host(name)
    if host is None or not host.joined:
        return _LocalVolumes()
    try:
        lookup = volumes.only_on(coordinator.kubernetes(), name, _hosts_in_reset(coordinator))
        return _LocalVolumes(await within(VOLUMES_S, lookup))
    except (KubefortError, TimeoutError) as error:
        reason = error.message if isinstance(error, KubefortError) else "no answer in time"
        return _LocalVolumes(unchecked=f"cannot check which volumes only {name} can use: {reason}")


def _hosts_in_reset(coordinator: Coordinator) -> set[str]:
    names: set[str] = set()
    for operation in coordinator.records.running():
        if operation.state.kind == "reset":
            names.update(operation.hosts)
    return names


async def _lost_volumes(arguments: ResetArguments, coordinator: Coordinator) -> list[str | Loss]:
    """Return a loss for each volume that only the host can use, and a warning if that needs a flag."""
    local = await _local_volumes(arguments.host, coordinator)
    if local.unchecked:
        return [Loss("unchecked", local.unchecked)]
    descriptions = [volume.description for volume in local.listed]
    lost: list[str | Loss] = [Loss("local-volume", line) for line in first_lines(descriptions)]
    if any(volume.is_bound for volume in local.listed) and not arguments.abandon_volumes:
        lost.append(f"{arguments.host} is the only node of a bound volume, so its removal needs --abandon-volumes")
    return lost


async def require_consent(arguments: ResetArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the request would give up the only node of a bound volume, and does not say so."""
    name = arguments.host
    if arguments.abandon_volumes:
        return
    local = await _local_volumes(name, coordinator)
    # A cluster must be repairable, and its last host removable, while the API is down.
    if local.unchecked and not arguments.force and _cluster_remains(name, coordinator):
        raise Refused(local.unchecked, "run `kfctl doctor`; to remove the host anyway, pass --abandon-volumes")
    bound = [volume.description for volume in local.listed if volume.is_bound]
    if not bound:
        return
    hint = "move the data and delete the claims; or, to give up the data, pass --abandon-volumes"
    if _is_immediate(arguments):
        hint += f"; to only take away the host's access, run `kfctl node revoke {name}`"
    raise Refused(f"cannot remove {name}: it is the only node of {format_names(bound)}", hint)


def begin(arguments: ResetArguments, coordinator: Coordinator) -> None:
    """Take away the host's access at once if the reset is forced, even if the operation has to queue."""
    if _is_immediate(arguments):
        coordinator.publisher.update_host(arguments.host, leaving=True)


def ended(coordinator: Coordinator) -> None:
    """Give a host its access back if its reset has stopped early, for example because etcd would lose quorum."""
    vip.clear_preferences(coordinator)
    forget_stopped_drains(coordinator)
    hosts_in_reset = _hosts_in_reset(coordinator)
    for host in coordinator.records.hosts():
        if host.leaving and host.name not in hosts_in_reset:
            coordinator.publisher.update_host(host.name, leaving=False)


def resume_risk(stopped: OperationRecord, coordinator: Coordinator) -> Risk:
    """Return whether resuming a stopped reset would destroy a host that is still intact."""
    host = coordinator.records.host(stopped.hosts[0])
    # Once the host is being wiped or has lost its etcd member, all that remains is to finish the reset.
    if host is None or host.stage == "absent":
        return "none"
    done_phases = {phase.name for phase in stopped.state.phases if phase.status == "done"}
    # RemoveEtcdMember leaves `host.etcd` in the record, so that shows whether there was a member to remove.
    has_lost_etcd_member = RemoveEtcdMember.name in done_phases and host.etcd is not None
    if has_lost_etcd_member:
        return "none"

    was_thought_lost = bool(stopped.arguments.get("force") or stopped.arguments.get("successor"))
    if was_thought_lost and coordinator.sessions.session(host.name).connections:
        # The host has returned, so it must be kept.
        return "refused"
    return "destructive"


def title(arguments: ResetArguments) -> str:
    if arguments.successor == arguments.host:
        return f"Replace {arguments.host}"
    if arguments.successor:
        return f"Replace {arguments.host} with {arguments.successor}"
    if arguments.drain is None:
        return f"Reset {arguments.host}"
    return f"Remove {arguments.host}"


OPERATION_TYPE: OperationType[ResetArguments] = OperationType(
    name="reset",
    arguments=ResetArguments,
    title=title,
    phases=phases,
    hosts=lambda arguments: (arguments.host,),
    needs=concurrency.RESET,
    admission=Admission(require_consent=require_consent, check=check),
    preview=Preview(warnings=warnings, live_warnings=live_warnings),
    lifecycle=Lifecycle(on_begin=begin, on_end=ended),
    resumption=Resumption(risk=resume_risk, revalidate=checked_by_phases),
    precedence=Precedence(preempts=preempts, skips_queue=skips_queue),
)
