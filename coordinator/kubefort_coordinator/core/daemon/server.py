"""The coordinator's two gRPC servers: enrolment (server-side TLS) and fleet (mutual TLS)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from functools import partial

from kubefort.system import log
from kubefort.v1.control_pb2_grpc import add_ControlServiceServicer_to_server
from kubefort.v1.fleet_pb2_grpc import add_EnrolmentServiceServicer_to_server, add_FleetServiceServicer_to_server

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.api import contested
from kubefort_coordinator.core.api.auditing import Auditor
from kubefort_coordinator.core.api.authorization import AuthorizationInterceptor
from kubefort_coordinator.core.api.control import Control
from kubefort_coordinator.core.api.enrolment import Enrolment
from kubefort_coordinator.core.api.fleet import Fleet
from kubefort_coordinator.core.api.transport.limits import KIB, MIB, Limits
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.daemon import scheduler
from kubefort_coordinator.core.daemon.port import Port
from kubefort_coordinator.core.daemon.server_certificate import ServerCertificate
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.feature import Controller
from kubefort_coordinator.core.operations.registry import operation_types
from kubefort_coordinator.core.phases import cordon
from kubefort_coordinator.core.util import memory

LOG = log.get("server")

CONTROLLERS: Mapping[str, Controller] = {
    "scheduler": lambda coordinator, runner: scheduler.run(coordinator, runner),
    "cordons": lambda coordinator, _: cordon.run(coordinator),
}
"""The controllers of the core."""


class Server:
    """Serves a coordinator and runs its operations. For port 0, the port that the kernel picks is written back."""

    def __init__(self, coordinator: Coordinator, limits: Limits | None = None) -> None:
        self._coordinator = coordinator
        self.runner = Runner(coordinator, operation_types(coordinator.features))
        self.controllers = {**CONTROLLERS}
        for each in coordinator.features:
            self.controllers |= each.controllers
        gate = AuthorizationInterceptor(coordinator.records, Auditor(coordinator))
        self.rpcs = gate.counts
        limits = limits or Limits()
        self._enrolment = Port(coordinator.records, (gate,), limits, streams=4, message_bytes=64 * KIB)
        self._fleet = Port(
            coordinator.records,
            (gate,),
            limits,
            streams=64,
            message_bytes=16 * MIB,
            turned_away=partial(contested.turned_away, coordinator),
        )
        add_EnrolmentServiceServicer_to_server(Enrolment(coordinator, self.runner), self._enrolment.server)
        add_FleetServiceServicer_to_server(Fleet(coordinator, self.runner), self._fleet.server)
        control = Control(coordinator, self.runner)  # type: ignore[abstract]  # features answer the remaining RPCs
        add_ControlServiceServicer_to_server(control, self._fleet.server)
        self._loops: list[asyncio.Task[None]] = []

    async def start(self, listen: str = "[::]", controllers: Iterable[str] | None = None) -> None:
        """Listen on both ports, and start the runner and these controllers (default: all).

        Raises KubefortError if a port is in use.
        """
        coordinator = self._coordinator
        certificate = ServerCertificate(coordinator)
        server_only = certificate.credentials(mutual=False)
        mutual = certificate.credentials(mutual=True)
        is_worker = coordinator.pacing.is_worker_address
        coordinator.enrolment_port = self._enrolment.bind(listen, coordinator.enrolment_port, server_only, is_worker)
        coordinator.fleet_port = self._fleet.bind(listen, coordinator.fleet_port, mutual, is_worker)
        coordinator.bundles.recover()
        feature.notice(coordinator, hooks.ServerStarts())
        memory.expect_hosts(len(coordinator.records.hosts()))
        coordinator.publisher.publish()
        await self._enrolment.start()
        await self._fleet.start()
        of_features = (loop for each in coordinator.features for loop in each.loops(coordinator))
        loops = (coordinator.shutdown.suspending(self.runner.run), certificate.run(), *of_features)
        self._loops = [*map(asyncio.create_task, loops)]
        for name in self.controllers if controllers is None else controllers:
            self.start_controller(name)
        LOG.info("listening", enrolment=coordinator.enrolment_port, fleet=coordinator.fleet_port)

    def start_controller(self, name: str) -> None:
        """Run a controller until the server stops, except during a shutdown of the cluster."""
        controller = partial(self.controllers[name], self._coordinator, self.runner)
        self._loops.append(asyncio.create_task(self._coordinator.shutdown.suspending(controller)))

    def connections(self) -> dict[str, int]:
        """Return the number of open connections of each port, after `start`."""
        return {"enrolment": len(self._enrolment.listener.connections), "fleet": len(self._fleet.listener.connections)}

    async def wait(self) -> None:
        """Wait until the runner or another background loop fails, and raise its error."""
        if self._loops:
            done, _ = await asyncio.wait(self._loops, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()

    async def stop(self) -> None:
        """Close streams and listeners. A running operation stays in the journal and resumes at the next start."""
        for task in self._loops:
            task.cancel()
        if self._loops:
            await asyncio.wait(self._loops)
        await asyncio.gather(self._enrolment.stop(), self._fleet.stop())
        if not self._coordinator.shutdown.leaderless:  # its store is discarded, and the entries must not be
            self._coordinator.audit.flush()
