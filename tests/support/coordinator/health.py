"""Check the health of a simulated cluster, and set what its agents and Kubernetes report."""

from pathlib import Path
from typing import Any

from kfctl.api import credentials
from kfctl.api.client import Client
from kubefort.model.hosts.status import Check
from kubefort.model.operations.operation import OperationState
from kubefort.model.reports.fleet import ALL_HOSTS, HostQuery
from kubefort.model.reports.health import Finding, HostHealth
from kubefort.model.reports.overview import Overview
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.health.assessment import Assessment

from tests.explore import orders
from tests.explore.cluster import SimulatedCluster
from tests.explore.host import Agent
from tests.explore.rest import Object
from tests.explore.templates import bootstrap_arguments, entries
from tests.support.kfctl.fixes import sent


def checked(
    cluster: SimulatedCluster, query: HostQuery = ALL_HOSTS, *, thorough: bool = False, config: Path | None = None
) -> Overview:
    """Return what `kfctl status` gets or, if `thorough`, what `kfctl doctor` gets."""

    async def check() -> Overview:
        async with Client(credentials.read(config or cluster.admin_config)) as client:
            return await client.checked_overview(query, thorough=thorough)

    return cluster.do(check)


def overview_of(coordinator: Coordinator) -> Overview:
    """Return the overview of a coordinator that no server runs. It describes only the control-plane hosts."""
    assessment = Assessment(coordinator)
    for host in coordinator.records.hosts():
        assessment.examine(host, coordinator.clock())
    overview, _ = assessment.conclude(record.state for record in coordinator.records.operations())
    return overview


def status(cluster: SimulatedCluster) -> tuple[Finding, ...]:
    return sent(checked(cluster))


def doctor(cluster: SimulatedCluster, config: Path | None = None) -> tuple[Finding, ...]:
    """Return the findings of a thorough check, without advice."""
    return sent(checked(cluster, thorough=True, config=config))


def answering(failing_steps: tuple[str, ...] = (), **fields: Any) -> orders.Answer:
    """Return an agent's answer to health checks, in which these fields of HostHealth differ from its real state."""

    async def answer(agent: Agent, stub: Any, order: Any) -> None:
        found = HostHealth(**{"conditions": agent.conditions(), "vip": agent.vip_status(), **fields})
        await orders.health(found, failing_steps)(agent, stub, order)

    return answer


def failing(reason: str) -> orders.Answer:
    return answering(checks=(Check(reason, "error", "no response"),))


def set_conditions(cluster: SimulatedCluster, name: str, *conditions: dict[str, str]) -> None:
    cluster.api.pin("nodes", cluster.node(name), {"status": {"conditions": list(conditions)}})


def spread_dns(cluster: SimulatedCluster) -> SimulatedCluster:
    """Have one of the two pods of CoreDNS move from cp1 to w1, as the controller "cluster-dns" would."""
    names = (pod["metadata"]["name"] for pod in cluster.api.all("pods"))
    cluster.api.remove("pods", next(name for name in names if name.startswith("coredns")), "kube-system")
    return cluster


def add_policy(cluster: SimulatedCluster, namespace: str = "shop") -> None:
    metadata = {"namespace": namespace, "name": "deny-all"}
    cluster.api.add({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata})


def add_daemon_set(
    cluster: SimulatedCluster, name: str, image: str = "a:1", *, namespace: str = "kube-system", ready: int = 2
) -> None:
    """Add a DaemonSet in the hosts' network. Its container and its service account have its name."""
    pod = {"hostNetwork": True, "serviceAccountName": name, "containers": [{"name": name, "image": image}]}
    added: Object = {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"namespace": namespace, "name": name}}
    cluster.api.add(added | {"spec": {"template": {"spec": pod}}, "status": {"numberReady": ready}}, pinned=True)


def follow(cluster: SimulatedCluster) -> OperationState:
    """Finish the newest operation in short steps, because a problem that is not seen for 30 s counts as solved."""
    for _ in range(25):
        if cluster.operation().status != "running":
            return cluster.operation()
        cluster.wait(20)
    raise AssertionError(f"the operation still runs: {cluster.operation()}")


def bootstrap(
    cluster: SimulatedCluster, workers: int = 1, health: orders.Answer | None = None, **settings: Any
) -> OperationState:
    """Bootstrap cp1 and its workers, whose agents answer health checks with `health`."""
    hosts = entries(1, workers)
    cluster.start("bootstrap", bootstrap_arguments(hosts, **settings))
    for entry in hosts:
        cluster.join(entry.name, entry.role, answers={"health": health or answering()})
    return follow(cluster)
