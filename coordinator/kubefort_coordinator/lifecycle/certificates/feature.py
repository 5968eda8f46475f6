"""What renewals and rotations add to the core."""

from collections.abc import Collection, Sequence

from kubefort.model.reports.health import Finding

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.certificates import clock, import_signed, renew, rotate, rotate_fleet_ca


class Certificates(Feature):
    operations = (
        renew.OPERATION_TYPE,
        rotate.OPERATION_TYPE,
        rotate_fleet_ca.OPERATION_TYPE,
        import_signed.OPERATION_TYPE,
    )
    controllers = (clock.Clock,)

    async def findings(self, coordinator: Coordinator, hosts: Collection[str]) -> Sequence[Finding]:
        return (*rotate.report_unfinished(coordinator), *clock.restarts_due(coordinator))
