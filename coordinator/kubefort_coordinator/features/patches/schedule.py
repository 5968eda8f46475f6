"""Decide whether the schedule starts the upgrade to a patch release now."""

from datetime import datetime

from kubefort.errors import InvalidInput, Refused
from kubefort.model.operations.operation import Loss, UpgradeArguments
from kubefort.model.settings import windows
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core import clocks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util import off_loop
from kubefort_coordinator.features.patches import records, rules
from kubefort_coordinator.features.patches.records import PatchRefusal
from kubefort_coordinator.lifecycle.component_upgrade import multi_minor
from kubefort_coordinator.lifecycle.rollout import node_zones, unattended
from kubefort_coordinator.lifecycle.upgrade import operation as upgrade

_NEEDS_CONSENT = {
    "emptydir": "would lose emptyDir data (allow that with rebootSchedule.deleteEmptydirData)",
    "downtime": "would have no ready pod (allow that with rebootSchedule.ignoreWorkloads)",
}
_LOSSES_SHOWN = 3


async def due(coordinator: Coordinator) -> UpgradeArguments | None:
    """Return the upgrade if its time has come, the cluster is healthy, and its plan asks nothing of an operator.

    Raises Unavailable.
    """
    arguments = _scheduled_now(coordinator)
    if arguments is None or not await unattended.is_healthy(coordinator):
        return None
    await node_zones.refresh(coordinator)
    reason = await _plan_blocker(coordinator, arguments)
    refusal = PatchRefusal(arguments.version, coordinator.clock(), reason) if reason else None
    records.save(coordinator.records, replace(records.load(coordinator.records), refusal=refusal))
    # While the plan was made, the window may have closed, or an operator may have changed or started something.
    return arguments if _scheduled_now(coordinator) == arguments else None


def _scheduled_now(coordinator: Coordinator) -> UpgradeArguments | None:
    """Return the upgrade if a patch is ready, a window is open by every clock, and no operation runs."""
    cluster_record = coordinator.records.cluster()
    if cluster_record is None or not cluster_record.bootstrapped:
        return None
    cluster = cluster_record.cluster
    record = records.load(coordinator.records)
    version = rules.next_patch(record, cluster)
    if version is None or not coordinator.bundles.has(version):
        return None
    now = coordinator.clock()
    if rules.remaining_delay(record, cluster, version, now) or rules.was_just_refused(record, version, now):
        return None
    if windows.opened(map(windows.parse, cluster.patches.windows), datetime.fromtimestamp(now)) is None:
        return None
    operations = [operation.state for operation in coordinator.records.operations()]
    if coordinator.records.running() or rules.suspension(version, cluster_record.upgrade, operations):
        return None
    if clocks.compare(coordinator).differ:
        return None
    arguments = UpgradeArguments(version, max_unavailable=str(cluster.reboot_schedule.max_unavailable))
    return unattended.with_consent(arguments, cluster)


async def _plan_blocker(coordinator: Coordinator, arguments: UpgradeArguments) -> str | None:
    """Make the plan that `kfctl upgrade apply` would show. Return why it is refused or needs consent, or None."""
    try:
        plan = await off_loop.run(lambda: multi_minor.plan(arguments, coordinator))
    except (Refused, InvalidInput) as error:
        return error.message
    for step in plan.etcd_steps:
        if step.asks:
            return f"only an operator can agree to this step: {step}"

    # Only a plan for an operator lists its losses as such.
    for_operator = replace(arguments, drain=replace(arguments.drain, scheduled=False))
    losses = [line for line in await upgrade.live_warnings(for_operator, coordinator) if isinstance(line, Loss)]
    reasons = [f"{loss.message} {_NEEDS_CONSENT.get(loss.kind, '')}".rstrip() for loss in losses]
    return format_names(reasons, _LOSSES_SHOWN) or None
