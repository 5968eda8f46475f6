"""What the bootstrap adds to the core."""

from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.bootstrap import operation


class Bootstrap(Feature):
    operations = (operation.OPERATION_TYPE,)
