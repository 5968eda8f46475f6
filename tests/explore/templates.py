"""Make simulated clusters for tests. Each shape is bootstrapped once in a process, and then copied."""

import contextlib
import os
import pickle
import shutil
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from kfctl.api import credentials
from kubefort.model.operations.operation import BootstrapArguments
from kubefort.model.settings.cluster import Cluster, HostEntry, VirtualIP
from kubefort.pki import identity
from kubefort.system import files, paths
from kubefort.system.paths import FLEET_PORT
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.main import setup
from kubefort_coordinator.registry import FEATURES

from tests.explore import simulation as explorer
from tests.explore.bundles import bundle
from tests.explore.cluster import ChosenControllers, SimulatedCluster
from tests.explore.host import Host
from tests.explore.objects import deployment
from tests.explore.simulation import ADDRESS, VIP, Simulation, State

OLD, NEW = "v1.35.6", "v1.36.2"
RELEASES = {OLD: "3.6.13", NEW: "3.6.13"}

WEB = deployment("web")
IN_MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None

_templates: dict[object, tuple[tempfile.TemporaryDirectory[str], bytes]] = {}


def next_noon() -> float:
    """Return noon of the day after tomorrow. Certificates have the real time, so the simulated time must be later."""
    return time.mktime((*time.localtime(time.time() + 2 * 86400)[:3], 12, 0, 0, 0, 0, -1))


def set_up(directory: Path, host: Host) -> None:
    """Give a machine a coordinator's state and root's credentials, as `kfctl init` does."""
    root, key = directory / host.name, identity.new_key()
    files.write(directory / "request", identity.new_csr(key, "admin"))
    setup(Path(f"{root}{paths.COORDINATOR}"), host.address, directory / "request", directory / "operator")
    leaf, end, ca = (directory / "operator").read_text().partition("-----END CERTIFICATE-----\n")
    who = credentials.admitted(f"{host.address}:{FLEET_PORT}", identity.Identity(key, leaf + end, ca.lstrip()))
    credentials.save(Path(f"{root}{paths.OPERATOR_CONFIG}"), who)


def entries(control_planes: int, workers: int) -> tuple[HostEntry, ...]:
    """Return the hosts cp1, cp2, ..., w1, w2, ... Their addresses are 192.0.2.1, 192.0.2.2, and so on."""
    planes = (HostEntry(f"cp{number}", "control-plane") for number in range(1, control_planes + 1))
    return (*planes, *(HostEntry(f"w{number}", "worker") for number in range(1, workers + 1)))


def bootstrap_arguments(hosts: Sequence[HostEntry], **settings: Any) -> BootstrapArguments:
    usual = {"kubernetes_version": OLD, "vip": VirtualIP(VIP), "store": "sqlite", "key_algorithm": "ECDSA-P256"}
    return BootstrapArguments(Cluster(**usual | settings), hosts[0].name, tuple(hosts))


@contextlib.contextmanager
def simulate(
    control_planes: int = 3,
    workers: int = 2,
    *,
    hosts: Sequence[HostEntry] = (),
    replicated: bool = False,
    releases: Mapping[str, str] = RELEASES,
    controllers: Collection[str] = (),
    features: Sequence[Feature] = FEATURES,
    prepare: Callable[[SimulatedCluster], object] | None = None,
    **settings: Any,
) -> Iterator[SimulatedCluster]:
    """Yield a healthy cluster without applications. `simulate(0, 0)` has only a coordinator and its bundles.

    Args:
        hosts: The hosts, if their numbers do not describe them.
        replicated: Each control-plane host runs a coordinator. Otherwise the only one has a machine of its own.
        releases: The bundles, as Kubernetes version → etcd version.
        controllers: Those that run, apart from "cordons" and "replicas". Others would undo what a test sets up.
        prepare: Set-up that several tests share. It runs once, before the cluster is copied, and may leave no hooks.
        settings: The fields of Cluster that differ from those of `bootstrap_arguments`.
    """
    hosts = hosts or entries(control_planes, workers)
    always = ("cordons", "replicas") if replicated else ("cordons",)

    def build(directory: Path, state: State) -> None:
        with _started(directory, state, releases, always, features) as cluster:
            _build(cluster, hosts, {"store": "auto", **settings} if replicated else settings)
            if prepare is not None:
                prepare(cluster)
                cluster.settle()
                state.now = cluster.now

    shape = repr((hosts, replicated, releases, [type(feature) for feature in features], settings)), prepare
    first = hosts[0].name if hosts else "cp1"
    with (
        _copy(shape, build, first if replicated else None) as (directory, state),
        _started(directory, state, releases, (*always, *controllers), features) as cluster,
    ):
        yield cluster


