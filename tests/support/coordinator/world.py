"""A coordinator on loopback with real TLS, and simulated agents that connect to it."""

import asyncio
import contextlib
import hashlib
import os
import socket
import sqlite3
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc.aio
from kubefort import __version__
from kubefort.errors import KubefortError
from kubefort.kubeadm.certificates import CA_COMMON_NAMES, CA_FILES
from kubefort.model import document
from kubefort.model.hosts import connectivity
from kubefort.model.hosts.cluster_shutdown import STEPS, Step
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import CertificateState, Check, Facts, NodeStatus, RuntimeStatus, ShutdownStatus
from kubefort.model.network.routes import RouteTable, RouteUpdate, decode_update, updated
from kubefort.model.reports.health import HostHealth
from kubefort.model.settings.keys import SECRETS
from kubefort.pki import identity
from kubefort.pki.ca import key_id
from kubefort.pki.identity import Identity
from kubefort.system import files
from kubefort.system.retry import within
from kubefort.v1 import control_pb2, fleet_pb2
from kubefort.v1.control_pb2_grpc import ControlServiceStub
from kubefort.v1.fleet_pb2_grpc import EnrolmentServiceStub, FleetServiceStub
from kubefort_coordinator.core.api.transport.limits import Limits
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.daemon.server import Server
from kubefort_coordinator.core.feature import Feature, install
from kubefort_coordinator.core.util import background
from kubefort_coordinator.features.registry import FEATURES
from kubefort_coordinator.main import setup

LONG = 120.0
POLL_S = 0.05
SPEC_DELAY_S = float(os.environ.get("TEST_SPEC_DELAY_S", "0.01"))
"""How long a spec takes to reach a host. Without a delay, a test that does not wait for it fails only under load."""


async def _hold(stub: Any, id: str) -> None:
    with contextlib.suppress(grpc.aio.AioRpcError):
        await stub.Holding(fleet_pb2.HoldingRequest(id=id), timeout=LONG)


