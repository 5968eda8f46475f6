"""What reboots add to the core."""

from collections.abc import Mapping, Sequence
from typing import Any

from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import HostOverview, Overview
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.core.hooks import Absence
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.reboot import daemon_pods, operation
from kubefort_coordinator.features.reboot.problems import of_cluster, of_host, required_reboots
from kubefort_coordinator.features.reboot.records import REBOOT
from kubefort_coordinator.features.reboot.schedule import due


class Reboots(Feature):
    operations = (operation.OPERATION_TYPE,)
    schedule = {operation.OPERATION_TYPE.name: due}
    controllers = (daemon_pods.DaemonPodsAfterBoot,)
    disconnecting_phases = (operation.RebootNodes.name,)

    def absence(self, host: HostRecord, known: Absence) -> Absence:
        step = REBOOT.of(host).step
        return known if step in ("pending", "done") else known._replace(reboot_step=step)

    def describe_hosts(self, coordinator: Coordinator, hosts: Sequence[HostRecord]) -> Mapping[str, Mapping[str, Any]]:
        return {
            host.name: {"reboot_unresolved": True}
            for host in hosts
            if REBOOT.of(host).is_unresolved(coordinator.sessions.session(host.name).status)
        }

    def describe_cluster(self, coordinator: Coordinator, overview: Overview) -> Overview:
        problems = of_cluster(overview, required_reboots(coordinator))
        return replace(overview, findings=(*(overview.findings or ()), *problems))

    def examine_host(self, host: HostOverview, now: float, problems: Sequence[Finding]) -> Sequence[Finding]:
        return [*problems, *of_host(host)]
