"""Make simulated clusters for tests. Each shape is bootstrapped once in a process, and then copied."""

import contextlib
import pickle
import shutil
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from kubefort.model.operations.operation import BootstrapArguments
from kubefort.model.settings.cluster import Cluster, HostEntry, VirtualIP
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.features.registry import FEATURES

from tests.explore.bundles import bundle
from tests.explore.cluster import ChosenControllers, SimulatedCluster
from tests.explore.host import Host
from tests.explore.simulation import ADDRESS, IN_MEMORY, VIP, State, next_noon, set_up

OLD, NEW = "v1.35.6", "v1.36.2"
RELEASES = {OLD: "3.6.13", NEW: "3.6.13"}

_templates: dict[tuple[str, object], tuple[tempfile.TemporaryDirectory[str], bytes]] = {}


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
    shape = repr((hosts, replicated, releases, [type(feature) for feature in features], settings)), prepare
    if shape not in _templates:
        template = tempfile.TemporaryDirectory(dir=IN_MEMORY)
        first = Host(hosts[0].name if hosts else "cp1", "192.0.2.1") if replicated else Host("coordinator", ADDRESS)
        state = State(next_noon(), hosts=[first]) if replicated else State(next_noon(), apart=first)
        set_up(Path(template.name), first)
        with _started(Path(template.name), state, releases, always, features) as cluster:
            _build(cluster, hosts, {"store": "auto", **settings} if replicated else settings)
            if prepare is not None:
                prepare(cluster)
                cluster.settle()
                state.now = cluster.now
        _templates[shape] = template, pickle.dumps(state)

    template, pickled = _templates[shape]
    with tempfile.TemporaryDirectory(dir=IN_MEMORY) as directory:
        shutil.copytree(template.name, directory, dirs_exist_ok=True)
        with _started(Path(directory), pickle.loads(pickled), releases, (*always, *controllers), features) as cluster:
            yield cluster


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


def _build(cluster: SimulatedCluster, hosts: Sequence[HostEntry], settings: Mapping[str, Any]) -> None:
    simulation = cluster.simulation
    for version, etcd in simulation.etcd_versions.items():
        with tempfile.TemporaryDirectory(dir=IN_MEMORY) as directory:
            cluster.coordinator.bundles.add(bundle(Path(directory), version, etcd=etcd))
        simulation.releases |= {artifact.sha256: version for artifact in cluster.coordinator.bundles.artifacts(version)}
    if hosts:
        simulation.begin(bootstrap_arguments(hosts, **settings))
        state = cluster.operation("bootstrap")
        assert state.status == "succeeded", state.error
        authentication = {"name": "extension-apiserver-authentication", "namespace": "kube-system"}
        cluster.api.put("configmaps", {"metadata": authentication})
        if cluster.coordinator.records.require_cluster().cluster.store == "auto":
            cluster.wait(900.0)  # the state moves into etcd
            cluster.settle()
        cluster.etcd.log.clear()
    for host in cluster.hosts:
        host.specs.clear()
        host.orders.clear()
    simulation.state.now = cluster.now