@dataclass
class Host:
    """A simulated agent that reports every spec as converged immediately."""

    world: World
    name: str
    machine_id: str = ""
    address: str = "192.0.2.1"
    addresses: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()
    identity: Identity | None = None
    preflight: tuple[Check, ...] = ()
    runtime: RuntimeStatus | None = None
    product_uuid: str = ""
    clock: float = 0.0
    version: str = __version__
    protocol: int = 1
    architecture: str = ""
    generation: int = 0
    remembers: bool = False
    reports: bool = True
    health: HostHealth | None = field(default_factory=HostHealth)  # None: the agent does not answer
    fault: Callable[[NodeSpec, NodeStatus], NodeStatus] = lambda spec, status: status
    fails: set[str] = field(default_factory=set)  # the steps of a connectivity check that fail on this host
    sees: dict[str, str] = field(default_factory=dict)  # address → the result of a probe; others get no answer
    routes: RouteTable | None = None
    route_updates: list[RouteUpdate] = field(default_factory=list)
    secrets: dict[str, list[bytes]] | None = None  # name → every content that it had; None: the host fetches none
    specs: list[NodeSpec] = field(default_factory=list)
    orders: list[fleet_pb2.ShutDown] = field(default_factory=list)
    finishes: Step = "power-off"  # the last step of a shutdown that it gets through
    empty_tiers: tuple[Step, ...] = ()
    task: asyncio.Task[None] | None = None

    @property
    def facts(self) -> Facts:
        return Facts(
            hostname=self.name,
            machine_id=self.machine_id or f"machine-{self.name}",
            address=self.address,
            addresses=self.addresses,
            networks=self.networks,
            product_uuid=self.product_uuid,
            architecture=self.architecture,
            time=time.time() + self.clock,
        )

    async def enrol(
        self, token: str, pin: str = "", offset: float = 0.0, bare: bool = False
    ) -> fleet_pb2.EnrolResponse:
        """Enrol like `kfctl join`. A connected agent disconnects meanwhile."""
        connected = self.task is not None
        if self.task is not None:
            self.task.cancel()
            await asyncio.wait({self.task})
        try:
            return await self._enrol(token, pin, offset, bare)
        finally:
            if connected:
                self.start()

    async def _enrol(self, token: str, pin: str, offset: float, bare: bool) -> fleet_pb2.EnrolResponse:
        address = self.world.enrolment_address
        ca = await asyncio.to_thread(identity.fetch_ca, address, pin or self.world.pin, LONG)
        key = identity.new_key()
        async with identity.enrolment_channel(address, ca) as channel:
            answer = await EnrolmentServiceStub(channel).Enrol(
                fleet_pb2.EnrolRequest(
                    token=token,
                    csr=identity.new_csr(key, "whatever"),
                    facts=document.encode(self.facts),
                    version="test",
                    time=time.time() + offset,
                    bare=bare,
                ),
                timeout=LONG,
            )
        self.identity = Identity(key, answer.certificate, answer.ca)
        return answer

    @contextlib.asynccontextmanager
    async def stub(self) -> AsyncIterator[Any]:
        assert self.identity is not None
        async with identity.channel(self.world.fleet_address, self.identity) as channel:
            yield FleetServiceStub(channel)

    def certificates(self) -> tuple[CertificateState, ...]:
        """Return a fresh certificate state for each CA, with the key that currently signs for this host."""
        coordinator = self.world.coordinator
        made = (coordinator.directory / "pki/cluster").exists()
        if not made or coordinator.records.cluster() is None or coordinator.records.host(self.name) is None:
            return ()
        signers = {name: coordinator.credentials.ca(name, self.name).certificate for name in CA_FILES}
        return tuple(
            CertificateState(name, CA_COMMON_NAMES[name], key_id(signer), time.time(), time.time() + 1e7)
            for name, signer in signers.items()
        )

    def _fetch_secrets(self, spec: NodeSpec) -> None:
        """Fetch a secret if it is missing or the spec names another digest, as an agent does."""
        if self.secrets is None or not spec.is_control_plane or not spec.reaches("etcd"):
            return
        for name in (*(name for names in SECRETS.values() for name in names), *(key.secret for key in spec.vip_keys)):
            held = self.secrets.setdefault(name, [])
            if not held or spec.secrets.get(name) not in (None, hashlib.sha256(held[-1]).hexdigest()):
                held.append(self.world.coordinator.credentials.secret(name, self.name))

    def _connect(self, request: connectivity.ConnectivityRequest) -> connectivity.ConnectivityAnswer:
        """A connection fails if its step fails on the host at either end."""
        failures = (
            connectivity.Failure(each.step, each.node, "no response")
            for each in request.targets
            if each.step in self.fails or (each.node and each.step in self.world.host_named(each.node).fails)
        )
        return connectivity.ConnectivityAnswer(
            connectivity.HOST_PORTS[0], (*failures,), busy=bool(self.health and self.health.busy)
        )

    def start(self) -> None:
        """Connect, and reconnect whenever the stream breaks. A host has one agent: two would contest its identity."""
        if self.task is None or self.task.done() or self.task.cancelling():
            self.task = asyncio.create_task(self._run())

    async def stop(self) -> None:
        """Disconnect, as when the host is switched off."""
        assert self.task is not None
        self.task.cancel()
        await asyncio.wait({self.task})
        await self.world.until(lambda: not self.world.coordinator.sessions.session(self.name).connections)

    async def _run(self) -> None:
        while True:
            with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # a write to an ended stream
                async with self.stub() as stub:
                    await self._stream(stub)
            await asyncio.sleep(0.02)

    async def _stream(self, stub: Any) -> None:
        call = stub.Connect()
        hello = fleet_pb2.Hello(
            version=self.version,
            protocol=self.protocol,
            generation=self.generation,
            time=time.time(),
            machine_id=self.facts.machine_id,
        )
        held = (self.routes if self.remembers else None) or RouteTable(0, "")
        hello.routes.CopyFrom(fleet_pb2.HeldRoutes(version=held.version, digest=held.digest))
        if self.remembers and self.specs:
            hello.generation, hello.spec = self.specs[-1].generation, document.encode(self.specs[-1])
            hello.term = self.specs[-1].term
        await call.write(fleet_pb2.ConnectRequest(hello=hello))
        async for answer in call:
            if answer.HasField("routes"):
                self.route_updates.append(decode_update(answer.routes))
                self.routes = updated(self.routes, self.route_updates[-1])
                if self.reports:
                    await call.write(fleet_pb2.ConnectRequest(routes_applied=self.routes.version))
                continue
            if answer.HasField("shutdown"):
                self.orders.append(answer.shutdown)
                done = STEPS[min(STEPS.index(answer.shutdown.step), STEPS.index(self.finishes))]
                progress = ShutdownStatus(done, empty_tiers=self.empty_tiers)
                status = NodeStatus(self.specs[-1].generation, True, self.facts, shutdown=progress)
                await call.write(fleet_pb2.ConnectRequest(status=document.encode(status)))
                continue
            if answer.HasField("checks"):
                found = fleet_pb2.ReportChecksRequest(id=answer.checks.id, checks=document.encode(self.preflight))
                await stub.ReportChecks(found, timeout=LONG)
                continue
            if answer.health.connectivity:
                if self.health is not None:
                    request = document.decode(answer.health.connectivity, connectivity.ConnectivityRequest, "request")
                    tried = document.encode(self._connect(request))
                    await stub.ReportHealth(
                        fleet_pb2.ReportHealthRequest(id=answer.health.id, connectivity=tried), timeout=LONG
                    )
                continue
            if answer.HasField("health"):
                if self.health is not None:
                    result = fleet_pb2.ReportHealthRequest(id=answer.health.id, health=document.encode(self.health))
                    await stub.ReportHealth(result, timeout=LONG)
                continue
            if answer.HasField("probe"):
                if life := self.sees.get(answer.probe.address):
                    seen = fleet_pb2.ReportProbeRequest(id=answer.probe.id, life=life, detail=life)
                    await stub.ReportProbe(seen, timeout=LONG)
                continue
            if answer.HasField("hold"):  # the call returns when the pause is over
                background.start(_hold(stub, answer.hold.id))
                continue
            if answer.HasField("keys"):
                pairs = ((name, each) for name in answer.keys.names for each in (self.secrets or {}).get(name, [])[-2:])
                keys = [fleet_pb2.HeldSecret(name=name, content=each) for name, each in pairs]
                await stub.ReportKeys(fleet_pb2.ReportKeysRequest(id=answer.keys.id, secrets=keys), timeout=LONG)
                continue
            if not answer.HasField("spec"):
                continue
            await asyncio.sleep(SPEC_DELAY_S)
            spec = document.decode(answer.spec, NodeSpec, "spec")
            if self.remembers and self.specs and spec.generation < self.specs[-1].generation:
                spec = self.specs[-1]  # an agent rejects an older generation
            self.specs.append(spec)
            if not self.reports:
                continue
            try:
                certificates = self.certificates()
                self._fetch_secrets(spec)
            except KubefortError, sqlite3.Error:  # the coordinator has just stopped: this stream breaks, too
                return
            status = NodeStatus(
                spec.generation,
                True,
                self.facts,
                preflight=self.preflight,
                certificates=certificates,
                runtime=self.runtime,
                restore_check=spec.restore_check.token if spec.restore_check else "",
            )
            await call.write(fleet_pb2.ConnectRequest(status=document.encode(self.fault(spec, status))))


