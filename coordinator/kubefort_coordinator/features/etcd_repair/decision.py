"""Decide when to repair etcd automatically, based on agent reports. The phases confirm with etcd before they act."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import takewhile

from kubefort.findings import ETCD_DATA_WATCHER, ETCD_OLD_DATA_LIMIT, WATCHER_FAILED
from kubefort.model.hosts import reasons
from kubefort.model.operations.etcd_operation import STOP_PHASE, DefragmentEtcdArguments, RebuildEtcdArguments
from kubefort.model.reports.crash_signatures import CrashSignature, explain
from kubefort.system.paths import ETCD_DATA

from kubefort_coordinator.core.clients.etcd.quorum import MemberHealth, remove_blocker
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.etcd_repair.defragment_phases import SLACK, SLACK_BYTES, statuses

CONFIRM_S = 30.0
"""Seconds for which a member's data must be unusable, to rule out a restart or a slow disk."""
RETRY_INTERVAL_S = {"failed": 600.0, "succeeded": 3600.0}
"""Seconds before a repair may be repeated automatically, by the status of the last attempt.

Data that is corrupt again within an hour points to a bad disk, and a database that is full again holds too much data.
A repair that an operator aborted or paused is never repeated."""


def damage(coordinator: Coordinator, host: str) -> CrashSignature | None:
    """Return why the data of a host's member is unusable, according to its termination log; None if it is usable."""
    condition = None if waits_for_disk(coordinator, host) else coordinator.sessions.condition_of(host, "etcd")
    cause = explain("etcd", condition.log) if condition is not None and condition.failed else None
    return cause if cause is not None and cause.unusable else None


def waits_for_disk(coordinator: Coordinator, host: str) -> bool:
    """Return whether a host last reported a missing disk. Its member's data may be intact, whatever etcd has logged."""
    status = coordinator.sessions.session(host).status
    if status is None:
        return False
    lacks_etcd = any(each.directory == str(ETCD_DATA) for each in status.missing_data)  # also during a new pass
    return lacks_etcd or bool(status.pending_with(reasons.DATA_MISSING))


def may_be_alive(coordinator: Coordinator, host: str) -> bool:
    """Return whether a connected agent reports its member as healthy or only slow, whatever one request has shown."""
    condition = coordinator.sessions.condition_of(host, "etcd")
    return condition is not None and not condition.failed


def reported(coordinator: Coordinator) -> dict[str, MemberHealth]:
    """Return the health of etcd members by host, as the agents report it. A disconnected host counts as unhealthy."""
    members = [host.name for host in _hosts(coordinator) if host.etcd is not None]
    conditions = {name: coordinator.sessions.condition_of(name, "etcd") for name in members}
    return {
        name: MemberHealth(index, name, started=True, healthy=condition is not None and condition.ok, learner=False)
        for index, (name, condition) in enumerate(conditions.items())
    }


def member_to_rebuild(coordinator: Coordinator) -> RebuildEtcdArguments | None:
    """Return the arguments to rebuild a member, if one needs it and no other operation is at work.

    A member needs it if its data is unusable and it can be removed safely, or if its host was offline during an etcd
    restore and so is no longer a member.
    """
    record = coordinator.records.cluster()
    if record is None or not record.bootstrapped:
        return None
    lost = []
    stopped = stopped_for_restore(coordinator)
    for host in _hosts(coordinator):
        no_data = host.name not in stopped if host.etcd is None else damage(coordinator, host.name) is not None
        if coordinator.timers.elapsed("etcd-data-lost", host.name, active=no_data) >= CONFIRM_S:
            lost.append(host.name)
    views = reported(coordinator)
    if not lost or not views or coordinator.hosts.are_busy():
        return None
    ids = {name: view.id for name, view in views.items()}
    free = (name for name in lost if name not in ids or not remove_blocker(tuple(views.values()), ids[name]))
    name = next((name for name in free if _may_try(coordinator, name)), None)
    return RebuildEtcdArguments(name) if name is not None else None


def stopped_for_restore(coordinator: Coordinator) -> tuple[str, ...]:
    """Return the hosts of an unfinished restore. The operator may have aborted it to restore their data."""
    restores = [operation for operation in coordinator.records.operations() if operation.state.kind == "etcd-restore"]
    stops = [restore for restore in restores if any(p.name == STOP_PHASE and p.started for p in restore.state.phases)]
    return stops[-1].hosts if stops and stops[-1].state.status != "succeeded" else ()


async def needs_defragmentation(coordinator: Coordinator) -> DefragmentEtcdArguments | None:
    """Return the arguments to defragment etcd if its database has reached the quota. Queries etcd only if unhealthy.

    This does not wait for other operations: they may be waiting for a node whose Ready status etcd cannot store.
    """
    hosts = [host.name for host in _hosts(coordinator)]
    unhealthy = [
        name for name in hosts if (condition := coordinator.sessions.condition_of(name, "etcd")) and not condition.ok
    ]
    if not unhealthy or not _retry_due(
        coordinator, "defragment-etcd", intervals=RETRY_INTERVAL_S | {"succeeded": 60.0}
    ):
        return None
    async with coordinator.etcd() as etcd:
        if not await etcd.full_members():
            return None
        if _retry_due(coordinator, "defragment-etcd"):
            return DefragmentEtcdArguments()
        # A member that hung during the last repair is still large, and has raised the alarm again.
        sizes = [status.db_size for _, status in await statuses(etcd, await etcd.members())]
        return DefragmentEtcdArguments() if sizes and max(sizes) > min(sizes) * SLACK + SLACK_BYTES else None


def _may_try(coordinator: Coordinator, host: str) -> bool:
    """Return whether the agent can act now, can keep another old data directory, and the retry interval has passed."""
    session = coordinator.sessions.session(host)
    warnings = {(warning.name, warning.parameter) for warning in session.status.warnings} if session.status else set()
    if warnings & {(ETCD_OLD_DATA_LIMIT.id, ""), (WATCHER_FAILED.id, ETCD_DATA_WATCHER)}:
        return False
    connected = session.connections > 0 and not waits_for_disk(coordinator, host)
    return connected and not coordinator.hosts.is_paused(host) and _retry_due(coordinator, "rebuild-etcd", host)


def _retry_due(
    coordinator: Coordinator, kind: str, host: str = "", intervals: Mapping[str, float] = RETRY_INTERVAL_S
) -> bool:
    """Return whether the retry interval has passed since the last operation of this kind (on `host`, if given).

    Operations from before the last restore are ignored, because they concerned a different etcd cluster.
    """
    newest_first = reversed(coordinator.records.operations())
    since = takewhile(lambda each: (each.state.kind, each.state.status) != ("etcd-restore", "succeeded"), newest_first)
    last = next((each.state for each in since if each.state.kind == kind and (not host or host in each.hosts)), None)
    return last is None or not 0 <= coordinator.clock() - last.ended < intervals.get(last.status, float("inf"))


def _hosts(coordinator: Coordinator) -> list[HostRecord]:
    return [host for host in coordinator.hosts.control_planes() if host.joined]
