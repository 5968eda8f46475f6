"""What the repair of deleted Nodes adds to the core."""

from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.features.deleted_nodes import controller


class DeletedNodes(Feature):
    controllers = (controller.DeletedNodeController,)
