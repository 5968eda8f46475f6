"""Write the stored data of this build for the tests: python -m tests.tools.freeze_format tests/data/formats/NUMBER

The real coordinator and the real kfctl manage simulated hosts. tests/data/formats/README.md describes the files.
"""

import asyncio
import base64
import contextlib
import hashlib
import json
import lzma
import shutil
import sqlite3
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import msgspec
from kfctl.actions.access import operators
from kubefort import __version__
from kubefort.config import addon_files
from kubefort.config.kubectl_yaml import dump
from kubefort.model import document
from kubefort.model.hosts.status import Facts
from kubefort.model.operations.operation import BootstrapArguments
from kubefort.model.settings.cluster import Cluster, HostEntry
from kubefort.system import files, paths
from kubefort.v1 import fleet_pb2
from kubefort_agent import desired
from kubefort_agent.core.link.pace import StatusPace
from kubefort_agent.core.reconcile import converge
from kubefort_agent.core.reconcile.ledger import Ledger
from kubefort_agent.core.reconcile.spec_file import SpecFile
from kubefort_agent.system import Host as AgentHost
from kubefort_agent.system.facts import HostFacts
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.main import write_backup

from tests.explore.bundles import bundle
from tests.explore.host import Host
from tests.explore.process import HostProcess
from tests.explore.simulation import RELEASES, VIP, Simulation, State
from tests.explore.templates import WEB, set_up

PASSPHRASE = "test passphrase, which protects nothing"
NEXT_VERSION = "99.0.0"
REPORTS = {
    "settings": ("config", "view"),
    "hosts": ("nodes",),
    "operators": ("operator", "list"),
    "tokens": ("token", "list"),
    "snapshots": ("etcd", "snapshot", "list"),
    "operations": ("operation", "list"),
}
NETWORK = {
    "apiVersion": "apps/v1",
    "kind": "DaemonSet",
    "metadata": {"name": "test-network", "namespace": "kube-system"},
    "spec": {
        "selector": {"matchLabels": {"app": "test-network"}},
        "template": {
            "metadata": {"labels": {"app": "test-network"}},
            "spec": {
                "containers": [{"name": "plugin"}],
                "volumes": [{"name": "cni", "hostPath": {"path": "/etc/cni/net.d"}}],
            },
        },
    },
}
GREETING = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "greeting"}, "data": {"text": "test"}}
POOLS = [{"name": "batch", "labels": {"example.com/pool": "batch"}, "kubelet": {"maxPods": 50}}]


def kfctl(simulation: Simulation, *arguments: str) -> str:
    """Run a command that must succeed or start an operation, and return its output."""
    before = len(simulation.operations)
    result = simulation.kfctl(*arguments)
    assert result.exit_code == 0 or len(simulation.operations) > before, f"{arguments}: {result.output}"
    return result.stdout


def complete(simulation: Simulation, *arguments: str) -> None:
    """Run a command, and wait until its operations have succeeded."""
    kfctl(simulation, *arguments)
    simulation.settle()
    for operation in simulation.operations:
        assert operation.status == "succeeded", f"{operation.id} is {operation.status}: {operation.error}"


def apply(simulation: Simulation, settings: dict[str, Any]) -> None:
    file = simulation.directory / "cluster.yaml"
    file.write_text(json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}))
    complete(simulation, "apply", "-f", str(file))


def addons(network: str, *others: dict[str, Any]) -> dict[str, Any]:
    """Return the settings for a pod network from the manifest `network`, and for further add-ons."""
    return {"addons": [{"name": "pod-network", "manifests": [network], "wait": False}, *others]}


@contextlib.contextmanager
def new_cluster(control_planes: int, *, pod_network: str, store: str) -> Iterator[Simulation]:
    """Yield a cluster with these settings, the workers w1 and w2, and an application."""
    with tempfile.TemporaryDirectory() as directory, tempfile.TemporaryDirectory() as bundles:
        first = Host("cp1", "192.0.2.1")
        # Certificates have the real time, so the simulated time must be later.
        state = State(float(int(time.time()) + 3600), hosts=[first])
        set_up(Path(directory), first)
        with Simulation(Path(directory), state) as simulation:
            coordinator = simulation.coordinator
            for version, etcd in RELEASES.items():
                coordinator.bundles.add(bundle(Path(bundles, version), version, etcd=etcd))
                state.releases |= {artifact.sha256: version for artifact in coordinator.bundles.artifacts(version)}
            settings: dict[str, Any] = {
                "name": "test",
                "kubernetesVersion": "v1.34.3",
                "vip": {"address": VIP},
                "keyAlgorithm": "ECDSA-P256",
                "podNetwork": pod_network,
                "store": store,
            }
            if pod_network == "manifest":
                Path(directory, "network.json").write_text(json.dumps(NETWORK))
                from_file = msgspec.convert(settings | addons("network.json"), Cluster)
                (manifest,) = addon_files.read(from_file, Path(directory)).values()
                settings |= addons(coordinator.pki.store_file(manifest))
            entries = [HostEntry(f"cp{number + 1}", "control-plane") for number in range(control_planes)]
            entries += [HostEntry("w1", "worker"), HostEntry("w2", "worker")]
            simulation.begin(BootstrapArguments(msgspec.convert(settings, Cluster), "cp1", tuple(entries)))
            assert simulation.operations[0].status == "succeeded", simulation.operations[0].error
            assert simulation.kubernetes is not None
            simulation.kubernetes.put("deployments", WEB)
            authentication = {"name": "extension-apiserver-authentication", "namespace": "kube-system"}
            simulation.kubernetes.put("configmaps", {"metadata": authentication})
            simulation.loop.run_for(900.0)
            simulation.settle()
            yield simulation


