"""What patch releases add to the core."""

from kubefort.model.reports.overview import Overview
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.features.patches import problems, records
from kubefort_coordinator.features.patches.controller import PatchReleases
from kubefort_coordinator.features.patches.schedule import due
from kubefort_coordinator.lifecycle.upgrade import operation as upgrade


class Patches(Feature):
    schedule = {upgrade.OPERATION_TYPE.name: due}
    controllers = (PatchReleases,)

    def describe_cluster(self, coordinator: Coordinator, overview: Overview) -> Overview:
        cluster_record = coordinator.records.cluster()
        if cluster_record is None:
            return overview
        about_patches = problems.of_cluster(records.load(coordinator.records), cluster_record, overview)
        return replace(overview, findings=(*(overview.findings or ()), *about_patches))
