"""What the operations on one node add to the core."""

import asyncio
from collections.abc import Collection, Sequence

from kubefort.model.operations.operation import Loss
from kubefort.model.reports.health import Finding

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.nodes import blockers, drain, labels, left_cordoned
from kubefort_coordinator.lifecycle.objects import writes


class Nodes(Feature):
    operations = (drain.DRAIN, drain.CORDON, drain.UNCORDON, labels.OPERATION_TYPE)
    controllers = (drain.FailedDrains,)

    async def findings(self, coordinator: Coordinator, hosts: Collection[str]) -> Sequence[Finding]:
        return await left_cordoned.problems(coordinator, hosts)

    async def prepare(self, coordinator: Coordinator, step: hooks.Step) -> str | None:
        if isinstance(step, hooks.PlannedDrain):
            return await blockers.await_admission(coordinator, step)
        return None

    async def blockers(self, coordinator: Coordinator, drain: hooks.PlannedDrain) -> Sequence[str | Loss]:
        of_cordons, of_pods = await asyncio.gather(
            writes.cordon_warnings(coordinator, drain), blockers.for_plan(coordinator, drain)
        )
        return [*of_cordons, *of_pods]