def live(simulation: Simulation, target: Path) -> None:
    """Take a cluster through an ordinary life, and leave an upgrade paused between its two workers."""
    directory = simulation.directory
    (directory / "greeting.json").write_text(json.dumps(GREETING))
    apply(simulation, addons("network.json", {"name": "greeting", "manifests": ["greeting.json"]}))
    apply(simulation, {"kubelet": {"maxPods": 100}})
    apply(simulation, {"sysctls": {"vm.max_map_count": "262144"}, "kernelModules": ["nbd"]})
    apply(simulation, {"patches": {"check": False, "windows": ["Sun 02:00-05:00"], "delayHours": 48}})
    if POOLS:
        apply(simulation, {"nodePools": POOLS, "hosts": [{"name": "w2", "role": "worker", "pool": "batch"}]})
    complete(simulation, "node", "label", "w1", "example.com/rack=a")
    complete(simulation, "node", "drain", "w1")
    complete(simulation, "node", "uncordon", "w1")
    complete(simulation, "certs", "rotate", "sa-key", "--grace-period=1m")
    complete(simulation, "upgrade", "apply", "v1.35.6")
    complete(simulation, "etcd", "snapshot", "save", "test")
    kfctl(simulation, "token", "create", "--role=worker", "--ttl=24h", "--uses=3", "--label=example.com/rack=b")

    context = target / "test-operator.json"
    (directory / "operator.csr").write_text(operators.request(context, dry_run=False))
    grant = kfctl(
        simulation, "operator", "create", "test-operator", "--role=operator", f"--csr={directory}/operator.csr"
    )
    (directory / "grant.json").write_text(grant)
    operators.accept(context, directory / "grant.json", dry_run=False)

    # Three coordinators take over only now, because their log is encrypted, and so cannot be compressed.
    apply(simulation, {"store": "auto"})
    kfctl(simulation, "upgrade", "apply", "v1.36.2")
    upgrade = next(operation.id for operation in simulation.operations if operation.status == "running")
    workers = (simulation.host("w1"), simulation.host("w2"))
    while not any(worker.kubelet(0.0).version == "v1.36.2" for worker in workers):
        simulation.settle(phases=1)
    kfctl(simulation, "operation", "pause", upgrade)
    simulation.settle()


def back_up(simulation: Simulation, target: Path, secret: str, recipient: str) -> None:
    """Write a backup that is encrypted to `recipient`, and the `secret` that opens it."""
    process = HostProcess(simulation, simulation.leader)
    file = simulation.directory / "backup.tar"  # the audit log keeps this path
    warning = process.context().run(write_backup, process.path(paths.COORDINATOR), file, recipient)
    assert not warning, warning
    shutil.copyfile(file, target / file.name)
    (target / "backup-secret.txt").write_text(f"{secret}\n")
    simulation.settle()


def begin_self_upgrade(simulation: Simulation) -> None:
    """Leave a self-upgrade running at the moment when the coordinator's host installs the new package."""
    flags = []
    for version in (__version__, NEXT_VERSION):
        release = simulation.directory / f"release-{version}"
        name = f"kubefort_{version}_amd64.deb"
        content = f"test package {version}".encode()
        files.write(release / name, content)
        files.write(release / "SHA256SUMS", f"{hashlib.sha256(content).hexdigest()}  {name}\n")
        flags.append(f"--packages={release}")
    kfctl(simulation, "self-upgrade", NEXT_VERSION, *flags)

    def is_installing() -> bool:
        spec = simulation.leader.spec
        return spec is not None and spec.self_upgrade is not None and not spec.self_upgrade.staged

    simulation.loop.run_for(3600.0, is_installing)
    assert is_installing(), simulation.operations[-1]


def write_reports(simulation: Simulation, target: Path) -> None:
    """Write what this build says about its state."""
    reported: dict[str, Any] = {name: json.loads(kfctl(simulation, *command)) for name, command in REPORTS.items()}
    reported["events"] = [json.loads(line)["message"] for line in kfctl(simulation, "events").splitlines()]
    for operation in reported["operations"]:
        operation["phases"] = " ".join(f"{phase['name']}:{phase['status']}" for phase in operation["phases"])
    reported["caCertHash"] = simulation.coordinator.pki.ca_cert_hash
    reported["keyVersions"] = simulation.coordinator.records.require_cluster().key_versions
    (target / "reported.json").write_text(json.dumps(reported, indent=1, sort_keys=True) + "\n")
    # The simulation asks for JSON, and has a faster `dump` that sorts keys.
    with patch("tests.explore.simulation.script_flags", return_value=[]), patch("kfctl.commands.config.dump", dump):
        (target / "cluster.yaml").write_text(kfctl(simulation, "config", "view"))


