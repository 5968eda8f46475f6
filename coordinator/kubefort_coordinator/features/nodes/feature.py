"""What the operations on one node add to the core."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from kubefort.model.health import Problem

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.features.nodes import drain, labels, left_cordoned


class Nodes(Feature):
    operations = (drain.DRAIN, drain.CORDON, drain.UNCORDON, labels.OPERATION_TYPE)
    controllers = {"failed-drains": lambda coordinator, _: drain.watch_failed(coordinator)}

    async def findings(self, coordinator: Coordinator, hosts: Collection[str]) -> Sequence[Problem]:
        return await left_cordoned.problems(coordinator, hosts)
