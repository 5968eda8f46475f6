"""What upgrades of Kubernetes add to the core."""

from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.upgrade import operation


class Upgrade(Feature):
    operations = (operation.OPERATION_TYPE,)