def write_hosts(simulation: Simulation, target: Path) -> None:
    """Write the files of all hosts, and the state of what is simulated: the machines, etcd and Kubernetes."""
    with tempfile.TemporaryDirectory() as copies, tarfile.open(target / "hosts.tar.xz", "w:xz") as tar:
        for host in simulation.hosts:
            for file in sorted((simulation.directory / host.name).rglob("*")):
                name = str(file.relative_to(simulation.directory))
                if file.suffix == ".db":
                    tar.add(_compact_copy(file, Path(copies, host.name + file.name)), name)
                elif file.is_file() and not file.name.endswith(("-wal", "-shm")):
                    tar.add(file, name)

    member = simulation.leader.member
    assert member is not None
    data = member.raft.data
    leased = {key for _, keys in data.leases.values() for key in keys}
    world = {
        "now": simulation.loop.now,
        "version": __version__,
        "releases": simulation.releases,
        "hosts": [_describe_host(host) for host in simulation.hosts],
        "etcdRevision": data.revision,
        "etcdKeys": {
            key.decode(): [base64.b64encode(value).decode(), revision]
            for key, (value, revision) in data.keys.items()
            if key not in leased
        },
        "objects": {resource: list(objects.values()) for resource, objects in data.objects.items()},
    }
    (target / "world.json.xz").write_bytes(lzma.compress(document.encode(world)))


def _compact_copy(database: Path, copy: Path) -> Path:
    with contextlib.closing(sqlite3.connect(database)) as connection:
        connection.execute("VACUUM INTO ?", (str(copy),))
    return copy


def _describe_host(host: Host) -> dict[str, object]:
    return {
        "name": host.name,
        "address": host.address,
        "certificate": host.certificate,
        "coordinator": host.coordinator,
        "spec": host.spec,
        "certificates": host.certificates,
        "memberId": host.member.id if host.member else 0,
    }


def write_agent_files(host: Host, target: Path) -> None:
    with tempfile.TemporaryDirectory() as root:
        asyncio.run(_run_agent(host, Path(root)))
        shutil.copytree(f"{root}{paths.STATE}", target / host.name)


async def _run_agent(host: Host, root: Path) -> None:
    """Have the agent's code store a host's spec and routes, and record its resources as on an empty machine."""
    spec = host.spec
    assert spec is not None
    systemd = AsyncMock()
    systemd.show.return_value.configure_mock(exists=False, enabled=False, running=False)
    machine = AgentHost(root, systemd=systemd)
    specs = SpecFile(machine.path(paths.SPEC))
    specs.accept(spec, host.name)
    specs.mark_reached(spec)
    if host.routes is not None:
        machine.route_file.replace(host.routes)
        machine.route_file.save()
    StatusPace(machine.path(paths.PACE)).follow(fleet_pb2.Pace(ping_s=10.0, spread_s=5.0))
    resources = desired.resources(spec, HostFacts(containerd_version="1.7.24"))
    # An undo step may ask a binary about the host. No binary of this machine may answer.
    with patch("asyncio.create_subprocess_exec", side_effect=FileNotFoundError):
        await converge.record_undo_steps(machine, resources, Ledger(machine.path(paths.LEDGER)), adopted=False)
    for record in (paths.SPEC, paths.LEDGER):
        files.remove(machine.path(files.copy_of(record)))


def freeze(target: Path) -> None:
    """Replace `target` with the stored data of this build."""
    shutil.rmtree(target, ignore_errors=True)
    key = encryption.new_key()
    secrets = {"sqlite": (PASSPHRASE, PASSPHRASE), "etcd": (key, encryption.public_key(key))}
    for store, control_planes in (("sqlite", 1), ("etcd", 3)):
        (target / store).mkdir(parents=True)
        with new_cluster(control_planes, pod_network="manifest", store="sqlite") as simulation:
            live(simulation, target / store)
            back_up(simulation, target / store, *secrets[store])
            assert simulation.coordinator.store_kind == store
            write_reports(simulation, target / store)
            write_hosts(simulation, target / store)
    write_agent_files(simulation.host("w2"), target / "agent")

    (target / "self-upgrade").mkdir()
    with (
        patch("tests.explore.host.Facts", partial(Facts, architecture="x86_64")),
        new_cluster(3, pod_network="routed", store="auto") as simulation,
    ):
        begin_self_upgrade(simulation)
        write_hosts(simulation, target / "self-upgrade")
    write_agent_files(simulation.host("cp2"), target / "agent")


if __name__ == "__main__":
    freeze(Path(sys.argv[1]).absolute())
