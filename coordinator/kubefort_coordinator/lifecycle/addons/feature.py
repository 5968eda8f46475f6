"""What add-ons add to the core."""

from collections.abc import Iterable

from kubefort.model.operations.operation import BootstrapArguments
from kubefort.model.reports.overview import Overview
from msgspec.structs import replace

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.addons import charts, content, drift, own_objects
from kubefort_coordinator.lifecycle.addons.operations import OPERATION_TYPE, REPAIR
from kubefort_coordinator.lifecycle.addons.phases import install_phases


class Addons(Feature):
    operations = (OPERATION_TYPE, REPAIR)
    schedule = {REPAIR.name: drift.repair_due}

    def check(self, coordinator: Coordinator, request: hooks.Request) -> None:
        if not isinstance(request, BootstrapArguments):
            return
        for addon in request.cluster.all_addons:
            if not content.download_is_optional(coordinator, addon):
                charts.require_installable(coordinator, request.cluster, addon)

    def phases(self, coordinator: Coordinator, point: hooks.Point) -> Iterable[Phase]:
        return install_phases(point.cluster.all_addons) if isinstance(point, hooks.Install) else ()

    def notice(self, coordinator: Coordinator, event: hooks.Event) -> None:
        if isinstance(event, hooks.ObjectsInstalled):
            own_objects.remember(coordinator, map(own_objects.ref_of, event.objects))

    def describe_cluster(self, coordinator: Coordinator, overview: Overview) -> Overview:
        return replace(overview, addons=drift.overview(coordinator))
