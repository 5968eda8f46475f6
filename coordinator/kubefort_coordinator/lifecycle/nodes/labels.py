"""The operation that adds or removes a node's labels and taints, and stores them with its host."""

from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar

from kubefort.config.validation import check_labels_and_taints
from kubefort.errors import InvalidInput, Refused
from kubefort.model.operations.operation import LabelArguments, NodeChange
from kubefort.model.settings.cluster import CONTROL_PLANE, NodePool, Taint
from kubefort.model.versions import ROLE_KEY
from msgspec.structs import replace

from kubefort_coordinator.core import feature
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import cluster_of
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, OperationType
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.hosts import bgp_peers
from kubefort_coordinator.lifecycle.hosts.node_labels import apply_label_change, is_untainted, label_change_patch
from kubefort_coordinator.lifecycle.nodes import drain
from kubefort_coordinator.lifecycle.objects import writes
from kubefort_coordinator.lifecycle.workloads import out_of_service


def node_write(name: str, change: NodeChange) -> writes.Write:
    """Return the write that applies a change to a Node object."""
    return writes.of_node(name, partial(label_change_patch, change=change))


@dataclass(frozen=True)
class LabelNode(Phase):
    """Apply the change to the Node object, keeping labels and taints that were set by others."""

    change: NodeChange = field(default_factory=NodeChange)
    name: ClassVar[str] = "label-node"

    @property
    def title(self) -> str:
        return f"Update the labels and taints of node {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if _only_restores(self.change):
            return await self._restore(coordinator)
        host = coordinator.records.require_host(self.host)
        if settings := cluster_of(coordinator.records.require_cluster().cluster, host).bgp:
            await bgp_peers.check_hosts(coordinator, settings, (host,), {host.name: self.change})
            host = coordinator.records.require_host(self.host)  # the record may have changed during the check
        labels, taints = apply_label_change(host.labels, host.taints, self.change)
        untainted = host.role == CONTROL_PLANE and is_untainted(self.change, was_untainted=host.untainted)
        coordinator.publisher.update_host(self.host, labels=labels, taints=taints, untainted=untainted)
        kubernetes = coordinator.kubernetes()
        if await kubernetes.get("Node", self.host) is None:
            raise Refused(f"node {self.host} not found", "run `kubectl get nodes` to list the nodes")
        change = _without_outdated_repairs(self.change, coordinator.records.require_host(self.host))
        await node_write(self.host, _keeping_pool(change, host.pool)).send(kubernetes)
        return DONE

    async def _restore(self, coordinator: Coordinator) -> Outcome:
        """Put back what the Node has lost. A Node that is gone must not hold up the rest of the operation."""
        kubernetes = coordinator.kubernetes()
        if await kubernetes.get("Node", self.host) is None:
            return Done(f"the labels and taints of {self.host} were not restored, because it has no Node")
        change = _without_outdated_repairs(self.change, coordinator.records.require_host(self.host))
        await node_write(self.host, change).send(kubernetes)
        return DONE


def _only_restores(change: NodeChange) -> bool:
    """Return whether a change puts something back on the Node, and leaves the host's record as it is."""
    changes_record = bool(change.labels or change.taints or change.untaint)
    return not changes_record and bool(change.restored_labels or change.restored_taints)


def _without_outdated_repairs(change: NodeChange, host: HostRecord) -> NodeChange:
    """Drop the repairs of labels and taints that an operator has removed or changed since the plan."""
    wanted_labels = host.node_labels
    labels = {key: value for key, value in change.restored_labels.items() if wanted_labels.get(key) == value}
    taints = tuple(taint for taint in change.restored_taints if taint in host.node_taints)
    return replace(change, restored_labels=labels, restored_taints=taints)


def _keeping_pool(change: NodeChange, pool: NodePool | None) -> NodeChange:
    """Return a change after which the Node has the pool's label or taint again, if the host's own is removed."""
    if pool is None:
        return change
    labels = {key: pool.labels.get(key) if value is None else value for key, value in change.labels.items()}
    _, unaffected_taints = apply_label_change({}, pool.taints, NodeChange(untaint=change.untaint))
    taints_of_pool = [taint for taint in pool.taints if taint not in unaffected_taints]
    return replace(change, labels=labels, taints=(*taints_of_pool, *change.taints))


