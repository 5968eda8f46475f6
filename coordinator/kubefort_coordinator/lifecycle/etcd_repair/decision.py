"""Decide when to repair etcd automatically, based on agent reports. The phases confirm with etcd before they act."""

from collections.abc import Mapping

from kubefort.findings import ETCD_DATA_WATCHER, ETCD_OLD_DATA_LIMIT, WATCHER_FAILED
from kubefort.model.hosts import reasons
from kubefort.model.operations.etcd_operation import STOP_PHASE, DefragmentEtcdArguments, RebuildEtcdArguments
from kubefort.model.operations.operation import OperationState
from kubefort.model.reports.crash_signatures import CrashSignature, explain
from kubefort.system.paths import ETCD_DATA

from kubefort_coordinator.core.clients.etcd.quorum import MemberHealth, remove_blocker
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.etcd_repair.defragment_phases import ClearAlarm, is_fragmented, statuses

CONFIRM_S = 30.0
"""Seconds for which a member's data must be unusable, to rule out a restart or a slow disk."""
RETRY_INTERVAL_S = {"failed": 600.0, "succeeded": 3600.0}
"""Seconds before a repair may be repeated automatically, by the status of the last attempt.

Data that is corrupt again within an hour points to a bad disk, and a database that is full again holds too much data.
A repair that an operator aborted or paused is never repeated."""
_MISSED_MEMBER_RETRY_INTERVAL_S = RETRY_INTERVAL_S | {"succeeded": 60.0}
"""The same, for a defragmentation that has missed a member."""


def damage(coordinator: Coordinator, host: str) -> CrashSignature | None:
    """Return why the data of a host's member is unusable, according to its termination log; None if it is usable."""
    if waits_for_disk(coordinator, host):
        return None
    condition = coordinator.sessions.condition_of(host, "etcd")
    if condition is None or not condition.failed:
        return None
    cause = explain("etcd", condition.log)
    if cause is None or not cause.unusable:
        return None
    return cause


def waits_for_disk(coordinator: Coordinator, host: str) -> bool:
    """Return whether a host last reported a missing disk. Its member's data may be intact, whatever etcd has logged."""
    status = coordinator.sessions.session(host).status
    if status is None:
        return False
    # Unlike the pending reason, `missing_data` is also reported while the agent makes a new pass.
    lacks_etcd_data = any(missing.directory == str(ETCD_DATA) for missing in status.missing_data)
    return lacks_etcd_data or bool(status.pending_with(reasons.DATA_MISSING))


def may_be_alive(coordinator: Coordinator, host: str) -> bool:
    """Return whether a connected agent reports its member as healthy or only slow, whatever one request has shown."""
    condition = coordinator.sessions.condition_of(host, "etcd")
    return condition is not None and not condition.failed


def reported(coordinator: Coordinator) -> dict[str, MemberHealth]:
    """Return the health of etcd members by host, as the agents report it. A disconnected host counts as unhealthy."""
    names = [host.name for host in _joined_control_planes(coordinator) if host.etcd is not None]
    health: dict[str, MemberHealth] = {}
    # The quorum checks only need distinct IDs, so a position stands in for etcd's member ID.
    for position, name in enumerate(names):
        condition = coordinator.sessions.condition_of(name, "etcd")
        is_healthy = condition is not None and condition.ok
        health[name] = MemberHealth(position, name, started=True, healthy=is_healthy, learner=False)
    return health


def member_to_rebuild(coordinator: Coordinator) -> RebuildEtcdArguments | None:
    """Return the arguments to rebuild a member, if one needs it and no other operation is at work.

    A member needs it if its data is unusable and it can be removed safely, or if its host was offline during an etcd
    restore and so is no longer a member.
    """
    record = coordinator.records.cluster()
    if record is None or not record.bootstrapped:
        return None
    lost = _confirm_lost_members(coordinator)
    health = reported(coordinator)
    if not lost or not health or coordinator.hosts.are_busy():
        return None
    for name in lost:
        is_member = name in health
        if is_member and remove_blocker(list(health.values()), health[name].id):
            continue
        if _may_rebuild_now(coordinator, name):
            return RebuildEtcdArguments(name)
    return None


def _confirm_lost_members(coordinator: Coordinator) -> list[str]:
    """Start or reset each host's timer for lost data, and return the hosts whose timer has reached CONFIRM_S."""
    stopped_hosts = stopped_for_restore(coordinator)
    lost = []
    for host in _joined_control_planes(coordinator):
        if host.etcd is None:
            # It has no member. If an unfinished restore has stopped that, the operator may still want its data.
            has_lost_data = host.name not in stopped_hosts
        else:
            has_lost_data = damage(coordinator, host.name) is not None
        if coordinator.timers.elapsed("etcd-data-lost", host.name, active=has_lost_data) >= CONFIRM_S:
            lost.append(host.name)
    return lost


