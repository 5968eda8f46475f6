"""A coordinator with a pool of Service addresses, and hosts whose reports the test makes."""

from pathlib import Path
from typing import Any

import yaml
from kubefort.model.hosts.status import Facts, NodeStatus, ServiceAddressStatus
from kubefort.model.network.service_addresses import ServiceLoadBalancer
from kubefort.model.settings.cluster import Cluster
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import ClusterRecord, CoordinatorSettings, HostRecord
from kubefort_coordinator.registry import with_features
from msgspec.structs import replace

POOL = ServiceLoadBalancer(("192.0.2.200-192.0.2.203",))
NODES = {"cp1": "192.0.2.1", "w1": "192.0.2.2", "w2": "192.0.2.3", "w3": "192.0.2.4", "w4": "192.0.2.5"}


def case(name: str) -> list[dict[str, Any]]:
    """Return the documents of a file in tests/data/services."""
    return list(yaml.safe_load_all((Path(__file__).parents[2] / "data/services" / name).read_text()))


def with_pool(directory: Path) -> Coordinator:
    """Return a coordinator to which all NODES are connected."""
    coordinator = with_features(Coordinator(directory))
    coordinator.pki.ensure_fleet_ca()
    coordinator.pki.ensure_service_key(1)
    coordinator.records.put_settings(CoordinatorSettings(NODES["cp1"]))
    coordinator.records.put_cluster(
        ClusterRecord(Cluster("v1.36.2", service_load_balancer=POOL), "cp1", bootstrapped=True)
    )
    for index, (name, address) in enumerate(NODES.items()):
        host = HostRecord(name, "worker", address, Facts(name, name, address), index, "node", ("key",), joined=True)
        coordinator.records.put_host(replace(host, role="control-plane") if name == "cp1" else host)
        coordinator.sessions.connected(name)
    coordinator.publisher.publish()
    return coordinator


def set_pool(coordinator: Coordinator, pool: ServiceLoadBalancer | None) -> None:
    cluster = coordinator.records.require_cluster().cluster
    coordinator.publisher.update_cluster(cluster=replace(cluster, service_load_balancer=pool))


def report(coordinator: Coordinator, name: str, networks: tuple[str, ...] | None = None, **fields: Any) -> None:
    """Make a host report that it has converged, with these fields of ServiceAddressStatus."""
    facts, generation = coordinator.records.require_host(name).facts, coordinator.publisher.generation(name)
    status = NodeStatus(generation, True, facts, service_addresses=ServiceAddressStatus(**fields))
    coordinator.sessions.status(name, replace(status, service_networks=networks))


def candidates(coordinator: Coordinator, service: str) -> list[str]:
    """Return the names of the candidates for a Service's address."""
    names = {address: name for name, address in NODES.items()}
    entries = (each for each in coordinator.records.service_addresses() if each.service == service)
    return [names[node] for each in entries for node in each.candidates]
