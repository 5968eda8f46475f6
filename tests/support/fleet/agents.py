"""Run thousands of agents, with the real link and reconciler, on simulated hosts.

Each host has one resource, a kubelet that takes a moment to restart with another version or other settings, and
records that it did. Its facts, certificates and probe results are made up, in the sizes that a real host reports.
"""

import asyncio
import contextlib
import dataclasses
import functools
import time
import uuid
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Literal, NoReturn
from unittest import mock

import msgspec
from kubefort.errors import KubefortError
from kubefort.model.document import encode
from kubefort.model.hosts import connectivity
from kubefort.model.hosts.log import LogQuery
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import CertificateState, Check, Condition, Facts, RuntimeStatus
from kubefort.model.network.routes import RouteTable, decode_update, updated
from kubefort.model.reports.health import HostHealth
from kubefort.pki.identity import Identity
from kubefort.system import paths
from kubefort.v1 import fleet_pb2
from kubefort_agent.core.components.probes import probes
from kubefort_agent.core.link.pace import StatusPace
from kubefort_agent.core.link.stream import CoordinatorAddresses, CoordinatorLink
from kubefort_agent.core.link.stream_state import StreamState
from kubefort_agent.core.reconcile.ledger import Ledger
from kubefort_agent.core.reconcile.reconciler import Reconciler
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.reconcile.spec_file import SpecFile
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.desired import DESIRED
from kubefort_agent.features.logs import streaming
from kubefort_agent.system import Host
from kubefort_agent.system.facts import HostFacts

if TYPE_CHECKING:
    from kubefort.v1.fleet_pb2_grpc import FleetServiceAsyncStub

    from tests.support.coordinator.loopback import Loopback

RESTART_S = 0.05
_TABLES: dict[str, RouteTable] = {}
_CERTIFICATES: tuple[tuple[str, int, Literal["", "this"]], ...] = (
    ("ca", 3650, ""),
    ("kubelet", 365, ""),
    ("kubelet-serving", 365, "this"),
)


@dataclass(frozen=True)
class Kubelet(Resource):
    """A kubelet with the version and the settings in the spec."""

    version: str
    settings: str
    host: SimulatedHost = field(compare=False, repr=False)

    @property
    def key(self) -> str:
        return "kubelet"

    async def diff(self, host: Host) -> tuple[str, ...]:
        same = (self.host.version, self.host.settings) == (self.version, self.settings)
        return () if same else (f"~ kubelet {self.host.version} → {self.version} {self.settings}",)

    async def apply(self, host: Host) -> None:
        with self.host.fleet.restarting(self.host):
            await asyncio.sleep(RESTART_S)
            self.host.version, self.host.settings = self.version, self.settings


@functools.lru_cache(64)
def _updated(digest: str, data: bytes) -> RouteTable:
    table = updated(_TABLES.get(digest), decode_update(data))
    _TABLES[table.digest] = table
    return table


class SharedRoutes:
    """A host's route table. Hosts that get the same update share the result, and no host has a kernel or a file."""

    def __init__(self) -> None:
        self.table: RouteTable | None = None

    async def accept(self, data: bytes) -> bool:
        self.table = _updated(self.table.digest if self.table else "", data)
        return True


class SimulatedHost:
    """A simulated host and its agent."""

    def __init__(self, fleet: SimulatedFleet, name: str, identity: Identity, version: str) -> None:
        self.fleet, self.name, self.version, self.settings = fleet, name, version, "{}"
        host = Host(fleet.directory / name)
        identity.save(host.path(paths.IDENTITY))
        specs, report = SpecFile(host.path(paths.SPEC)), StatusReporter(name, host.root)
        report.publish(certificates=_certificates(), runtime=RuntimeStatus(own_containerd="2.1.4"), checks=())

        async def all_healthy(spec: NodeSpec, _: object) -> None:
            report.conditions([Condition(each.component, True) for each in probes(spec)])

        async def health(stub: FleetServiceAsyncStub, asked: fleet_pb2.CheckHealth) -> None:
            result = fleet_pb2.ReportHealthRequest(id=asked.id)
            if asked.connectivity:
                result.connectivity = encode(connectivity.ConnectivityAnswer())
            else:
                await stub.ReportHealth(fleet_pb2.ReportHealthRequest(id=asked.id, started=True))
                result.health = encode(HostHealth(report.last_conditions))
            await stub.ReportHealth(result)

        wanted, ledger = dataclasses.replace(DESIRED, resources=self.resources), Ledger(host.path(paths.LEDGER))
        self.reconciler = Reconciler(
            host, specs, ledger, desired=wanted, preflight=_nothing_to_check, report=report, after_pass=all_healthy
        )
        self.link = CoordinatorLink(
            CoordinatorAddresses(lambda: (fleet.coordinator_of(name),), lambda: (fleet.coordinator_of(name),)),
            host.path(paths.IDENTITY),
            report,
            state=StreamState(lambda: specs.spec),
            accept=lambda spec: self.reconciler.accept(spec, name),
            answers={
                "checks": _no_findings,
                "health": health,
                "log": functools.partial(streaming.answer, read=_no_log),
            },
            routes=SharedRoutes(),
            pace=StatusPace(host.path(paths.PACE)),
        )

    def resources(self, spec: NodeSpec, facts: HostFacts) -> tuple[Resource, ...]:
        return (Kubelet(spec.running.cluster.kubernetes_version, str(spec.running.cluster.kubelet), self),)


