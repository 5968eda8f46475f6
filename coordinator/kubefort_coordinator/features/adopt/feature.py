"""What adoption adds to the core."""

from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.features.adopt import operation


class Adopt(Feature):
    operations = (operation.OPERATION_TYPE,)
