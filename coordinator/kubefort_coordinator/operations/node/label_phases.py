"""The phase that changes a node's labels and taints. They are stored first, so they survive a rejoin."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.errors import Refused
from kubefort.model.operation import NodeChange

from kubefort_coordinator.clients.kubernetes.node_labels import apply_label_change, label_change_patch
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase


@dataclass(frozen=True)
class LabelNode(Phase):
    """Apply the change to the Node object, keeping labels and taints that were set by others."""

    change: NodeChange = field(default_factory=NodeChange)
    name: ClassVar[str] = "label-node"

    @property
    def title(self) -> str:
        return f"Update the labels and taints of node {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.require_host(self.host)
        labels, taints = apply_label_change(host.labels, host.taints, self.change)
        coordinator.publisher.update_host(self.host, labels=labels, taints=taints)
        kubernetes = coordinator.kubernetes()
        node = await kubernetes.get("Node", self.host)
        if node is None:
            raise Refused(f"node {self.host} not found", "run `kubectl get nodes` to list the nodes")
        patch = label_change_patch(node, self.change)
        if patch:
            await kubernetes.patch_node(self.host, patch)
        return DONE
