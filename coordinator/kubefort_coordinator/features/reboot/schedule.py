"""Decide which hosts the reboot schedule handles next.

Each batch is an operation of its own, so nothing is left running when the window closes, and other operations can
start between two batches.
"""

from datetime import datetime

from kubefort.kubeadm.upgrades import max_unavailable_count
from kubefort.model.operations.reboot import RebootArguments, gate_settings, suspends_schedule
from kubefort.model.settings import windows
from kubefort.model.settings.cluster import CONTROL_PLANE, RebootSchedule

from kubefort_coordinator.core import clocks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.reboot.records import state_of
from kubefort_coordinator.lifecycle.rollout import node_zones, unattended
from kubefort_coordinator.lifecycle.rollout.order import rollout_order
from kubefort_coordinator.lifecycle.rollout.rules.zones import Zones


async def due(coordinator: Coordinator) -> RebootArguments | None:
    """Return the next batch if a window is open by every clock, no operation runs and the cluster is healthy.

    Raises Unavailable.
    """
    record = coordinator.records.cluster()
    if record is None or not record.bootstrapped:
        return None
    if record.upgrade is not None and not record.upgrade.done:
        return None

    schedule = record.cluster.reboot_schedule
    now = datetime.fromtimestamp(coordinator.clock())
    window_start = windows.opened(map(windows.parse, schedule.windows), now)
    if window_start is None:
        return None
    operations = [operation.state for operation in coordinator.records.operations()]
    if any(operation.status == "running" for operation in operations) or suspends_schedule(operations):
        return None

    # The hosts that were handled longest ago go first, because a window may be too short for all.
    members = sorted(coordinator.hosts.members(), key=lambda host: state_of(host).ended)
    waiting = []
    for host in members:
        was_handled_in_window = state_of(host).ended >= window_start.timestamp()
        if not was_handled_in_window and (schedule.update or _needs_reboot(coordinator, host)):
            waiting.append(host.name)
    if not waiting or clocks.compare(coordinator).differ:
        return None
    if not await unattended.is_healthy(coordinator):
        return None
    await node_zones.refresh(coordinator)
    handled = [host.name for host in members if state_of(host).ended >= window_start.timestamp()]
    return _next_batch(coordinator, schedule, waiting, handled)


def _next_batch(
    coordinator: Coordinator, schedule: RebootSchedule, waiting: list[str], handled: list[str]
) -> RebootArguments:
    """Return the arguments for the first of the `waiting` hosts: one control-plane host, or a batch of workers.

    `handled` are the hosts that this window has handled, the latest one last.
    """
    hosts = rollout_order(coordinator, waiting)
    workers = {host.name for host in coordinator.hosts.members() if host.role != CONTROL_PLANE}
    batch = hosts[:1]
    batch_size = 1
    if hosts[0] in workers:
        batch_size = max_unavailable_count(str(schedule.max_unavailable), len(workers))
        zones = Zones(node_zones.around(coordinator, hosts))
        handled_workers = [name for name in handled if name in workers]
        # The zone that the last batch has begun is finished first.
        begun_zone = zones.of(handled_workers[-1]) if handled_workers else None
        in_begun_zone = [name for name in hosts if zones.of(name) == begun_zone]
        batch = zones.batches([in_begun_zone or zones.in_order(hosts)], batch_size, batch_size)[0]
    return RebootArguments(
        hosts=batch,
        if_required=True,
        update=schedule.update,
        scheduled=True,
        timeout_s=schedule.reboot_timeout_minutes * 60.0,
        max_unavailable=str(batch_size),
        gate=gate_settings(schedule),
    )


def _needs_reboot(coordinator: Coordinator, host: HostRecord) -> bool:
    """Return whether the host asks for a reboot, for a reason that it did not have right after its last one."""
    status = coordinator.sessions.session(host.name).status
    return status is not None and bool(status.reboot_required) and not state_of(host).is_unresolved(status)
