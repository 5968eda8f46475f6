"""Rotate keys under a real API server, controller manager and etcd.

The test uses the real coordinator, the agent's resources to write the files, and the phases that call the API.
"""

import asyncio
import base64
import socket
import time
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
from kubefort.errors import Unavailable
from kubefort.kubeadm.certificates import certificates
from kubefort.model.hosts.spec import EtcdMembership, NodeSpec
from kubefort.model.hosts.status import Facts
from kubefort.model.operations.operation import RotateArguments
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.keys import SECRETS, STEPS, KeyStep
from kubefort_agent import desired
from kubefort_agent.core.components import component
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.certificate import CertificateFiles
from kubefort_agent.core.resources.kubeconfig import Kubeconfig
from kubefort_agent.core.resources.secret import Secret
from kubefort_agent.system import CoordinatorSource, Host
from kubefort_agent.system.facts import HostFacts
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Phase
from kubefort_coordinator.core.state.records.documents import ClusterRecord, CoordinatorSettings, HostRecord
from kubefort_coordinator.lifecycle.certificates import old_keys, rotate
from kubefort_coordinator.lifecycle.certificates import rotate_workloads as readers
from kubefort_coordinator.lifecycle.certificates.rotate import CompleteRotation, RecordKeyStep
from kubefort_coordinator.registry import with_features

from tests.lab.artifacts import CURRENT, fetch_binaries
from tests.support.parity import sample
from tests.support.servers.processes import Process, eventually, free_ports

pytestmark = pytest.mark.timeout(900)

VERSION, ADDRESS, NAME = CURRENT, "127.0.0.77", "cp1"
TIMEOUT_S = 300.0


class LocalSource(CoordinatorSource):
    """An in-process CoordinatorSource that calls the coordinator without gRPC."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator

    async def secret(self, name: str) -> bytes:
        return self._coordinator.credentials.secret(name, NAME)

    async def sign(self, name: str, request: str) -> str:
        spec = self._coordinator.publisher.spec(NAME)
        wanted = next(each for each in certificates(spec.cluster, spec.node) if each.name == name)
        return self._coordinator.credentials.ca(wanted.ca, NAME).sign(
            request,
            wanted.common_name,
            wanted.organizations,
            usages=wanted.usages,
            dns_names=wanted.dns_names,
            ip_addresses=wanted.ip_addresses,
        )


class ControlPlane:
    """The etcd, API server and controller manager of one host, configured from its spec."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.root = directory, directory / "host"
        (self.root / "tmp").mkdir(parents=True)
        self.coordinator = with_features(Coordinator(directory / "coordinator"))
        records = self.coordinator.records
        records.put_settings(CoordinatorSettings(ADDRESS))
        self.coordinator.pki.ensure_cluster_keys("ECDSA-P256")
        cluster = Cluster(VERSION, endpoint=f"{ADDRESS}:6443", encryption_at_rest=True)
        records.put_cluster(ClusterRecord(cluster, NAME, bootstrapped=True))
        etcd = EtcdMembership(((NAME, "https://127.0.0.1:2380"),), "new")
        facts = Facts(NAME, "m", ADDRESS)
        records.put_host(HostRecord(NAME, "control-plane", ADDRESS, facts, 0, "node", etcd=etcd, joined=True))
        self.host = Host(root=self.root, source=LocalSource(self.coordinator))
        self.images = sample.lab_artifacts(VERSION)
        self.processes: list[Process] = []

    @property
    def spec(self) -> NodeSpec:
        self.coordinator.publisher.publish()
        return msgspec.structs.replace(self.coordinator.publisher.spec(NAME), artifacts=self.images)

    @property
    def api(self) -> KubernetesClient:
        return self.coordinator.kubernetes()

    async def take(self, step: KeyStep = "") -> None:
        """Apply a rotation step as the agent and kubelet would: write the files, then restart the processes."""
        self.coordinator.publisher.update_host(NAME, key_step=step)
        resources = desired.resources(self.spec, HostFacts(containerd_version="1.7.24"))
        for kinds in ((Secret,), (CertificateFiles, Kubeconfig)):
            await asyncio.gather(*(self.put(each) for each in resources if isinstance(each, kinds)))
        self.stop()
        client, peer, metrics = free_ports(3)  # new ports each time: a killed process leaves connections behind
        urls = {"client-urls": f"https://127.0.0.1:{client}", "peer-urls": f"https://127.0.0.1:{peer}"}
        here = {f"{prefix}{name}": url for name, url in urls.items() for prefix in ("listen-", "advertise-")}
        here["initial-advertise-peer-urls"] = here.pop("advertise-peer-urls")
        here |= {"listen-metrics-urls": f"http://127.0.0.1:{metrics}", "initial-cluster": f"{NAME}={urls['peer-urls']}"}
        self.start("etcd", here | {"initial-cluster-state": "new"})  # on a host, the agent creates the first data
        server = {"etcd-servers": urls["client-urls"], "bind-address": ADDRESS, "endpoint-reconciler-type": "none"}
        await asyncio.to_thread(_connect, client)
        self.start("kube-apiserver", server)
        await eventually(self.ready, *self.processes, seconds=TIMEOUT_S)
        self.start("kube-controller-manager", {"leader-elect": "false", "secure-port": "0"})

    async def put(self, resource: Resource) -> None:
        if await resource.diff(self.host):
            await resource.apply(self.host)
            assert await resource.diff(self.host) == ()

    def start(self, name: str, more: dict[str, str]) -> None:
        flags = dict(component(name, Context(self.spec, HostFacts(containerd_version="1.7.24"))).args) | more
        argv = [f"--{flag}={value}".replace("=/etc/", f"={self.root}/etc/") for flag, value in flags.items()]
        argv = [each.replace("=/var/lib/etcd", f"={self.root}/var/lib/etcd") for each in argv]
        self.processes.append(Process(self.directory / f"{name}.log", str(fetch_binaries(VERSION) / name), *argv))

    async def ready(self) -> None:
        ok, why = await self.api.ready()
        assert ok, why

    def stop(self) -> None:
        for process in reversed(self.processes):
            process.kill()
        self.processes.clear()

    async def through(self, phase: Phase) -> None:
        """Run a phase until it is done."""

        async def done() -> None:
            outcome = await phase.run(self.coordinator)
            assert outcome is DONE, outcome

        await eventually(done, *self.processes, but=Unavailable, seconds=TIMEOUT_S)

    async def accepts(self, token: str) -> bool:
        review = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}}
        found = await self.api.request("POST", "/apis/authentication.k8s.io/v1/tokenreviews", review)
        return bool(found["status"].get("authenticated"))

    async def token(self) -> str:
        """Wait for the token in the Secret and return it."""

        async def there() -> str:
            found = await self.api.get("Secret", "token", "default")
            assert found is not None
            return base64.b64decode(found["data"]["token"]).decode()

        return await eventually(there, *self.processes, but=KeyError, seconds=TIMEOUT_S)


