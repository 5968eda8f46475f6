"""What the shutdown of the cluster adds to the core."""

from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any

from kubefort.model import document
from kubefort.model.hosts import cluster_shutdown
from kubefort.v1 import control_pb2 as wire

from kubefort_coordinator.core.api.authorization import CALLER
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.features.shutdown import sequence


class Shutdown(Feature):
    controllers = (sequence.ShutdownSequence,)

    def calls(self, coordinator: Coordinator, runner: Runner) -> Mapping[str, Callable[..., Any]]:
        async def shut_down(
            request: wire.ShutDownClusterRequest, context: Any
        ) -> AsyncIterator[wire.ShutDownClusterResponse]:
            countdown = cluster_shutdown.countdown(request.seconds, request.left_s, now=coordinator.monotonic())
            if request.dry_run:
                yield wire.ShutDownClusterResponse(operation=document.encode(sequence.plan(coordinator, countdown)))
                return
            coordinator.shutdown.begin(countdown, f"operator/{CALLER.get().name}")
            async for state in sequence.watch(coordinator):
                yield wire.ShutDownClusterResponse(operation=document.encode(state))

        return {"ShutDownCluster": shut_down}
