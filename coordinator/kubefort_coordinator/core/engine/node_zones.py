"""Read the zones of the workers' Nodes before a rollout is planned, because planning cannot wait for the API."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from kubefort.errors import KubefortError
from kubefort.kubeadm.names import ZONE
from kubefort.model.document import Document
from kubefort.model.operations.operation import UNLABELED, RolloutOptions
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.system import log

from kubefort_coordinator.core.context import Coordinator

LOG = log.get("operations")

READ_S = 3.0
READ_S_PER_WORKER = 0.003
"""Together, these are the longest time by which an API that does not answer delays a repair."""
MAX_ZONE_LENGTH = 63
"""The length of a label's value in Kubernetes."""


@dataclass
class NodeZones:
    """The zone labels that the workers' Nodes had when they were last read, by host name."""

    by_worker: dict[str, str] = field(default_factory=dict)


async def refresh_for(arguments: Document, coordinator: Coordinator) -> None:
    """Read the zones if these are the arguments of a rollout."""
    if isinstance(arguments, RolloutOptions):
        await refresh(coordinator)


async def refresh(coordinator: Coordinator) -> None:
    """Read the zones. If the API does not answer, keep those of the last time: the rollout may be its repair."""
    workers = {host.name for host in coordinator.hosts.members() if host.role != CONTROL_PLANE}
    if len(workers) < 2:  # there is nothing to order
        return
    try:
        async with asyncio.timeout(READ_S + READ_S_PER_WORKER * len(workers)):
            zone_by_worker = await _read(coordinator, workers)
    except (KubefortError, TimeoutError) as error:
        LOG.warning("cannot read the zones of the nodes; using the last known ones", error=str(error) or "timed out")
        return
    coordinator.memory(NodeZones).by_worker = zone_by_worker


async def _read(coordinator: Coordinator, workers: Collection[str]) -> dict[str, str]:
    zone_by_worker = {}
    async for page in coordinator.kubernetes().pages("Node", labels=ZONE):
        for node in page:
            metadata = node["metadata"]
            zone = (metadata.get("labels") or {}).get(ZONE)
            if zone and metadata.get("name") in workers:
                zone_by_worker[metadata["name"]] = str(zone)[:MAX_ZONE_LENGTH]
    return zone_by_worker


def around(coordinator: Coordinator, hosts: Iterable[str]) -> dict[str, tuple[str, ...]]:
    """Return RolloutOptions.zones for a rollout over `hosts`, from the last `refresh`.

    If no zone was read for a worker, the label in its record counts.
    """
    read_zones = coordinator.memory(NodeZones).by_worker
    workers_by_zone: dict[str, list[str]] = {}
    for host in coordinator.hosts.members():
        if host.role != CONTROL_PLANE:
            zone = read_zones.get(host.name) or host.node_labels.get(ZONE, UNLABELED)
            workers_by_zone.setdefault(zone, []).append(host.name)
    if workers_by_zone.keys() <= {UNLABELED}:
        return {}
    changing = set(hosts)
    return {zone: tuple(workers) for zone, workers in workers_by_zone.items() if not changing.isdisjoint(workers)}
