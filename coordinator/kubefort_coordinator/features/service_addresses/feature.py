"""What Service addresses add to the core."""

from collections.abc import Iterable

from kubefort.model.operations.operation import BootstrapArguments
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import Overview
from msgspec.structs import replace

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.features.service_addresses import (
    controller,
    decision,
    holders,
    keys,
    pool,
)
from kubefort_coordinator.features.service_addresses.progress import ServiceProgress
from kubefort_coordinator.lifecycle.virtual_ip import rotate_key


class ServiceAddresses(Feature):
    operations = (pool.OPERATION_TYPE,)
    schedule = {rotate_key.OPERATION_TYPE.name: keys.due}
    controllers = (controller.Addresses,)

    def check(self, coordinator: Coordinator, request: hooks.Request) -> None:
        if isinstance(request, BootstrapArguments):
            decision.require_no_host_address(coordinator, request.cluster.service_load_balancer)

    def phases(self, coordinator: Coordinator, point: hooks.Point) -> Iterable[Phase]:
        match point:
            case hooks.AfterRelocation(cluster) if cluster.service_load_balancer:
                return (pool.UpdateServices(),)
            case hooks.RotateKeys(cluster) if cluster.service_load_balancer:
                return keys.AcceptServiceKey(), keys.SendServiceKey(), keys.DropServiceKey()
        return ()

    async def prepare(self, coordinator: Coordinator, step: hooks.Step) -> str | None:
        if isinstance(step, hooks.Evict):
            return holders.move_away(coordinator, step.host)
        return None

    def notice(self, coordinator: Coordinator, event: hooks.Event) -> None:
        if isinstance(event, hooks.HostRevoked | hooks.RestoreConfirmed):
            keys.mark_exposed(coordinator)

    def describe_cluster(self, coordinator: Coordinator, overview: Overview) -> Overview:
        return replace(
            overview, service_addresses=holders.overview(coordinator), service_problems=holders.problems(coordinator)
        )

    def service_problems(self, coordinator: Coordinator) -> Iterable[Finding]:
        return (*holders.faults(coordinator), *coordinator.memory(ServiceProgress).problems)