def stopped_for_restore(coordinator: Coordinator) -> tuple[str, ...]:
    """Return the hosts of the last restore that began to stop etcd, unless it succeeded.

    The operator may have aborted it to restore their data.
    """
    for operation in reversed(coordinator.records.operations()):
        state = operation.state
        if state.kind != "etcd-restore":
            continue
        began_to_stop_etcd = any(phase.name == STOP_PHASE and phase.started for phase in state.phases)
        if began_to_stop_etcd:
            return () if state.status == "succeeded" else operation.hosts
    return ()


async def needs_defragmentation(coordinator: Coordinator) -> DefragmentEtcdArguments | None:
    """Return the arguments to defragment etcd if its database has reached the quota. Queries etcd only if unhealthy.

    This does not wait for other operations: they may be waiting for a node whose Ready status etcd cannot store.
    """
    if not _is_any_member_unhealthy(coordinator):
        return None
    # There are two retry intervals. Until the shorter one has passed, there is no need to query etcd.
    if not _retry_due(coordinator, "defragment-etcd", intervals=_MISSED_MEMBER_RETRY_INTERVAL_S):
        return None
    async with coordinator.etcd() as etcd:
        if not await etcd.full_members():
            return None
        if _retry_due(coordinator, "defragment-etcd"):
            return DefragmentEtcdArguments()
        # Before the normal interval has passed, repeat the repair only for a member that hung during the last one.
        # That member is still much larger than the others, and has raised the alarm again.
        sizes = [status.db_size for _, status in await statuses(etcd, await etcd.members())]
        if sizes and is_fragmented(max(sizes), data_size=min(sizes)):
            return DefragmentEtcdArguments()
        return None


def _is_any_member_unhealthy(coordinator: Coordinator) -> bool:
    """Return whether an agent reports that its member is not healthy. A host without a report does not count."""
    for host in _joined_control_planes(coordinator):
        condition = coordinator.sessions.condition_of(host.name, "etcd")
        if condition is not None and not condition.ok:
            return True
    return False


def _may_rebuild_now(coordinator: Coordinator, host: str) -> bool:
    """Return whether the agent can act now, can keep another old data directory, and the retry interval has passed."""
    session = coordinator.sessions.session(host)
    warnings = session.status.warnings if session.status else ()
    for warning in warnings:
        has_too_much_old_data = warning.name == ETCD_OLD_DATA_LIMIT.id and not warning.parameter
        cannot_check_old_data = warning.name == WATCHER_FAILED.id and warning.parameter == ETCD_DATA_WATCHER
        if has_too_much_old_data or cannot_check_old_data:
            return False
    if not session.connections or waits_for_disk(coordinator, host) or coordinator.hosts.is_paused(host):
        return False
    return _retry_due(coordinator, "rebuild-etcd", host)


def _retry_due(
    coordinator: Coordinator, kind: str, host: str | None = None, intervals: Mapping[str, float] = RETRY_INTERVAL_S
) -> bool:
    """Return whether the retry interval has passed since the last operation of this kind (on `host`, if given)."""
    last = _last_operation(coordinator, kind, host)
    if last is None:
        return True
    elapsed = coordinator.clock() - last.ended
    if elapsed < 0:  # the clock was set back
        return True
    status = last.status
    if _failed_only_to_clear_alarm(last):
        # All members are defragmented, and etcd is still full. Repeating that soon would only block the members.
        status = "succeeded"
    if status not in intervals:  # it is still running, or an operator has aborted or paused it
        return False
    return elapsed >= intervals[status]


def _failed_only_to_clear_alarm(operation: OperationState) -> bool:
    return any(phase.name == ClearAlarm.name and phase.status == "failed" for phase in operation.phases)


def _last_operation(coordinator: Coordinator, kind: str, host: str | None) -> OperationState | None:
    """Return the newest operation of this kind (on `host`, if given), or None.

    Operations from before the last restore are ignored, because they concerned a different etcd cluster.
    """
    for operation in reversed(coordinator.records.operations()):
        state = operation.state
        if state.kind == "etcd-restore" and state.status == "succeeded":
            return None
        if state.kind == kind and (host is None or host in operation.hosts):
            return state
    return None


def _joined_control_planes(coordinator: Coordinator) -> list[HostRecord]:
    return [host for host in coordinator.hosts.control_planes() if host.joined]
