"""A coordinator on loopback, for tests of TLS, of the transport's limits, or with a real agent.

Time is real, and no host is simulated. Any other test takes the simulator's `cluster`.
"""

import asyncio
import contextlib
import socket
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from click.testing import CliRunner, Result
from kfctl.api import credentials
from kfctl.main import cli
from kubefort import __version__
from kubefort.model import document
from kubefort.model.access import OperatorRole
from kubefort.model.hosts.status import Facts
from kubefort.model.settings.cluster import Role
from kubefort.pki import identity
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
from kubefort_coordinator.core.state.records.documents import OperatorRecord
from kubefort_coordinator.main import setup
from kubefort_coordinator.registry import FEATURES

from tests.support.coordinator.control_plane import ControlPlane
from tests.support.offline import only_this_machine

LONG = 120.0
"""Seconds after which a test gives up waiting."""


def hold_port() -> socket.socket:
    """Reserve a loopback port, so that it stays free while the coordinator is stopped."""
    held = socket.socket()
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    held.bind(("127.0.0.1", 0))
    return held


@dataclass
class Machine:
    """The name, the address and the identity of a host. No agent runs, unless the test starts a real one."""

    loopback: Loopback
    name: str
    address: str
    identity: Identity | None = None

    @property
    def facts(self) -> Facts:
        return Facts(self.name, f"machine-{self.name}", self.address, time=time.time())

    async def enrol(self, token: str, *, pin: str = "") -> fleet_pb2.EnrolResponse:
        """Enrol with a new key, as `kfctl join` does. Raises AioRpcError."""
        address = self.loopback.enrolment_address
        ca = await asyncio.to_thread(identity.fetch_ca, address, pin or self.loopback.pin, LONG)
        key = identity.new_key()
        request = fleet_pb2.EnrolRequest(
            token=token,
            csr=identity.new_csr(key, self.name),
            facts=document.encode(self.facts),
            version=__version__,
            time=time.time(),
        )
        async with identity.enrolment_channel(address, ca) as channel:
            response = await EnrolmentServiceStub(channel).Enrol(request, timeout=LONG)
        self.identity = Identity(key, response.certificate, response.ca)
        return response

    @contextlib.asynccontextmanager
    async def stub(self) -> AsyncIterator[Any]:
        """Yield a FleetServiceStub with the host's identity."""
        assert self.identity is not None
        async with identity.channel(self.loopback.fleet_address, self.identity) as channel:
            yield FleetServiceStub(channel)


class Loopback:
    """A coordinator's directory, its two ports and its admin. It serves within `async with`.

    It has no cluster at first: records.py stores one.

    Apart from the essential controllers and "cordons", a controller runs only if the test starts it.

    Attributes:
        operator, config: The admin's identity, and the file with which kfctl uses it.
        on_start: Each coordinator is passed to these functions before it serves.
    """

    def __init__(
        self,
        directory: Path,
        limits: Limits | None = None,
        features: Sequence[Feature] = FEATURES,
        control_plane: ControlPlane | None = None,
    ) -> None:
        self.directory = directory
        self.limits = limits
        self.features = features
        self.control_plane = control_plane or ControlPlane()
        self.on_start: list[Callable[[Coordinator], object]] = [self.control_plane.follow]
        self.hosts: list[Machine] = []
        self._controllers = ["cordons"]
        self._ports = hold_port(), hold_port()
        self.enrolment_port, self.fleet_port = (held.getsockname()[1] for held in self._ports)
        self.enrolment_address = f"127.0.0.1:{self.enrolment_port}"
        self.fleet_address = f"127.0.0.1:{self.fleet_port}"

        key = identity.new_key()
        files.write(directory / "request", identity.new_csr(key, "admin"))
        self.pin = setup(directory / "state", "127.0.0.1", directory / "request", directory / "operator")
        leaf, end, ca = (directory / "operator").read_text().partition("-----END CERTIFICATE-----\n")
        self.operator = Identity(key, leaf + end, ca.lstrip())
        self.config = directory / "kfctl.json"
        credentials.save(self.config, credentials.admitted(self.fleet_address, self.operator))

    async def __aenter__(self) -> Self:
        async with contextlib.AsyncExitStack() as cleanup:
            cleanup.callback(self.release_ports)
            cleanup.enter_context(self.control_plane.answering())
            cleanup.enter_context(only_this_machine())
            await self.start()
            cleanup.push_async_callback(self.stop)
            self._cleanup = cleanup.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._cleanup.aclose()

    async def start(self) -> None:
        self.coordinator = Coordinator(
            self.directory / "state", enrolment_port=self.enrolment_port, fleet_port=self.fleet_port
        )
        install(self.coordinator, self.features)
        for prepare in self.on_start:
            prepare(self.coordinator)
        self.server = Server(self.coordinator, self.limits)
        await self.server.start("127.0.0.1", self._controllers)

    async def stop(self) -> None:
        await self.server.stop()
        self.coordinator.close()

    def release_ports(self) -> None:
        for held in self._ports:
            held.close()

    def start_controller(self, name: str) -> None:
        """Run one of the server's controllers, also after a restart."""
        self._controllers.append(name)
        self.server.start_controller(name)

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait until `condition` is true. It is checked at every change in the coordinator, and every 20 ms."""

        async def wait() -> None:
            while True:
                seen = self.coordinator.changed.count
                if condition():
                    return
                await self.coordinator.changed.wait(seen, 0.02)

        await within(LONG, wait())

    # Operators

    @contextlib.asynccontextmanager
    async def control(self, who: Identity | None = None) -> AsyncIterator[Any]:
        """Yield a ControlServiceStub with this identity, or else the admin's."""
        async with identity.channel(self.fleet_address, who or self.operator) as channel:
            yield ControlServiceStub(channel)

    async def kfctl(self, *arguments: str | Path, input: str | None = None) -> Result:
        """Run a command as the admin, in a thread."""
        line = ["--kfctl-config", str(self.config), *map(str, arguments)]
        return await asyncio.to_thread(CliRunner().invoke, cli, line, input=input, catch_exceptions=False)

    def add_operator(self, name: str, role: OperatorRole) -> Identity:
        key = identity.new_key()
        certificate = self.coordinator.pki.fleet_ca.sign(identity.new_csr(key, ""), name, (identity.OPERATORS,))
        self.coordinator.records.put_operator(OperatorRecord(name, (identity.certificate_hash(certificate),), role))
        return Identity(key, certificate, self.operator.ca)

    # Hosts

    async def token(self, role: Role = "control-plane", uses: int = 1, host: str = "") -> str:
        async with self.control() as stub:
            request = control_pb2.CreateTokenRequest(role=role, uses=uses, host=host)
            return (await stub.CreateToken(request, timeout=LONG)).token

    def host(self, name: str, address: str = "") -> Machine:
        """Return a machine that has not enrolled. The addresses are 192.0.2.1, 192.0.2.2, and so on."""
        self.hosts.append(Machine(self, name, address or f"192.0.2.{len(self.hosts) + 1}"))
        return self.hosts[-1]
