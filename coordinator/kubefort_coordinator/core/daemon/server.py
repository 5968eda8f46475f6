"""The coordinator's two gRPC servers: enrolment (server-side TLS) and fleet (mutual TLS)."""

import asyncio
from collections.abc import Collection
from functools import partial
from typing import NamedTuple

import grpc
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
from kubefort_coordinator.core.api.operator_binding import OperatorBinding
from kubefort_coordinator.core.api.transport.limits import KIB, MIB, Limits
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.daemon import scheduler
from kubefort_coordinator.core.daemon.port import GrpcPort
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.feature import installed_features, operation_types
from kubefort_coordinator.core.util import memory

LOG = log.get("server")


class _TlsFiles(NamedTuple):
    """What a TLS server needs, in PEM."""

    key: bytes
    chain: bytes
    trusted_cas: bytes

    def for_grpc(self) -> grpc.ServerCertificateConfiguration:
        return grpc.ssl_server_certificate_configuration([(self.key, self.chain)], self.trusted_cas)


class ServerCertificate:
    """The certificate of both ports. It lasts as long as the fleet CA.

    It is reissued for a new address, and at each step of a rotation of that CA.
    """

    def __init__(self) -> None:
        self._issued_for: tuple[str, str] | None = None
        self._current = _TlsFiles(b"", b"", b"")

    def refresh(self, coordinator: Coordinator) -> None:
        """Issue the certificate, unless it is current."""
        trusted_cas = coordinator.pki.fleet_bundle
        address = coordinator.records.settings().address
        if (trusted_cas, address) != self._issued_for:
            key, chain = coordinator.pki.server(address)
            self._issued_for = (trusted_cas, address)
            self._current = _TlsFiles(key.encode(), chain.encode(), trusted_cas.encode())

    def credentials(self, *, mutual: bool) -> grpc.ServerCredentials:
        """Return one port's credentials, which follow each `refresh`. With `mutual`, clients need a certificate."""
        in_use = self._current

        def fetch_if_changed() -> grpc.ServerCertificateConfiguration | None:
            # gRPC calls this on its own thread for every handshake, so it must not use the store.
            nonlocal in_use
            if in_use is self._current:
                return None
            in_use = self._current
            return in_use.for_grpc()

        return grpc.dynamic_ssl_server_credentials(in_use.for_grpc(), fetch_if_changed, mutual)  # type: ignore[arg-type]


class Reissuer(Controller):
    """Refreshes the server certificate after every change."""

    name = "server-certificate"
    interval_s = 0.0
    essential = True

    async def check(self) -> None:
        self._changes_seen = self._coordinator.changed.count
        self._coordinator.memory(ServerCertificate).refresh(self._coordinator)

    async def idle(self) -> None:
        await self._coordinator.changed.wait(self._changes_seen)


CONTROLLERS: tuple[type[Controller], ...] = (Reissuer, scheduler.Scheduler, OperatorBinding)
"""The controllers of the core."""


class Server:
    """Serves a coordinator and runs its operations. For port 0, the port that the kernel picks is written back."""

    def __init__(self, coordinator: Coordinator, limits: Limits | None = None) -> None:
        self._coordinator = coordinator
        self._loops: list[asyncio.Task[None]] = []

        features = installed_features(coordinator)
        self.runner = Runner(coordinator, operation_types(features))
        controllers = list(CONTROLLERS)
        for installed in features:
            controllers += installed.controllers
        self.controllers = {controller.name: controller for controller in controllers}

        authorization = AuthorizationInterceptor(coordinator.records, Auditor(coordinator))
        self.rpcs = authorization.counts
        limits = limits or Limits()
        self._enrolment = GrpcPort(coordinator.records, (authorization,), limits, streams=4, message_bytes=64 * KIB)
        self._fleet = GrpcPort(
            coordinator.records,
            (authorization,),
            limits,
            streams=64,
            message_bytes=16 * MIB,
            turned_away=partial(contested.turned_away, coordinator),
        )

        add_EnrolmentServiceServicer_to_server(Enrolment(coordinator, self.runner), self._enrolment.server)
        add_FleetServiceServicer_to_server(Fleet(coordinator, self.runner), self._fleet.server)
        control = Control(coordinator, self.runner)  # type: ignore[abstract]  # features answer the remaining RPCs
        add_ControlServiceServicer_to_server(control, self._fleet.server)

    async def start(self, listen: str = "[::]", controllers: Collection[str] | None = None) -> None:
        """Listen on both ports, and start the runner and the controllers. Raises KubefortError if a port is in use.

        If `controllers` names some, only those and the essential ones start.
        """
        coordinator = self._coordinator
        self._bind_ports(listen)

        coordinator.bundles.recover()
        feature.notice(coordinator, hooks.ServerStarts())
        memory.expect_hosts(len(coordinator.records.hosts()))
        coordinator.publisher.publish()

        await self._enrolment.start()
        await self._fleet.start()
        self._loops = [asyncio.create_task(coordinator.shutdown.suspending(self.runner.run))]
        for name, controller in self.controllers.items():
            if controller.essential or controllers is None or name in controllers:
                self.start_controller(name)
        LOG.info("listening", enrolment=coordinator.enrolment_port, fleet=coordinator.fleet_port)

    def _bind_ports(self, listen: str) -> None:
        coordinator = self._coordinator
        certificate = coordinator.memory(ServerCertificate)
        certificate.refresh(coordinator)
        server_only = certificate.credentials(mutual=False)
        mutual = certificate.credentials(mutual=True)
        is_worker = coordinator.pacing.is_worker_address
        coordinator.enrolment_port = self._enrolment.bind(listen, coordinator.enrolment_port, server_only, is_worker)
        coordinator.fleet_port = self._fleet.bind(listen, coordinator.fleet_port, mutual, is_worker)

    def start_controller(self, name: str) -> None:
        """Run a controller until the server stops. Only an essential one runs during a shutdown of the cluster."""
        controller_type = self.controllers[name]

        async def run() -> None:
            await controller_type(self._coordinator, self.runner).run()

        work = run() if controller_type.essential else self._coordinator.shutdown.suspending(run)
        self._loops.append(asyncio.create_task(work))

    def connections(self) -> dict[str, int]:
        """Return the number of open connections of each port, after `start`."""
        return {"enrolment": len(self._enrolment.listener.connections), "fleet": len(self._fleet.listener.connections)}

    async def wait(self) -> None:
        """Wait until the runner fails, and raise its error. The failure of a controller's check does not end it."""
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
        # The store of a coordinator that runs without a leader is discarded, so the entries must not move into it.
        if not self._coordinator.shutdown.leaderless:
            self._coordinator.audit.flush()
