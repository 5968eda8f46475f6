"""What reboots add to the core."""

from collections.abc import Sequence

from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import HostOverview, Overview
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.features.reboot import daemon_pods, operation
from kubefort_coordinator.features.reboot.problems import of_cluster, of_host, required_reboots
from kubefort_coordinator.features.reboot.schedule import due


class Reboots(Feature):
    operations = (operation.OPERATION_TYPE,)
    schedule = {operation.OPERATION_TYPE.name: due}
    controllers = (daemon_pods.DaemonPodsAfterBoot,)
    disconnecting_phases = (operation.RebootNodes.name,)

    def describe_cluster(self, coordinator: Coordinator, overview: Overview) -> Overview:
        problems = of_cluster(overview, required_reboots(coordinator))
        return replace(overview, findings=(*(overview.findings or ()), *problems))

    def examine_host(self, host: HostOverview, now: float, problems: Sequence[Finding]) -> Sequence[Finding]:
        return [*problems, *of_host(host)]