@pytest.fixture
async def plane(tmp_path: Path) -> AsyncIterator[ControlPlane]:
    made = ControlPlane(tmp_path)
    yield made
    made.stop()
    made.coordinator.close()


async def test_key_rotation_on_a_real_control_plane(plane: ControlPlane) -> None:
    await plane.take()
    coordinator, old = plane.coordinator, plane.coordinator.credentials.ca("kubernetes").certificate
    await eventually(
        lambda: plane.api.apply(_secret("kept", {"stringData": {"word": "mellon"}})),
        but=Unavailable,
        seconds=TIMEOUT_S,
    )
    account: dict[str, object] = {"annotations": {"kubernetes.io/service-account.name": "default"}}
    wanted = _secret("token", {"type": "kubernetes.io/service-account-token"}, account)

    async def account_there() -> None:
        assert await plane.api.get("ServiceAccount", "default", "default") is not None

    await eventually(account_there, *plane.processes, but=Unavailable, seconds=TIMEOUT_S)
    await plane.api.apply(wanted)
    old_token = await plane.token()
    rotate.begin(RotateArguments(tuple(SECRETS)), coordinator)
    for step in STEPS[1:]:
        await plane.take(step)
        await plane.through(RecordKeyStep(step=step))
        await plane.through(readers.PublishCABundle())
        assert await plane.accepts(old_token) is (step != "drop")
        if step == "use":
            await plane.through(old_keys.ReencryptSecrets())
            await plane.through(readers.RenewTokens())
            assert await plane.accepts(await plane.token())
    assert await plane.accepts(await plane.token())
    kept = await plane.api.get("Secret", "kept", "default")
    assert kept is not None
    assert base64.b64decode(kept["data"]["word"]) == b"mellon"
    await plane.through(old_keys.DropOldCAs())
    await plane.through(CompleteRotation())
    await plane.take()
    shown = await plane.api.get("ConfigMap", "extension-apiserver-authentication", "kube-system")
    assert shown is not None
    assert old.strip() not in shown["data"]["client-ca-file"]


def _connect(port: int) -> None:
    """Wait until the port accepts connections."""
    end = time.monotonic() + TIMEOUT_S
    while True:
        try:
            socket.create_connection(("127.0.0.1", port), 5.0).close()
            return
        except OSError:
            if time.monotonic() > end:
                raise
            time.sleep(0.1)


def _secret(name: str, more: dict[str, object], metadata: dict[str, object] | None = None) -> dict[str, object]:
    meta = {"name": name, "namespace": "default", **(metadata or {})}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": meta, **more}
