"""A machine on which kfctl enrols a simulated host: with `init`, `join` or `address reconnect`."""

import ssl
from pathlib import Path
from typing import Any

import yaml
from click.testing import Result
from kfctl.api import credentials
from kfctl.local import enrolment
from kubefort.errors import Unavailable
from kubefort.kubeadm.addresses import host_port, split_endpoint
from kubefort.model.hosts.status import Check, Facts
from kubefort.pki import fleet_ca
from kubefort.pki.identity import Identity
from kubefort.system import files, paths

from tests.explore.cluster import SimulatedCluster
from tests.explore.host import Host
from tests.explore.process import HostProcess

_OWN_PATHS = ("AGENT_CONFIG", "ETCD_DATA", "IDENTITY", "INCOMING", "KUBERNETES")


class Machine:
    """The host `name` of the cluster, or a new one. Its agent uses the certificate and the address that kfctl writes.

    Attributes:
        services: What kfctl has asked systemd to start or to restart, and each setup of the coordinator.
        replaced: Further names to patch while kfctl runs.
    """

    def __init__(self, cluster: SimulatedCluster, name: str) -> None:
        self._cluster = cluster
        self._simulation = cluster.simulation
        self.services: list[str] = []
        self.replaced: dict[str, Any] = {}
        if name not in [host.name for host in cluster.hosts]:
            cluster.hosts.append(Host(name, f"192.0.2.{len(cluster.hosts) + 1}"))
        self.host = cluster.host(name)
        if self.host.certificate:
            ca = cluster.coordinator.pki.fleet_bundle
            Identity(self.host.key, self.host.certificate, ca).save(self.path(paths.IDENTITY))
            self.point_agent_at(self.host.coordinator)

    def path(self, path: Path) -> Path:
        """Return where the machine's file `path` is kept."""
        return HostProcess(self._simulation, self.host).path(path)

    @property
    def identity(self) -> Identity:
        return Identity.load(self.path(paths.IDENTITY))

    @property
    def agent_settings(self) -> Any:
        return yaml.safe_load(self.path(paths.AGENT_CONFIG).read_text())

    def point_agent_at(self, address: str) -> None:
        files.write(self.path(paths.AGENT_CONFIG), f"coordinator: ['{host_port(address, paths.FLEET_PORT)}']\n")

    def kfctl(self, *arguments: str | Path, input: str | None = None) -> Result:
        """Run a command as root."""
        replaced = {f"kubefort.system.paths.{name}": self.path(getattr(paths, name)) for name in _OWN_PATHS}
        replaced |= {
            "kubefort.config.kubectl.DIRECTORY": self.path(Path("/kubectl")),
            "kubefort.pki.identity.fetch_ca": self._simulation.originals["kubefort.pki.identity.fetch_ca"],
            "kubefort.pki.identity._fetch_unverified_chain": self._chain_at,
            "kfctl.actions.setup.init.run_agent_preflight": _no_checks,
            "kfctl.local.coordinator_setup.coordinator": self._set_up_coordinator,
            "kfctl.local.enrolment._published_control_planes": lambda _: [],
            "kfctl.local.this_host.advertise_address": self._address,
            "kfctl.local.this_host.facts": self._facts,
            "kfctl.local.this_host.start_service": self._start,
            "kfctl.local.this_host.stop_service": self._stop,
        }
        return self._cluster.kfctl_on(self.host.name, *arguments, input=input, replaced=replaced | self.replaced)

    def _chain_at(self, address: str, timeout: float) -> list[bytes]:
        if self._simulation.server_at(split_endpoint(address)[0]) is None:
            raise Unavailable(f"cannot connect to {address}")
        chain = fleet_ca.certificates(self._cluster.coordinator.pki.fleet_bundle)
        return [ssl.PEM_cert_to_DER_cert(certificate) for certificate in chain]

    async def _set_up_coordinator(self, address: str, config: Path) -> credentials.Operator:
        self.services.append(f"set up the coordinator at {address}")
        return credentials.load(config)

    async def _address(self, *_: object, **__: object) -> str:
        return self.host.address

    async def _facts(self, address: str) -> Facts:
        assert address == self.host.address
        return self.host.facts

    async def _start(self, unit: str, *, restart: bool = False) -> None:
        assert unit == enrolment.AGENT
        self.services.append("restart the agent" if restart else "start the agent")
        member = enrolment.enrolled()
        assert member is not None
        host, agents = self.host, self._simulation.agents
        host.key = member.identity.key
        host.certificate = member.identity.certificate
        host.coordinator, _ = split_endpoint(member.fleet_address)
        if host not in agents:
            agents[host] = self._simulation.agent_class(self._simulation, host)
        elif restart:
            agents[host].reconnect()

    async def _stop(self, unit: str) -> None:
        if self.host in self._simulation.agents:
            self._simulation.agents[self.host].disconnect()


async def _no_checks(_spec: object) -> list[Check]:
    return []
