"""The cluster of `make bench-years`: the explorer's simulation, with certificates that age and hosts that change."""

import asyncio
import contextlib
import itertools
import tempfile
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import patch

import grpc.aio
from kubefort.kubeadm.certificates import Certificate, certificates
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import CertificateState
from kubefort.model.operations.operation import BootstrapArguments
from kubefort.model.releases.bundle import read_manifest
from kubefort.model.settings.cluster import Cluster, EtcdSnapshots, HostEntry, RebootSchedule, VirtualIP
from kubefort.model.settings.patches import PatchSettings
from kubefort.pki import identity
from kubefort.system import paths
from kubefort.system.paths import FLEET_PORT
from kubefort.v1 import fleet_pb2 as wire
from kubefort.v1.fleet_pb2_grpc import FleetServiceStub
from kubefort_agent.core.link.identity import LIFETIME_S, RENEW_BELOW, IdentityWatcher
from kubefort_agent.system.pki import renewal_share
from kubefort_coordinator.core.daemon.server import Server
from kubefort_coordinator.core.desired import key_versions
from kubefort_coordinator.lifecycle.backups.snapshot_contents import SnapshotContents

from tests.explore import rpc, templates
from tests.explore import simulation as explorer
from tests.explore.bundles import bundle
from tests.explore.dates import dates_follow_time
from tests.explore.etcd import minor
from tests.explore.host import Agent, Host
from tests.explore.outside import Outside

HOUR_S = 3600.0
DAY_S = 24 * HOUR_S
FIRST_VERSION = "v1.29.0"
SNAPSHOT_HOURS = 24
QUIET_STEP_S = 6 * HOUR_S
"""While nothing happens, the clock moves this far at a time. Each step runs all controllers, and so takes CPU time."""
REBOOT_WINDOW = "Sun 00:00-12:00"
"""A step must not skip the window."""
PATCHES = PatchSettings(windows=("Wed 00:00-12:00",))
HOSTS = (
    HostEntry("cp1", "control-plane"),
    HostEntry("cp2", "control-plane"),
    HostEntry("cp3", "control-plane"),
    HostEntry("w1", "worker"),
    HostEntry("w2", "worker"),
)
KUBELET_SHARE = 0.1
"""A kubelet renews its own client certificate, at the latest with this share of the lifetime left. No kubelet runs
here, so the simulated agent does it."""
_IDLE_CONTROLLERS = ("node-leases", "power-readings", "service-addresses")
"""They need what is not simulated: the kubelets' Leases, BMCs and Services. Every other controller runs."""


@dataclass(eq=False)
class AgingHost(Host):
    """A host that keeps the certificates of its components.

    Attributes:
        issued: The name of a component's certificate → what the coordinator has signed, in PEM.
        renew_at: When the next of its certificates, or the agent's own, is due for renewal.
    """

    issued: dict[str, str] = field(default_factory=dict)
    renew_at: float = 0.0


class RenewingAgent(Agent):
    """An agent that has the coordinator renew its certificates, at the times at which the real agent does."""

    host: AgingHost
    simulation: AgingSimulation

    async def _connect(self) -> None:
        renewals = self._task(self._renew_forever())
        try:
            await super()._connect()
        finally:
            renewals.cancel()

    async def _renew_forever(self) -> None:
        while True:
            await asyncio.sleep(IdentityWatcher.interval_s)
            spec = self.host.applied
            is_due = self._loop.now >= self.host.renew_at
            if is_due and self.follows is not None and spec is not None and spec.reaches("node"):
                with contextlib.suppress(grpc.aio.AioRpcError):  # a certificate that expires is noticed
                    await self._renew(spec)

    async def _renew(self, spec: NodeSpec) -> None:
        """Request each certificate that is missing or due, and report them all."""
        host = self.host
        now = self._loop.now
        stub = FleetServiceStub(self.simulation.channel(host.certificate, [host.coordinator]))
        csr = identity.new_csr(host.key, host.name)
        if now >= _identity_due_at(host.certificate):
            host.certificate = (await stub.RenewIdentity(wire.RenewIdentityRequest(csr=csr))).certificate
            self.simulation.renewals += 1

        due_times = [_identity_due_at(host.certificate)]
        for wanted in certificates(spec.cluster, spec.node, spec.peers):
            current = host.issued.get(wanted.name)
            if current is None or now >= _due_at(wanted, current):
                answer = await stub.SignCertificate(wire.SignCertificateRequest(name=wanted.name, csr=csr))
                host.issued[wanted.name] = answer.certificate
                if current is not None:
                    self.simulation.renewals += 1
            due_times.append(_due_at(wanted, host.issued[wanted.name]))
        host.renew_at = min(due_times)
        self._renew_certificates(spec)
        self.report()

    def _renew_certificates(self, spec: NodeSpec) -> None:
        self.host.certificates = tuple(_state(name, pem) for name, pem in self.host.issued.items())

    async def _apply(self, spec: NodeSpec) -> None:
        """Also delete the copies of snapshots that have left the spec, so that no restore can rely on them."""
        wanted = {snapshot.name for snapshot in spec.snapshots}
        for copy in self._process.path(paths.SNAPSHOTS).glob("*"):
            if copy.name not in wanted:
                copy.unlink()
        await super()._apply(spec)


def _identity_due_at(certificate: str) -> float:
    return identity.not_after(certificate) - RENEW_BELOW * LIFETIME_S


