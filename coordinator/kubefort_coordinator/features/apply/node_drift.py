"""Compare the labels and taints that Kubefort has set with those that the Nodes have."""

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.features.apply.differences import Changes


async def refresh(coordinator: Coordinator) -> None:
    """Read the Nodes for `add_repairs`."""


def add_repairs(changes: Changes, coordinator: Coordinator) -> list[str]:
    """Add to `changes` what puts the labels and taints back. Return what could not be checked."""
    return []
