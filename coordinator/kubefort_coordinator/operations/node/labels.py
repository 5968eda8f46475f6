"""Mark: a node gets labels and taints, or loses them, for as long as its host is known."""

from __future__ import annotations

from kubefort.config.validation import check_labels_and_taints
from kubefort.errors import InvalidInput, Refused
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.operation import LabelArguments
from kubefort.model.versions import parse, rules

from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.operation import Kind
from kubefort_coordinator.operations.node import drain
from kubefort_coordinator.operations.node.label_phases import LabelNode


def check(arguments: LabelArguments, coordinator: Coordinator) -> None:
    """Raises where the host is no node, where something is no label or taint, or where it is not the operator's."""
    drain.require_node(arguments.host, coordinator)
    change = arguments.change
    labels = {key: value or "" for key, value in change.labels.items()}
    problems = [each.message for each in check_labels_and_taints("", labels, change.taints)]
    if problems:
        raise InvalidInput("; ".join(problems), "labels are like disk=ssd, taints like dedicated=db:NoSchedule")
    if not labels and not change.taints and not change.untaint:
        raise InvalidInput("no label and no taint is named", "like disk=ssd, or disk- to take it away")
    if coordinator.records.require_host(arguments.host).role == CONTROL_PLANE:
        table = rules(parse(coordinator.records.require_cluster().cluster.kubernetes_version))
        named = {*labels, *(t.key for t in change.taints), *(name.partition(":")[0] for name in change.untaint)}
        ours = sorted(named & {*table.control_plane_labels, *table.control_plane_taints})
        if ours:
            raise Refused(
                f"{', '.join(ours)} belongs to every control-plane host, and comes back at the next upgrade",
                "let pods tolerate it instead",
            )


def title(arguments: LabelArguments) -> str:
    """With each mark as kubectl writes it."""
    change = arguments.change
    labels = [f"{key}-" if value is None else f"{key}={value}" for key, value in change.labels.items()]
    taints = [f"{t.key}={t.value}:{t.effect}" if t.value else f"{t.key}:{t.effect}" for t in change.taints]
    return f"Mark {arguments.host}: {' '.join([*labels, *taints, *(f'{name}-' for name in change.untaint)])}"


KIND = Kind(
    name="mark",
    arguments=LabelArguments,
    title=title,
    hosts=lambda arguments: (arguments.host,),
    phases=lambda arguments, _: (LabelNode(arguments.host, arguments.change),),
    check=check,
)
