"""Compare the labels and taints that Kubefort has set with those that the Nodes have.

Only those of a host and of its pool count. The taint and the labels that come with the role of a control-plane host do
not: operators remove them with kubectl on purpose, as kubeadm's documentation advises.
"""

from dataclasses import dataclass
from typing import NamedTuple

from kubefort.errors import KubefortError, Refused
from kubefort.kubeadm.node_pools import lasting
from kubefort.model.operations.operation import ConfigureArguments, NodeChange
from kubefort.model.settings.cluster import Taint
from kubefort.model.text import format_names
from kubefort.system.retry import within
from msgspec.structs import replace

from kubefort_coordinator.core import feature
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.apply.differences import Changes
from kubefort_coordinator.lifecycle.hosts.node_labels import as_object, is_role_taint, taints_on
from kubefort_coordinator.lifecycle.nodes import drain
from kubefort_coordinator.lifecycle.nodes.labels import format_taint
from kubefort_coordinator.lifecycle.reconfigure import node_pools
from kubefort_coordinator.lifecycle.workloads import out_of_service

TIMEOUT_S = 5.0
"""How long a plan waits for the Nodes. The file may be the one that repairs the API servers."""


class _LiveNode(NamedTuple):
    labels: dict[str, str]
    taints: tuple[Taint, ...]


class _NodeListing(NamedTuple):
    """The Nodes by name. If they could not be read, there are none, and `failure` says why."""

    nodes: dict[str, _LiveNode]
    failure: str | None = None


@dataclass
class _LastListing:
    """What `refresh` has read, or None if there was nothing to compare."""

    listing: _NodeListing | None = None


async def refresh(coordinator: Coordinator) -> None:
    """Read the Nodes for `add_repairs`, unless no host has a label or a taint."""
    listing = None
    if any(_has_labels_or_taints(host) for host in coordinator.hosts.members()):
        try:
            listing = _NodeListing(await within(TIMEOUT_S, _read_nodes(coordinator)))
        except TimeoutError:
            listing = _NodeListing({}, f"the API server did not answer within {TIMEOUT_S:.0f} s")
        except KubefortError as error:
            listing = _NodeListing({}, f"the Nodes cannot be read ({error.message})")
    coordinator.memory(_LastListing).listing = listing


async def _read_nodes(coordinator: Coordinator) -> dict[str, _LiveNode]:
    nodes = {}
    async for page in coordinator.kubernetes().pages("Node"):
        for node in page:
            metadata = node["metadata"]
            nodes[metadata["name"]] = _LiveNode(dict(metadata.get("labels") or {}), taints_on(node))
    return nodes


def _has_labels_or_taints(host: HostRecord) -> bool:
    return bool(host.node_labels or lasting(host.node_taints))


def add_repairs(changes: Changes, coordinator: Coordinator) -> list[str]:
    """Add to `changes` what puts the labels and taints back. Return what could not be checked."""
    listing = coordinator.memory(_LastListing).listing
    if listing is None:
        return []
    if listing.failure is not None:
        return [f"not checked, because {listing.failure}: the labels and taints of the nodes"]

    cluster = coordinator.records.require_cluster().cluster
    index, configure = _find_configure(changes)
    planned_hosts = node_pools.planned_hosts(configure, coordinator)

    node_changes = dict(configure.nodes)
    without_node = []
    for host in coordinator.hosts.members():
        # The Node of a host with an unfinished change of its pool rightly has the labels and taints of the old one.
        if not _has_labels_or_taints(host) or host.leaving or host.is_behind_pool(cluster):
            continue
        live = listing.nodes.get(host.name)
        if live is None:
            without_node.append(host.name)
            continue
        planned = planned_hosts.get(host.name, host)
        labels = _lost_labels(host, planned, live)
        taints = _lost_taints(host, planned, live, is_fenced=feature.absence(coordinator, host).is_fenced)
        if (labels or taints) and _is_staying(host, coordinator):
            change = node_changes.get(host.name, NodeChange())
            node_changes[host.name] = replace(change, restored_labels=labels, restored_taints=taints)
            _note_repair(changes, host.name, live, node_changes[host.name])

    repairing = ("configure", replace(configure, nodes=node_changes))
    if index is not None:
        changes.operations[index] = repairing
    elif node_changes:
        changes.operations.append(repairing)
    if not without_node:
        return []
    return [f"not checked, because there is no such Node: the labels and taints of {format_names(without_node)}"]


def _find_configure(changes: Changes) -> tuple[int | None, ConfigureArguments]:
    """Return the index and the arguments of the configure operation, or None and empty arguments if there is none."""
    for index, (_, step) in enumerate(changes.operations):
        if isinstance(step, ConfigureArguments):
            return index, step
    return None, ConfigureArguments()


def _is_staying(host: HostRecord, coordinator: Coordinator) -> bool:
    """Return False for a host that is being removed. A repair of its Node would get the whole file refused."""
    try:
        drain.require_staying(host.name, coordinator)
    except Refused:
        return False
    return True


def _lost_labels(host: HostRecord, planned: HostRecord, live: _LiveNode) -> dict[str, str]:
    """Return the labels that the Node lacks, of those that the host has now and still has as `planned`."""
    planned_labels = planned.node_labels
    lost = {}
    for key, value in host.node_labels.items():
        if planned_labels.get(key) == value and live.labels.get(key) != value:
            lost[key] = value
    return lost


def _lost_taints(host: HostRecord, planned: HostRecord, live: _LiveNode, *, is_fenced: bool) -> tuple[Taint, ...]:
    """Return the taints that the Node lacks, of those that the host has now and still has as `planned`."""
    lost = []
    for taint in lasting(host.node_taints):
        is_removed_on_purpose = host.untainted and is_role_taint(as_object(taint))
        is_replaced_by_fence = is_fenced and taint.key == out_of_service.KEY
        if is_removed_on_purpose or is_replaced_by_fence:
            continue
        if taint in planned.node_taints and taint not in live.taints:
            lost.append(taint)
    return tuple(lost)


def _note_repair(changes: Changes, name: str, live: _LiveNode, change: NodeChange) -> None:
    for key, value in change.restored_labels.items():
        changes.note(f"nodes.{name}.labels.{key}", live.labels.get(key), value)
    present = {(taint.key, taint.effect): format_taint(taint) for taint in live.taints}
    for taint in change.restored_taints:
        changes.note(f"nodes.{name}.taints", present.get((taint.key, taint.effect)), format_taint(taint))
