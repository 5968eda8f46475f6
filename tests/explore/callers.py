"""Call the coordinator as a host does, but without its agent: to be refused, to stay silent, or to send anything."""

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Any

import grpc.aio
import msgspec
from kubefort import __version__
from kubefort.errors import KubefortError
from kubefort.model import document
from kubefort.model.hosts.status import Event
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.cluster import Role
from kubefort.pki import identity
from kubefort.v1 import fleet_pb2 as wire
from kubefort.v1.fleet_pb2_grpc import FleetServiceStub

from tests.explore.cluster import SimulatedCluster
from tests.explore.host import Agent, Host
from tests.explore.process import HostProcess


def machine(name: str, number: int = 9, **facts: Any) -> Host:
    """Return a machine at 192.0.2.NUMBER that is not part of the cluster. It reports these facts."""
    return Host(name, f"192.0.2.{number}", other_facts=facts)


def token(cluster: SimulatedCluster, role: Role = "worker", uses: int = 1, **fields: Any) -> str:
    return cluster.call("CreateToken", role=role, uses=uses, **fields).token


def enrolment_request(host: Host, token: str, key: str) -> dict[str, Any]:
    """Return the fields of the EnrolRequest that `kfctl join` sends."""
    csr = identity.new_csr(key, "any name")
    facts = document.encode(host.facts)
    return {"token": token, "csr": csr, "facts": facts, "version": __version__, "time": host.facts.time}


def enrol(cluster: SimulatedCluster, host: Host, token: str, *, key: str = "", **fields: Any) -> wire.EnrolResponse:
    """Enrol with this key or a new one, and give the host its certificate. Raises KubefortError."""
    key = key or identity.new_key()
    response = cluster.call("Enrol", host, **enrolment_request(host, token, key), **fields)
    host.key = key
    host.certificate = response.certificate
    return response


def copy_of(cluster: SimulatedCluster, host: Host, **facts: Any) -> Host:
    """Return another machine that has the host's name, machine-id and key. An agent on it applies no spec."""
    copy = machine(host.name, **{"machine_id": host.facts.machine_id, **facts})
    copy.key = host.key
    copy.certificate = host.certificate
    copy.coordinator = host.coordinator
    copy.is_stuck = True
    return copy


def start_agent(cluster: SimulatedCluster, host: Host) -> Agent:
    """Start an agent on a machine that is not part of the cluster."""
    agent = Agent(cluster.simulation, host)
    cluster.wait()
    return agent


def overview(cluster: SimulatedCluster) -> Overview:
    return document.decode(cluster.call("GetOverview").overview, Overview, "overview")


def events(cluster: SimulatedCluster, reason: str) -> list[Event]:
    cluster.coordinator.events.flush()
    return [event for event in cluster.events() if event.reason == reason]


class Stream:
    """A host's Connect call that answers nothing, and sends only what the test tells it to.

    Attributes:
        received: The coordinator's messages.
        error: The error with which the coordinator has ended the call.
    """

    def __init__(self, cluster: SimulatedCluster, host: Host, **hello: Any) -> None:
        self.received: list[wire.ConnectResponse] = []
        self.error: KubefortError | None = None
        self._cluster = cluster
        self._outbox: asyncio.Queue[wire.ConnectRequest] = asyncio.Queue()
        context = HostProcess(cluster.simulation, host).context()
        self._reading = cluster.simulation.loop.create_task(self._read(host), context=context)
        self.send(hello=wire.Hello(**{"protocol": 1, "time": time.time(), **hello}))

    async def _read(self, host: Host) -> None:
        simulation = self._cluster.simulation
        stub = FleetServiceStub(simulation.channel(host.certificate, [simulation.leader.address]))
        try:
            async for message in stub.Connect(self._requests()):
                self.received.append(message)
        except grpc.aio.AioRpcError as error:
            self.error = identity.as_error(error)

    async def _requests(self) -> AsyncIterator[wire.ConnectRequest]:
        while True:
            yield await self._outbox.get()

    def send(self, **fields: Any) -> None:
        """Send a ConnectRequest with these fields. Documents are encoded."""
        for name, value in fields.items():
            if isinstance(value, msgspec.Struct):
                fields[name] = document.encode(value)
        self._outbox.put_nowait(wire.ConnectRequest(**fields))
        self._cluster.wait()

    @property
    def kinds(self) -> list[str]:
        """The kind of each message that was received, such as "routes" or "spec"."""
        return [message.WhichOneof("message") for message in self.received]

    def close(self) -> None:
        self._reading.cancel()
        self._cluster.wait()
