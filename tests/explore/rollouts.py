"""Bootstrap and upgrade a simulated cluster, hold a rollout up, and see how far it has come."""

import time
from collections.abc import Callable, Sequence
from typing import Any

from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.operations.operation import GateSettings, OperationState, UpgradeArguments
from kubefort.model.settings.cluster import HostEntry

from tests.explore.cluster import SimulatedCluster
from tests.explore.objects import budget, pod
from tests.explore.templates import NEW, OLD, bootstrap_arguments

QUICK_GATE = GateSettings(settle_s=0.0)


def bootstrap(cluster: SimulatedCluster, hosts: Sequence[HostEntry], **settings: Any) -> OperationState:
    """Create a cluster of these hosts on the coordinator of `simulate(0, 0)`."""
    state = cluster.start("bootstrap", bootstrap_arguments(hosts, **settings))
    for host in hosts:
        cluster.join(host.name, host.role)
    return cluster.finish(state.id)


def upgrade_arguments(**changes: Any) -> UpgradeArguments:
    return UpgradeArguments(**{"version": NEW, "gate": QUICK_GATE, **changes})


def upgrade(cluster: SimulatedCluster, **changes: Any) -> OperationState:
    return cluster.run("upgrade", upgrade_arguments(**changes))


def roll_back(cluster: SimulatedCluster) -> OperationState:
    return upgrade(cluster, version=OLD, rollback=True)


def protect_pod(cluster: SimulatedCluster, name: str, node: str) -> Callable[[], None]:
    """Add a pod whose eviction a budget refuses. Return the function that removes the budget."""
    cluster.api.add(pod(name, node))
    cluster.api.add(budget(name))
    return lambda: cluster.api.remove("poddisruptionbudgets", name, "default")


def closed_window() -> GateSettings:
    """Return a gate whose maintenance window opens in two hours."""
    times = (time.localtime(time.time() + hours * 3600) for hours in (2, 6))
    return GateSettings(0.0, windows=("-".join(time.strftime("%H:%M", at) for at in times),))


def waiting_for(cluster: SimulatedCluster, kind_or_id: str = "") -> str:
    return "".join(phase.waiting_for for phase in cluster.operation(kind_or_id).phases)


def wait_for(cluster: SimulatedCluster, text: str, kind_or_id: str = "") -> None:
    """Let time pass until an operation says that it waits for something with this text."""
    id = cluster.operation(kind_or_id).id
    cluster.wait_until(lambda: text in waiting_for(cluster, id) or cluster.operation(id).status != "running")
    assert text in waiting_for(cluster, id), f"{id} has stopped: {cluster.operation(id).error}"


def cordoned(cluster: SimulatedCluster) -> set[str]:
    return {node["metadata"]["name"] for node in cluster.api.all("nodes") if node["spec"].get("unschedulable")}


def runs(spec: NodeSpec) -> str:
    """Return the Kubernetes version that a host runs with this spec."""
    return spec.running.cluster.kubernetes_version


def steps(cluster: SimulatedCluster, name: str) -> list[str]:
    """Return the distinct versions and upgrade steps in the specs that a node has received, in order."""
    specs = [spec for spec in cluster.host(name).specs if spec.stage == "node"]
    lines = [f"{spec.cluster.kubernetes_version} {spec.upgrade.step if spec.upgrade else ''}" for spec in specs]
    return list(dict.fromkeys(line.strip() for line in lines))