@contextlib.contextmanager
def in_use(
    control_planes: int, releases: dict[str, str] = explorer.RELEASES, *, apart: bool = False
) -> Iterator[Simulation]:
    """Yield the cluster that `make explore` starts with. It has w1 and w2, an application and a snapshot.

    With `apart`, it has `store: sqlite`, and its only coordinator runs on a machine of its own.
    """

    def build(directory: Path, state: State) -> None:
        with Simulation(directory, state, releases) as simulation:
            settings = {"kubernetes_version": next(iter(releases)), "store": "sqlite" if apart else "auto"}
            _bootstrap(simulation, entries(control_planes, 2), settings)
            simulation.kubernetes.put("deployments", WEB)
            simulation.loop.run_for(900.0)
            simulation.settle()
            simulation.promises.check()
            assert simulation.coordinator.store_kind == ("sqlite" if apart or control_planes < 3 else "etcd")
            state.now = simulation.loop.now

    with (
        _copy(repr((control_planes, releases, apart)), build, None if apart else "cp1") as (directory, state),
        Simulation(directory, state, releases) as simulation,
    ):
        yield simulation


@contextlib.contextmanager
def _copy(shape: object, build: Callable[[Path, State], None], first: str | None) -> Iterator[tuple[Path, State]]:
    """Yield a copy of what `build` makes once. `first` is the coordinator's host; None is a machine of its own."""
    if shape not in _templates:
        template = tempfile.TemporaryDirectory(dir=IN_MEMORY)
        machine = Host(first, "192.0.2.1") if first else Host("coordinator", ADDRESS)
        state = State(next_noon(), hosts=[machine]) if first else State(next_noon(), apart=machine)
        set_up(Path(template.name), machine)
        build(Path(template.name), state)
        _templates[shape] = template, pickle.dumps(state)

    template, pickled = _templates[shape]
    with tempfile.TemporaryDirectory(dir=IN_MEMORY) as directory:
        shutil.copytree(template.name, directory, dirs_exist_ok=True)
        yield Path(directory), pickle.loads(pickled)


@contextlib.contextmanager
def _started(
    directory: Path,
    state: State,
    releases: Mapping[str, str],
    controllers: Collection[str],
    features: Sequence[Feature],
) -> Iterator[SimulatedCluster]:
    simulation = ChosenControllers(directory, state, dict(releases))
    simulation.controllers, simulation.features = controllers, features
    with simulation, contextlib.ExitStack() as cleanup:
        cluster = SimulatedCluster(simulation, cleanup)
        yield cluster
        simulation.promises.raise_first(cluster.tolerated)


def _bootstrap(simulation: Simulation, hosts: Sequence[HostEntry], settings: Mapping[str, Any]) -> None:
    """Store the bundles and, if there are hosts, make a cluster of them."""
    bundles = simulation.coordinator.bundles
    for version, etcd in simulation.etcd_versions.items():
        with tempfile.TemporaryDirectory(dir=IN_MEMORY) as directory:
            bundles.add(bundle(Path(directory), version, etcd=etcd))
        simulation.releases |= {artifact.sha256: version for artifact in bundles.artifacts(version)}
    if not hosts:
        return
    simulation.begin(bootstrap_arguments(hosts, **settings))
    state = simulation.operations[0]
    assert state.status == "succeeded", state.error
    authentication = {"name": "extension-apiserver-authentication", "namespace": "kube-system"}
    simulation.api(simulation.hosts[0].member.raft).put("configmaps", {"metadata": authentication})


def _build(cluster: SimulatedCluster, hosts: Sequence[HostEntry], settings: Mapping[str, Any]) -> None:
    _bootstrap(cluster.simulation, hosts, settings)
    if hosts:
        if cluster.coordinator.records.require_cluster().cluster.store == "auto":
            cluster.wait(900.0)  # the state moves into etcd
            cluster.settle()
        cluster.etcd.log.clear()
    for host in cluster.hosts:
        host.specs.clear()
        host.orders.clear()
    cluster.simulation.state.now = cluster.now
