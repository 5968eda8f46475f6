"""What joins add to the core."""

from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.join import operation


class Join(Feature):
    operations = (operation.OPERATION_TYPE,)