def hold_port() -> socket.socket:
    """Reserve a loopback port, so that it stays free while the coordinator is stopped."""
    held = socket.socket()
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    held.bind(("127.0.0.1", 0))
    return held


class World:
    """A coordinator's directory and in-process server, an operator, and simulated hosts.

    A controller runs only if the test starts it, so that none changes or clears what a test has just set up. The one
    exception completes operations: it uncordons their nodes when they stop.
    """

    def __init__(self, directory: Path, features: Sequence[Feature] = FEATURES) -> None:
        self.directory, self.features = directory, features
        self.limits = Limits()
        self.patch: Callable[[Coordinator], None] = lambda coordinator: None
        key = identity.new_key()
        files.write(directory / "request", identity.new_csr(key, "admin"))
        self.pin = setup(directory / "state", "127.0.0.1", directory / "request", directory / "operator")
        certificates = (directory / "operator").read_text()
        end = "-----END CERTIFICATE-----\n"
        leaf, ca, _ = (part + end for part in certificates.split(end))
        self.operator = Identity(key, leaf, ca)
        self.hosts: list[Host] = []
        self._controllers = ["cordons"]
        self.ports = hold_port(), hold_port()
        self.enrolment_port, self.fleet_port = (int(held.getsockname()[1]) for held in self.ports)

    async def start(self) -> None:
        self.coordinator = Coordinator(
            self.directory / "state", enrolment_port=self.enrolment_port, fleet_port=self.fleet_port
        )
        install(self.coordinator, self.features)
        self.patch(self.coordinator)
        self.server = Server(self.coordinator, self.limits)
        await self.server.start("127.0.0.1", self._controllers)

    def start_controller(self, name: str) -> None:
        """Run one of the server's controllers, also after a restart."""
        self._controllers.append(name)
        self.server.start_controller(name)

    async def stop(self) -> None:
        await self.server.stop()
        self.coordinator.close()

    async def close(self) -> None:
        tasks = [host.task for host in self.hosts if host.task is not None]
        for task in tasks:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
        await self.stop()
        for held in self.ports:
            held.close()
        for result in results:
            if isinstance(result, Exception):
                raise AssertionError("a simulated agent crashed") from result

    @property
    def enrolment_address(self) -> str:
        return f"127.0.0.1:{self.enrolment_port}"

    @property
    def fleet_address(self) -> str:
        return f"127.0.0.1:{self.fleet_port}"

    def host(self, name: str, /, **settings: Any) -> Host:
        host = Host(self, name, address=f"192.0.2.{len(self.hosts) + 1}")
        for key, value in settings.items():
            setattr(host, key, value)
        self.hosts.append(host)
        return host

    def host_named(self, name: str) -> Host:
        return next(host for host in self.hosts if host.name == name)

    @contextlib.asynccontextmanager
    async def control(self, who: Identity | None = None) -> AsyncIterator[Any]:
        async with identity.channel(self.fleet_address, who or self.operator) as channel:
            yield ControlServiceStub(channel)

    async def token(self, role: str = "control-plane", uses: int = 1, host: str = "", pool: str = "") -> str:
        async with self.control() as stub:
            request = control_pb2.CreateTokenRequest(role=role, uses=uses, host=host, pool=pool)
            answer = await stub.CreateToken(request, timeout=LONG)
        return str(answer.token)

    async def delivered(self) -> None:
        """Wait until each running host has received its latest spec."""
        hosts = [host for host in self.hosts if host.task is not None and not host.task.done()]

        def received(host: Host) -> bool:
            return bool(host.specs) and host.specs[-1].generation >= self.coordinator.publisher.generation(host.name)

        await self.until(lambda: all(received(host) for host in hosts if self.coordinator.records.host(host.name)))

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until `condition` is true, checking it at every change in the coordinator."""

        async def wait() -> None:
            while True:
                seen = self.coordinator.changed.count
                if condition():
                    return
                await self.coordinator.changed.wait(seen, POLL_S)

        await within(LONG, wait())
