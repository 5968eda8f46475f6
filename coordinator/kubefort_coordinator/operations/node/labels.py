"""The operation that adds or removes a node's labels and taints, and stores them with its host."""

from __future__ import annotations

from kubefort.config.validation import check_labels_and_taints
from kubefort.errors import InvalidInput, Refused
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.operation import LabelArguments
from kubefort.model.versions import parse, rules

from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.operation import OperationType
from kubefort_coordinator.operations.node import drain
from kubefort_coordinator.operations.node.label_phases import LabelNode


def check(arguments: LabelArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput for an invalid change, and Refused for a host that has not joined or a reserved key."""
    drain.require_node(arguments.host, coordinator)
    change = arguments.change
    labels = {key: value or "" for key, value in change.labels.items()}
    problems = [each.message for each in check_labels_and_taints("", labels, change.taints)]
    if problems:
        raise InvalidInput("; ".join(problems), "write labels like disk=ssd and taints like dedicated=db:NoSchedule")
    if not labels and not change.taints and not change.untaint:
        raise InvalidInput("no label or taint was specified", "pass disk=ssd to add a label, or disk- to remove it")
    if coordinator.records.require_host(arguments.host).role == CONTROL_PLANE:
        table = rules(parse(coordinator.records.require_cluster().cluster.kubernetes_version))
        named = {*labels, *(t.key for t in change.taints), *(name.partition(":")[0] for name in change.untaint)}
        reserved = sorted(named & {*table.control_plane_labels, *table.control_plane_taints})
        if reserved:
            raise Refused(
                f"cannot change {', '.join(reserved)}: every upgrade sets it on control-plane nodes again",
                "add a toleration to the pods instead",
            )


def title(arguments: LabelArguments) -> str:
    """Return the operation's title, with labels and taints in kubectl syntax."""
    change = arguments.change
    labels = [f"{key}-" if value is None else f"{key}={value}" for key, value in change.labels.items()]
    taints = [f"{t.key}={t.value}:{t.effect}" if t.value else f"{t.key}:{t.effect}" for t in change.taints]
    return f"Update node {arguments.host}: {' '.join([*labels, *taints, *(f'{name}-' for name in change.untaint)])}"


OPERATION_TYPE = OperationType(
    name="label",
    arguments=LabelArguments,
    title=title,
    hosts=lambda arguments: (arguments.host,),
    phases=lambda arguments, _: (LabelNode(arguments.host, arguments.change),),
    check=check,
)
