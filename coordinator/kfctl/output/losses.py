"""Show what an operation loses, in a plan and before the question that confirms it."""

from collections.abc import Iterable, Sequence

from kubefort.model.operations.operation import Loss, OperationState, degraded_workloads

_HEADINGS = {
    "emptydir": "These pods lose the data in their emptyDir volumes when they are evicted:",
    "local-volume": "No other node has the data of these volumes, so their pods cannot start, or start without it:",
    "downtime": "These workloads will have no ready pod while a node is drained:",
    "data": "These objects or data are deleted:",
    "credentials": "These values are replaced, and whatever uses the old ones may stop working:",
    "service": "These services are taken away:",
    "unchecked": "More may be lost than is listed:",
}


def of(operations: Iterable[OperationState]) -> tuple[Loss, ...]:
    """Return the losses of a plan. Several of its operations may drain the same pods."""
    return tuple(dict.fromkeys(loss for operation in operations for loss in operation.losses))


def sections(losses: Sequence[Loss]) -> list[str]:
    """Return a heading with indented lines for each kind of loss."""
    texts = []
    for kind, heading in _HEADINGS.items():
        messages = [loss.message for loss in losses if loss.kind == kind]
        if messages:
            texts.append("\n  ".join([heading, *messages]))
    return texts


def not_covered_by_yes(losses: Sequence[Loss]) -> str | None:
    """Return a warning that names the workloads whose last ready pod stays despite --yes, or None if there is none."""
    workloads = sorted(degraded_workloads(losses))
    if not workloads:
        return None
    # A workload is "KIND NAMESPACE/NAME", and the flag takes NAMESPACE/NAME.
    names = ",".join(workload.rpartition(" ")[2] for workload in workloads)
    return (
        f"Warning: --yes does not cover workloads that are not fully ready: {', '.join(workloads)}. A drain stops "
        "before it evicts their last ready pod. To allow the eviction, run the command without --yes and confirm, or "
        f"pass --ignore-workloads {names}."
    )


def question(text: str, losses: Sequence[Loss], *, drains: bool) -> str:
    """Return the one question of a command, after the losses and what else the answer covers."""
    parts = sections(losses)
    if drains:
        parts.append("Evicted pods lose their emptyDir data, including pods that start from now on.")
    parts.append(text)
    return "\n".join(parts)