def _require_no_removal_from_pool(host: HostRecord, change: NodeChange) -> None:
    """Raise Refused if the change removes a label or a taint that the host has only from its pool."""
    if host.pool is None:
        return
    inherited = [key for key in host.pool.labels if key not in host.labels]
    removed = [key for key in inherited if key in change.labels and change.labels[key] is None]
    own_taint_keys = {taint.key for taint in host.taints}
    _, unaffected_taints = apply_label_change({}, host.pool.taints, NodeChange(untaint=change.untaint))
    for taint in host.pool.taints:
        if taint not in unaffected_taints and taint.key not in own_taint_keys:
            removed.append(taint.key)
    if removed:
        raise Refused(
            f"cannot remove {removed[0]} from {host.name}: it comes from the pool {host.pool.name}",
            "change the pool or move the host in cluster.yaml, and run `kfctl apply -f cluster.yaml`",
        )


def check(arguments: LabelArguments, coordinator: Coordinator) -> None:
    """Raise like `check_change`, and Refused for the removal of a label or a taint that comes from a pool."""
    if arguments.change.restored_labels or arguments.change.restored_taints:
        raise InvalidInput("cannot restore labels or taints with this operation", "run `kfctl apply -f cluster.yaml`")
    check_change(arguments, coordinator)
    _require_no_removal_from_pool(coordinator.records.require_host(arguments.host), arguments.change)


def check_change(arguments: LabelArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput for an invalid change, and Refused for a host that has not joined or a role label."""
    drain.require_staying(arguments.host, coordinator)
    change = arguments.change
    if _only_restores(change):
        return
    labels = {key: value or "" for key, value in change.labels.items()}  # None removes a label
    problems = [problem.message for problem in check_labels_and_taints("", labels, change.taints)]
    if problems:
        raise InvalidInput("; ".join(problems), "write labels like disk=ssd and taints like dedicated=db:NoSchedule")
    if not labels and not change.taints and not change.untaint:
        raise InvalidInput("no label or taint was specified", "pass disk=ssd to add a label, or disk- to remove it")
    taint_keys = {taint.key for taint in change.taints}
    taint_keys.update(removal.partition(":")[0] for removal in change.untaint)  # each is KEY or KEY:EFFECT
    if (
        out_of_service.KEY in taint_keys
        and feature.absence(coordinator, coordinator.records.require_host(arguments.host)).is_fenced
    ):
        raise Refused(
            f"cannot change the taint {out_of_service.KEY}: {arguments.host} is fenced",
            f"power on {arguments.host}; the taint is removed when the host is back",
        )
    if ROLE_KEY in labels and coordinator.records.require_host(arguments.host).role == CONTROL_PLANE:
        raise Refused(
            f"cannot change the label {ROLE_KEY}: it marks {arguments.host} as a control-plane node",
            f"to run pods on it, remove the taint instead: kfctl node taint {arguments.host} {ROLE_KEY}-",
        )
    if change.labels:
        host = coordinator.records.require_host(arguments.host)
        bgp_peers.require(coordinator.records.require_cluster().cluster, (host,), {host.name: change})


def format_taint(taint: Taint) -> str:
    """Return a taint in kubectl's syntax."""
    key_and_value = f"{taint.key}={taint.value}" if taint.value else taint.key
    return f"{key_and_value}:{taint.effect}"


def title(arguments: LabelArguments) -> str:
    """Return the operation's title, with labels and taints in kubectl syntax."""
    change = arguments.change
    words = []
    for key, value in change.labels.items():
        words.append(f"{key}-" if value is None else f"{key}={value}")
    words += [format_taint(taint) for taint in change.taints]
    words += [f"{removal}-" for removal in change.untaint]
    return f"Update node {arguments.host}: {' '.join(words)}"


OPERATION_TYPE: OperationType[LabelArguments] = OperationType(
    name="label",
    arguments=LabelArguments,
    title=title,
    phases=lambda arguments, _: (LabelNode(arguments.host, arguments.change),),
    hosts=lambda arguments: (arguments.host,),
    needs=concurrency.LABEL,
    admission=Admission(check=check),
)
