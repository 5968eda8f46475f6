"""Find the pods that a change of taints deletes."""

from kubefort.model.operations.operation import ConfigureArguments, Loss
from kubefort.model.text import format_names

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.features.reconfigure import node_pools


async def losses(arguments: ConfigureArguments, coordinator: Coordinator) -> list[Loss]:
    """Return what the NoExecute taints of the change delete."""
    losses = []
    evicting_nodes = node_pools.evicting_hosts(arguments, coordinator)
    for name, change in arguments.nodes.items():
        if name not in evicting_nodes and any(taint.effect == "NoExecute" for taint in change.taints):
            evicting_nodes.append(name)
    if evicting_nodes:
        losses.append(Loss("service", f"a NoExecute taint deletes pods at once on {format_names(evicting_nodes)}"))
    return losses
