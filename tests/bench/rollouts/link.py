"""The connection of a simulated agent to the real coordinator."""

import asyncio
import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import grpc.aio
from kubefort import __version__
from kubefort.kubeadm.certificates import CA_COMMON_NAMES, CA_FILES
from kubefort.model import document
from kubefort.model.hosts import connectivity
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import CertificateState, Facts, NodeStatus
from kubefort.model.network.routes import decode_update
from kubefort.model.reports.health import HostHealth
from kubefort.pki.ca import key_id
from kubefort.v1 import fleet_pb2 as wire
from kubefort_coordinator.core.util import background
from msgspec.structs import replace

from tests.bench.rollouts.control_plane import NETWORK
from tests.support.coordinator.loopback import LONG, Machine


@dataclass
class LinkedHost(Machine):
    """A host that reports each spec as applied at once, and passes every check.

    Attributes:
        on_spec: Gets each spec and the status for it, and returns the status to report.
        failing_steps: The steps of a connectivity check that fail if this host is at either end.
    """

    on_spec: Callable[[NodeSpec, NodeStatus], NodeStatus] = lambda spec, status: status
    failing_steps: set[str] = field(default_factory=set)
    _outbox: asyncio.Queue[wire.ConnectRequest] = field(default_factory=asyncio.Queue)

    @property
    def facts(self) -> Facts:
        return replace(super().facts, networks=(NETWORK,))

    def start(self) -> None:
        """Connect, and connect again whenever the stream breaks."""
        self._task = asyncio.create_task(self._stay_connected())

    async def stop(self) -> None:
        self._task.cancel()
        await asyncio.wait({self._task})
        session = self.loopback.coordinator.sessions.session(self.name)
        await self.loopback.until(lambda: not session.connections)

    def report(self, status: NodeStatus) -> None:
        """Send a status. It is lost if the host is not connected."""
        self._outbox.put_nowait(wire.ConnectRequest(status=document.encode(status)))

    async def _stay_connected(self) -> None:
        while True:
            with contextlib.suppress(grpc.aio.AioRpcError):
                async with self.stub() as stub:
                    await self._follow(stub)
            await asyncio.sleep(0.02)

    async def _follow(self, stub: Any) -> None:
        self._outbox = outbox = asyncio.Queue()
        hello = wire.Hello(version=__version__, protocol=1, time=time.time(), machine_id=self.facts.machine_id)
        outbox.put_nowait(wire.ConnectRequest(hello=hello))

        async def requests() -> Any:
            while True:
                yield await outbox.get()

        async for message in stub.Connect(requests()):
            await self._handle(stub, message)

    async def _handle(self, stub: Any, message: wire.ConnectResponse) -> None:
        match message.WhichOneof("message"):
            case "spec":
                spec = document.decode(message.spec, NodeSpec, "spec")
                status = NodeStatus(spec.generation, True, self.facts, preflight=(), certificates=self._certificates())
                self.report(self.on_spec(spec, status))
            case "routes":
                self._outbox.put_nowait(wire.ConnectRequest(routes_applied=decode_update(message.routes).version))
            case "checks":
                await stub.ReportChecks(wire.ReportChecksRequest(id=message.checks.id, checks=b"[]"), timeout=LONG)
            case "health":
                report = wire.ReportHealthRequest(id=message.health.id)
                if message.health.connectivity:
                    report.connectivity = document.encode(self._try_connections(message.health.connectivity))
                else:
                    report.health = document.encode(HostHealth())
                await stub.ReportHealth(report, timeout=LONG)
            case "hold":
                background.start(_hold(stub, message.hold.id))

    def _try_connections(self, encoded: bytes) -> connectivity.ConnectivityAnswer:
        failing_steps = {host.name: host.failing_steps for host in self.loopback.hosts}
        failures = []
        for target in document.decode(encoded, connectivity.ConnectivityRequest, "request").targets:
            if target.step in self.failing_steps | failing_steps.get(target.node, set()):
                failures.append(connectivity.Failure(target.step, target.node, "no response"))
        return connectivity.ConnectivityAnswer(connectivity.HOST_PORTS[0], tuple(failures))

    def _certificates(self) -> tuple[CertificateState, ...]:
        """Return a fresh certificate of each CA."""
        coordinator, now = self.loopback.coordinator, time.time()
        if not (coordinator.directory / "pki/cluster").exists():
            return ()
        signers = {name: coordinator.credentials.ca(name, self.name).certificate for name in CA_FILES}
        return tuple(
            CertificateState(name, CA_COMMON_NAMES[name], key_id(signer), now, now + 1e7)
            for name, signer in signers.items()
        )


async def _hold(stub: Any, id: str) -> None:
    """Confirm a pause of etcd's traffic. The call returns when the pause is over."""
    with contextlib.suppress(grpc.aio.AioRpcError):
        await stub.Holding(wire.HoldingRequest(id=id), timeout=LONG)