def _due_at(wanted: Certificate, pem: str) -> float:
    state = _state(wanted.name, pem)
    share = KUBELET_SHARE if wanted.name == "kubelet" else renewal_share(wanted, pem.encode())
    return state.not_after - share * (state.not_after - state.not_before)


def _state(name: str, pem: str) -> CertificateState:
    certificate = identity.load_certificate(pem)
    return CertificateState(
        name,
        issuer=certificate.issuer.rfc4514_string().removeprefix("CN="),
        issuer_key_id="",
        not_before=certificate.not_valid_before_utc.timestamp(),
        not_after=certificate.not_valid_after_utc.timestamp(),
    )


class AgingSimulation(explorer.Simulation):
    """With `apart`, the only coordinator runs on a machine of its own, and never restarts.

    Attributes:
        renewals: How many certificates the hosts have renewed.
        outside: The download site.
    """

    agent_class = RenewingAgent

    def __init__(self, directory: Path, *, apart: bool) -> None:
        state = explorer.State(templates.next_noon())
        if apart:
            first = state.apart = Host("coordinator", explorer.ADDRESS)
        else:
            first = AgingHost("cp1", "192.0.2.1")
            state.hosts.append(first)
        templates.set_up(directory, first)
        super().__init__(directory, state, etcd_versions={})
        self.renewals = 0
        self.outside = Outside(self)
        self._host_numbers = itertools.count(2)

    def _replacements(self) -> Iterator[contextlib.AbstractContextManager[Any]]:
        yield from super()._replacements()
        for name, value in self.outside.replacements():
            yield patch(name, value)
        yield dates_follow_time()
        yield patch("kubefort_coordinator.lifecycle.backups.snapshot_contents.read", self._snapshot_contents)
        yield patch("tests.explore.promises.SNAPSHOT_S", SNAPSHOT_HOURS * HOUR_S + QUIET_STEP_S + HOUR_S)
        yield patch("tests.explore.loop.MAX_STEP_S", QUIET_STEP_S)

    def _snapshot_contents(self, _: Path) -> SnapshotContents:
        """Say what a snapshot that is saved now needs. Its simulated file is no etcd database."""
        record = self.coordinator.records.require_cluster()
        keys = self.coordinator.pki.encryption_key_names(key_versions.versions(record, "encryption"))
        return SnapshotContents(record.cluster.kubernetes_version, self.loop.now, tuple(sorted(keys)))

    def controllers_to_run(self, server: Server) -> Collection[str]:
        return [name for name in server.controllers if name not in _IDLE_CONTROLLERS]

    def channel(self, certificate: str, addresses: Sequence[str], port: int = FLEET_PORT) -> Any:
        """Return a channel, which never connects if the client's certificate has expired."""

        def refuse() -> Any:
            raise rpc.failure("SSLV3_ALERT_CERTIFICATE_EXPIRED")

        if certificate and identity.not_after(certificate) < self.loop.now:
            return rpc.Channel(refuse, rpc.Client("", b""))
        return super().channel(certificate, addresses, port)

    def join(self, name: str, token: str) -> None:
        """Enrol a machine with an address that no host has had."""
        if name == self.leader.name:
            host = self.leader
        else:
            host = AgingHost(name, f"192.0.2.{next(self._host_numbers)}")
        self.enrol(host, token)
        self.agents[host] = self.agent_class(self, host)

    def scrap(self, host: Host) -> None:
        """Power off a host that has left the cluster, and forget it, so that later months take no longer."""
        self.power_off(host)
        self.settle()
        self.hosts.remove(host)
        del self.agents[host]
        if host is not self.leader:
            self.processes.pop(host, None)

    def publish(self, version: str) -> None:
        """Make a version the newest patch on the download site."""
        self.outside.publish(version, etcd="3.6.13" if minor(version) >= 34 else "3.5.26")

    def release(self, version: str, directory: Path) -> Path:
        """Write the bundle of a Kubernetes version into `directory`, and let the simulated hosts run it."""
        self.publish(version)
        self.etcd_versions[version] = self.outside.releases[version]
        bundle(directory, version, etcd=self.etcd_versions[version])
        for artifact in read_manifest(directory).artifacts:
            self.releases[artifact.sha256] = version
        return directory

    def bootstrap(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            self.coordinator.bundles.add(self.release(FIRST_VERSION, Path(directory)))
        cluster = Cluster(
            FIRST_VERSION,
            vip=VirtualIP(explorer.VIP),
            store="sqlite" if self.state.apart else "auto",
            key_algorithm="ECDSA-P256",
            encryption_at_rest=True,
            etcd_snapshots=EtcdSnapshots(interval_hours=SNAPSHOT_HOURS),
            reboot_schedule=RebootSchedule(windows=(REBOOT_WINDOW,)),
            patches=PATCHES,
        )
        self.begin(BootstrapArguments(cluster, "cp1", HOSTS))
        assert self.kubernetes is not None, self.operations[0].error
        self.kubernetes.put("deployments", templates.WEB)
        authentication = {"name": "extension-apiserver-authentication", "namespace": "kube-system"}
        self.kubernetes.put("configmaps", {"metadata": authentication})
        self.loop.run_for(900.0)
        self.settle()


@contextlib.contextmanager
def simulated(*, apart: bool) -> Iterator[AgingSimulation]:
    """Yield a new cluster with HOSTS and an application."""
    with tempfile.TemporaryDirectory(dir=templates.IN_MEMORY) as name:
        simulation = AgingSimulation(Path(name), apart=apart)
        with simulation:
            simulation.bootstrap()
            yield simulation
