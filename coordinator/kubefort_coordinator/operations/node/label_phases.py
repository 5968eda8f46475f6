"""Labels and taints of a node: in the record first, so that the node has them whenever it joins again."""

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
    """The node has what the change asks for; what others put on it stays."""

    change: NodeChange = field(default_factory=NodeChange)
    name: ClassVar[str] = "label-node"

    @property
    def title(self) -> str:
        return f"Mark node {self.host} and remember it"

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.require_host(self.host)
        labels, taints = apply_label_change(host.labels, host.taints, self.change)
        coordinator.publisher.update_host(self.host, labels=labels, taints=taints)
        kubernetes = coordinator.kubernetes()
        node = await kubernetes.get("Node", self.host)
        if node is None:
            raise Refused(f"there is no node {self.host}", "see `kubectl get nodes`")
        patch = label_change_patch(node, self.change)
        if patch:
            await kubernetes.patch_node(self.host, patch)
        return DONE
