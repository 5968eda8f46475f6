"""What resets add to the core."""

from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.reset import operation


class Reset(Feature):
    operations = (operation.OPERATION_TYPE,)
