"""What the hand-back adds to the core."""

from kubefort import findings
from kubefort.model.reports.overview import Overview
from msgspec.structs import replace

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.features.hand_back import operation


class HandBack(Feature):
    operations = (operation.OPERATION_TYPE,)

    async def prepare(self, coordinator: Coordinator, step: hooks.Step) -> str | None:
        """Start nothing unattended in a cluster that Kubefort manages only in part."""
        if not isinstance(step, hooks.StartScheduled):
            return None
        is_running = any(running.state.kind == operation.NAME for running in coordinator.records.running())
        if is_running or any(host.hand_back for host in coordinator.records.hosts()):
            return "the hand-back to finish"
        return None

    def describe_cluster(self, coordinator: Coordinator, overview: Overview) -> Overview:
        """Say why there is no cluster, because `kfctl init` would be the wrong advice on a host that runs one."""
        succeeded = [state.kind for state in overview.operations if state.status == "succeeded"]
        if overview.cluster is not None or succeeded[-1:] != [operation.NAME]:
            return overview
        return replace(overview, findings=(*(overview.findings or ()), findings.HANDED_BACK.report()))
