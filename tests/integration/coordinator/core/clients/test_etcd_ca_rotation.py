"""Test that real etcd members stay one cluster while they go through a CA rotation one at a time."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.hosts.status import Facts
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.keys import STEPS, KeyStep
from kubefort.pki import identity
from kubefort.system import files
from kubefort_coordinator.core.clients.etcd.client import EtcdClient
from kubefort_coordinator.core.desired.key_versions import versions
from kubefort_coordinator.core.pki.keystore import Pki
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord, Rotation

from tests.support.servers import binaries
from tests.support.servers.processes import Process, etcd_argv, eventually, free_ports

SECONDS_PER_CALL = 10.0
NAMES = ("m0", "m1", "m2")


class Members:
    """Three members, each with the certificates for its current rotation step."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.pki = directory, Pki(directory / "coordinator")
        for version in (1, 2):
            self.pki.ensure_key("etcd", version, "ECDSA-P256")
        ports = free_ports(6)
        self.client_ports, self.peer_ports = dict(zip(NAMES, ports[:3], strict=True)), ports[3:]
        self.processes: dict[str, Process] = {}
        self.done: KeyStep = ""

    @property
    def record(self) -> ClusterRecord:
        return ClusterRecord(Cluster("v1.36.2"), "m0", rotation=Rotation(("etcd",), done=self.done))

    def start(self, name: str, step: KeyStep = "") -> None:
        """Start or restart a member with the keys of a rotation step."""
        if name in self.processes:
            self.processes[name].kill()
        host = HostRecord(name, "control-plane", "127.0.0.1", Facts(name, name, "127.0.0.1"), 0, key_step=step)
        ca, own = self.pki.cluster_ca("etcd", versions(self.record, "etcd", host)), self.directory / f"{name}-files"
        key = identity.new_key()
        request = identity.new_csr(key, name)
        leaf = ca.sign(request, name, usages=("server", "client"), ip_addresses=["127.0.0.1"])
        for file, content in (("ca.crt", ca.certificate), ("etcd.crt", leaf), ("etcd.key", key)):
            files.write(own / file, content)
        cluster = ",".join(f"{n}=https://127.0.0.1:{port}" for n, port in zip(NAMES, self.peer_ports, strict=True))
        port = self.peer_ports[NAMES.index(name)]
        argv = etcd_argv(binaries.etcd(), name, own, self.client_ports[name], port, cluster, "new")
        self.processes[name] = Process(self.directory / f"{name}.log", *argv)

    def client(self, trusted: tuple[int, ...] = (), signer: int = 0) -> EtcdClient:
        """Return a client like the coordinator's, or one that uses other versions of the CA."""
        valid = versions(self.record, "etcd")
        ca = self.pki.cluster_ca("etcd", trusted or valid)
        key = identity.new_key()
        signing = self.pki.cluster_ca("etcd", (signer or valid[0],))
        certificate = signing.sign(identity.new_csr(key, "client"), "client")
        endpoints = [f"https://127.0.0.1:{port}" for port in self.client_ports.values()]
        pems = (ca.certificate.encode(), certificate.encode(), key.encode())
        return EtcdClient(endpoints, *pems, SECONDS_PER_CALL)

    async def agree(self) -> None:
        """Wait until every member responds to the coordinator and reports the same leader."""
        async with self.client() as client:

            async def one_leader() -> None:
                states = [await client.status(f"https://127.0.0.1:{port}") for port in self.client_ports.values()]
                assert len({state.leader for state in states} - {0}) == 1, states
                assert len(await client.members()) == len(NAMES)

            await eventually(one_leader, *self.processes.values(), but=Unavailable)


@pytest.fixture
def members(tmp_path: Path) -> Iterator[Members]:
    made = Members(tmp_path)
    yield made
    for process in made.processes.values():
        process.kill()


async def test_members_trust_each_other_at_every_step(members: Members) -> None:
    for name in NAMES:
        members.start(name)
    await members.agree()
    for step in STEPS[1:]:
        for name in NAMES:
            members.start(name, step)
            await members.agree()
        members.done = step
        await members.agree()
    async with members.client((2,), 2) as new:
        assert len(await new.members()) == len(NAMES)
    for trusted, signer in (((1,), 2), ((2,), 1)):
        async with members.client(trusted, signer) as old:
            with pytest.raises(KubefortError):
                await old.members()