def _certificates() -> tuple[CertificateState, ...]:
    now, key_id = time.time(), "3f:a9:12:7c"
    return tuple(
        CertificateState(name, "kubernetes", key_id, now, now + days * 86400, served)
        for name, days, served in _CERTIFICATES
    )


@functools.cache
def _fixed_facts(root: Path, address: str) -> Facts:
    name = root.name
    product_uuid, system = str(uuid.uuid5(uuid.NAMESPACE_DNS, name)), "Debian GNU/Linux 13 (trixie)"
    return Facts(
        name,
        f"machine-{name}",
        address,
        (address,) if address else (),
        product_uuid,
        system,
        "6.12.48+deb13-amd64",
        "x86_64",
        16,
        64 << 30,
        2,
    )


def _facts(root: Path, address: str) -> Facts:
    return msgspec.structs.replace(_fixed_facts(root, address), time=time.time())


async def _no_findings(stub: FleetServiceAsyncStub, asked: fleet_pb2.RunChecks) -> None:
    await stub.ReportChecks(fleet_pb2.ReportChecksRequest(id=asked.id, checks=b"[]"))


def _do_nothing(*_: object) -> None:
    """Replace a function. Unlike a mock, this does not record its calls."""


def _no_log(_: LogQuery) -> NoReturn:
    raise KubefortError("a simulated host has no logs")


async def _nothing_to_check(*_: object) -> tuple[Check, ...]:
    return ()


class SimulatedFleet:
    """All simulated hosts.

    Attributes:
        coordinator: The coordinator's host:port.
        order: The hosts in the order in which their kubelets began to restart.
        most: The highest number of concurrent restarts.
    """

    def __init__(self, directory: Path, coordinator: str, identities: Mapping[str, Identity], version: str) -> None:
        self.directory, self.coordinator = directory, coordinator
        self.order: list[str] = []
        self.most = 0
        self._now: set[str] = set()
        self.hosts = [SimulatedHost(self, name, identity, version) for name, identity in identities.items()]

    def coordinator_of(self, name: str) -> str:
        """Return the address at which this host reaches the coordinator."""
        return self.coordinator

    @contextlib.contextmanager
    def restarting(self, host: SimulatedHost) -> Iterator[None]:
        self.order.append(host.name)
        self._now.add(host.name)
        self.most = max(self.most, len(self._now))
        yield
        self._now.discard(host.name)

    @contextlib.asynccontextmanager
    async def connected(self, loopback: Loopback) -> AsyncIterator[None]:
        """Run in this process until the block ends, which begins once every host has reported as healthy."""
        sessions = [loopback.coordinator.sessions.session(host.name) for host in self.hosts]
        running = asyncio.create_task(self.run())
        try:
            await loopback.until(lambda: all(session.status and session.status.healthy for session in sessions))
            yield
        finally:
            running.cancel()
            await asyncio.wait({running})

    async def run(self) -> None:
        """Run until cancelled, without reading, watching or syncing anything on this machine."""

        async def gather(root: Path) -> HostFacts:
            return HostFacts()

        with (
            mock.patch("kubefort_agent.system.facts.gather", gather),
            mock.patch("kubefort_agent.system.facts.report", _facts),
            mock.patch("kubefort_agent.core.reconcile.drift_watch.DriftWatcher.listen", _do_nothing),
            mock.patch("kubefort_agent.system.memory.release_free_memory", _do_nothing),
            mock.patch("os.fsync", _do_nothing),
        ):
            await asyncio.gather(*(work for host in self.hosts for work in (host.reconciler.run(), host.link.run())))
