"""Answer the coordinator's requests for a health check, and for a part in a connectivity check."""

import asyncio
import contextlib
from typing import TYPE_CHECKING

from kubefort.errors import KubefortError
from kubefort.model import bounds
from kubefort.model.document import decode
from kubefort.model.hosts.connectivity import ConnectivityRequest
from kubefort.v1 import fleet_pb2

from kubefort_agent.core.link.coordinator_client import CALL_TIMEOUT, translated
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.health.connectivity import Connectivity
from kubefort_agent.features.health.host_health import HealthWatcher
from kubefort_agent.system.loop_thread import LoopThread

if TYPE_CHECKING:
    from kubefort.v1.fleet_pb2_grpc import FleetServiceAsyncStub


class HealthResponder:
    def __init__(self, scope: Scope, watcher: HealthWatcher) -> None:
        self._scope = scope
        self._watcher = watcher
        self._thread = LoopThread("health-requests")
        self._connectivity = Connectivity(scope.host.for_thread(), scope.report.grace)

    async def answer(self, stub: FleetServiceAsyncStub, asked: fleet_pb2.CheckHealth) -> None:
        result = fleet_pb2.ReportHealthRequest(id=asked.id)
        if asked.connectivity:
            request = decode(asked.connectivity, ConnectivityRequest, "the request for a connectivity check")
            answer = await self._thread.run(self._connectivity.answer(self._scope.require_spec(), request))
            result.connectivity = bounds.encode(answer, bounds.MAX_ANSWER_BYTES)
        else:
            _, health = await asyncio.gather(_acknowledge(stub, asked.id), self._thread.run(self._watcher.check_now()))
            result.health = bounds.encode(health, bounds.MAX_ANSWER_BYTES)
        await stub.ReportHealth(result, timeout=CALL_TIMEOUT)


async def _acknowledge(stub: FleetServiceAsyncStub, id: str) -> None:
    """Show that the agent is alive, however long its check takes."""
    with contextlib.suppress(KubefortError), translated():
        await stub.ReportHealth(fleet_pb2.ReportHealthRequest(id=id, started=True), timeout=CALL_TIMEOUT)
