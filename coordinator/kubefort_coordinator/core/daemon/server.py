"""The coordinator's two gRPC servers: enrolment (server-side TLS) and fleet (mutual TLS)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping
from functools import partial

from kubefort.system import log
from kubefort.v1.control_pb2_grpc import add_ControlServiceServicer_to_server
from kubefort.v1.fleet_pb2_grpc import add_EnrolmentServiceServicer_to_server, add_FleetServiceServicer_to_server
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
from kubefort_coordinator.core.operations.registry import OPERATION_TYPES, interruption
from kubefort_coordinator.core.operations.upgrade import kube_proxy_gc
from kubefort_coordinator.core.phases import cordon
from kubefort_coordinator.core.util import memory
from kubefort_coordinator.features.address_changes import controller as host_addresses
from kubefort_coordinator.features.backups import snapshots
from kubefort_coordinator.features.certificates import clock
from kubefort_coordinator.features.deleted_nodes import controller as deleted_nodes
from kubefort_coordinator.features.health import applications
from kubefort_coordinator.features.host_failure import cluster_dns, dead_hosts
from kubefort_coordinator.features.nodes import drain
from kubefort_coordinator.features.power import controller as power
from kubefort_coordinator.features.power import returned_hosts
from kubefort_coordinator.features.power import view as power_view
from kubefort_coordinator.features.reboot import shutdown_pods
from kubefort_coordinator.features.replication import replicas
from kubefort_coordinator.features.service_addresses import controller as service_addresses
from kubefort_coordinator.features.shutdown import sequence as shutdown

LOG = log.get("server")

CONTROLLERS: Mapping[str, Callable[[Coordinator, Runner], Coroutine[None, None, None]]] = {
    "scheduler": lambda coordinator, runner: scheduler.run(coordinator, runner),
    "cordons": lambda coordinator, _: cordon.run(coordinator),
    "failed-drains": lambda coordinator, _: drain.watch_failed(coordinator),
    "kube-proxy-pods": lambda coordinator, _: kube_proxy_gc.run(coordinator),
    "shutdown-pods": lambda coordinator, _: shutdown_pods.run(coordinator),
    "service-addresses": lambda coordinator, _: service_addresses.run(coordinator),
    "host-addresses": lambda coordinator, _: host_addresses.run(coordinator),
    "returned-hosts": lambda coordinator, _: returned_hosts.run(coordinator),
    "replicas": lambda coordinator, _: replicas.Controller(coordinator).run(),
    "cluster-dns": lambda coordinator, _: cluster_dns.Controller(coordinator).run(),
    "dead-hosts": lambda coordinator, _: dead_hosts.Controller(coordinator).run(),
    "deleted-nodes": lambda coordinator, _: deleted_nodes.Controller(coordinator).run(),
    "applications": lambda coordinator, _: applications.Controller(coordinator).run(),
    "clock": lambda coordinator, _: clock.run(coordinator),
    "power": lambda coordinator, runner: power.Controller(coordinator, runner).run(),
    "power-readings": lambda coordinator, _: power_view.poll(coordinator),
}
"""The loops that act without a request. Each runs until it is cancelled."""


class Server:
    """Serves a coordinator and runs its operations. For port 0, the port that the kernel picks is written back."""

    def __init__(self, coordinator: Coordinator, limits: Limits | None = None) -> None:
        self._coordinator = coordinator
        self.runner = Runner(coordinator, OPERATION_TYPES, interruption)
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
        add_ControlServiceServicer_to_server(Control(coordinator, self.runner), self._fleet.server)
        self._loops: list[asyncio.Task[None]] = []

    async def start(self, listen: str = "[::]", controllers: Iterable[str] = CONTROLLERS) -> None:
        """Listen on both ports, and start the runner and the controllers. Raises KubefortError if a port is in use."""
        coordinator = self._coordinator
        certificate = ServerCertificate(coordinator)
        server_only = certificate.credentials(mutual=False)
        mutual = certificate.credentials(mutual=True)
        is_worker = coordinator.pacing.is_worker_address
        coordinator.enrolment_port = self._enrolment.bind(listen, coordinator.enrolment_port, server_only, is_worker)
        coordinator.fleet_port = self._fleet.bind(listen, coordinator.fleet_port, mutual, is_worker)
        coordinator.bundles.recover()
        snapshots.clear(coordinator)
        memory.expect_hosts(len(coordinator.records.hosts()))
        coordinator.publisher.publish()
        await self._enrolment.start()
        await self._fleet.start()
        loops = (coordinator.shutdown.suspending(self.runner.run), certificate.run(), shutdown.run(coordinator))
        self._loops = [*map(asyncio.create_task, loops)]
        for name in controllers:
            self.start_controller(name)
        LOG.info("listening", enrolment=coordinator.enrolment_port, fleet=coordinator.fleet_port)

    def start_controller(self, name: str) -> None:
        """Run one of CONTROLLERS until the server stops, except during a shutdown of the cluster."""
        controller = partial(CONTROLLERS[name], self._coordinator, self.runner)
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
