"""What the schedules for reboots and for patches share: when they may start, and what they may do to pods."""

from kubefort.model.operations.operation import UpgradeArguments
from kubefort.model.operations.reboot import drain_settings, gate_settings
from kubefort.model.settings.cluster import Cluster
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HealthBaseline
from kubefort_coordinator.lifecycle.hosts import host_health
from kubefort_coordinator.lifecycle.rollout import health_gates


async def is_healthy(coordinator: Coordinator) -> bool:
    """Return whether every host is healthy and unpaused, and the gates that the schedule does not ignore pass."""
    for host in coordinator.hosts.members():
        if coordinator.hosts.is_paused(host.name) or host_health.health_blocker(coordinator, host.name):
            return False

    ignored_gates = coordinator.records.require_cluster().cluster.reboot_schedule.ignore_gates
    blockers = []
    for name, check in health_gates.CONDITIONS.items():
        if name not in ignored_gates:
            # An empty baseline tolerates no existing problem.
            blockers.append(await check(coordinator, HealthBaseline()))
    return not any(blockers)


def with_consent(arguments: UpgradeArguments, cluster: Cluster) -> UpgradeArguments:
    """Return an upgrade with the drains, the gates and the windows that these settings give a scheduled one."""
    gate = gate_settings(cluster.reboot_schedule)
    # Keep the workloads that the arguments ignore, because a resume may have added some.
    ignored = dict.fromkeys((*arguments.gate.ignored_workloads, *gate.ignored_workloads))
    gate = replace(gate, ignored_workloads=tuple(ignored), windows=cluster.patches.windows)
    return replace(arguments, drain=drain_settings(cluster.reboot_schedule), gate=gate)
