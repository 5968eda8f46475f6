"""What `kfctl apply` adds to the core."""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from kubefort.model import document
from kubefort.v1 import control_pb2 as wire

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.core.util import off_loop
from kubefort_coordinator.lifecycle.apply import node_drift, planner, view, viewer_plan


class Apply(Feature):
    planners = (planner.PLANNER,)

    def calls(self, coordinator: Coordinator, runner: Runner) -> Mapping[str, Callable[..., Any]]:
        async def get_cluster_file(request: wire.GetClusterFileRequest, context: Any) -> wire.GetClusterFileResponse:
            return wire.GetClusterFileResponse(file=msgspec.json.encode(view.of_cluster(coordinator)))

        async def compare(request: wire.CompareClusterFileRequest, context: Any) -> wire.CompareClusterFileResponse:
            await node_drift.refresh(coordinator)
            plan = await off_loop.run(lambda: viewer_plan.plan(request.content, request.name, coordinator))
            return wire.CompareClusterFileResponse(plan=document.encode(plan))

        return {"GetClusterFile": get_cluster_file, "CompareClusterFile": compare}
