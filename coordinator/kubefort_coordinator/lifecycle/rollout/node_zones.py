"""Read the zones of the workers' Nodes before a rollout is planned, because planning cannot wait for the API."""

import asyncio
import copy
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from kubefort.errors import KubefortError
from kubefort.kubeadm.names import ZONE
from kubefort.kubeadm.upgrades import max_unavailable_count
from kubefort.model.operations.operation import UNLABELED, RolloutOptions
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.system import log

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.context import Coordinator

LOG = log.get("operations")

READ_S = 3.0
READ_S_PER_WORKER = 0.003
"""Together, these are the longest time by which each API server that does not answer delays a repair."""
MAX_ZONE_LENGTH = 63
"""The length of a label's value in Kubernetes."""


@dataclass
class NodeZones:
    """The zone labels that the workers' Nodes had when they were last read.

    Attributes:
        by_worker: The zones by host name, or None if this coordinator has never read them.
        has_failed: The last attempt to read them has failed.
    """

    by_worker: dict[str, str] | None = None
    has_failed: bool = False


async def refresh(coordinator: Coordinator) -> None:
    """Read the zones. If the API does not answer, keep those of the last time: the rollout may be its repair."""
    workers = _workers(coordinator)
    if len(workers) < 2:  # there is nothing to order
        return
    known = coordinator.memory(NodeZones)
    seconds_per_server = READ_S + READ_S_PER_WORKER * len(workers)
    try:
        api = copy.copy(coordinator.kubernetes())
        # A server that hangs must leave time to ask the others, so this copy of the client has a shorter timeout.
        api.timeout = seconds_per_server
        async with asyncio.timeout(seconds_per_server * len(coordinator.hosts.control_planes())):
            known.by_worker = await _read(api, workers)
    except (KubefortError, TimeoutError) as error:
        LOG.warning("cannot read the zones of the nodes; using the last known ones", error=str(error) or "timed out")
        known.has_failed = True
        return
    known.has_failed = False


def _workers(coordinator: Coordinator) -> set[str]:
    return {host.name for host in coordinator.hosts.members() if host.role != CONTROL_PLANE}


async def _read(api: KubernetesClient, workers: Collection[str]) -> dict[str, str]:
    zone_by_worker = {}
    async for page in api.pages("Node", labels=ZONE):
        for node in page:
            metadata = node["metadata"]
            zone = (metadata.get("labels") or {}).get(ZONE)
            if zone and metadata.get("name") in workers:
                zone_by_worker[metadata["name"]] = str(zone)[:MAX_ZONE_LENGTH]
    return zone_by_worker


def warnings(arguments: RolloutOptions, coordinator: Coordinator) -> tuple[str, ...]:
    """Return a warning if the last `refresh` has failed, and a batch of this rollout can have several workers."""
    if not coordinator.memory(NodeZones).has_failed:
        return ()
    workers = _workers(coordinator).intersection(arguments.hosts)
    if len(workers) < 2 or max_unavailable_count(arguments.max_unavailable, len(workers)) < 2:
        return ()
    warning = (
        "cannot read the zones of the nodes from the API: a batch may span zones or take a whole one; "
        "to rule that out, change one worker at a time, or try again when the API answers"
    )
    return (warning,)


def around(
    coordinator: Coordinator, hosts: Iterable[str], journalled: Mapping[str, Sequence[str]] | None = None
) -> dict[str, tuple[str, ...]]:
    """Return RolloutOptions.zones for a rollout over `hosts`, from the last `refresh`.

    `journalled` has the zones of a rollout that begins again. They count if this coordinator has never read any, as
    after a restart while the API is down. If no zone is known for a worker, the label in its record counts.
    """
    read_zones = coordinator.memory(NodeZones).by_worker
    if read_zones is None:
        read_zones = {}
        for zone, workers in (journalled or {}).items():
            read_zones.update(dict.fromkeys(workers, zone))
    workers_by_zone: dict[str, list[str]] = {}
    for host in coordinator.hosts.members():
        if host.role != CONTROL_PLANE:
            zone = read_zones.get(host.name) or host.node_labels.get(ZONE, UNLABELED)
            workers_by_zone.setdefault(zone, []).append(host.name)
    if workers_by_zone.keys() <= {UNLABELED}:
        return {}
    changing = set(hosts)
    return {zone: tuple(workers) for zone, workers in workers_by_zone.items() if not changing.isdisjoint(workers)}
