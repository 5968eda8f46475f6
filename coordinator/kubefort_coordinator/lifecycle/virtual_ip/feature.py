"""What the operations on the virtual IP add to the core."""

from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.virtual_ip import move, rotate_key
from kubefort_coordinator.lifecycle.virtual_ip.rotate_key import due


class VirtualIPOperations(Feature):
    operations = (move.OPERATION_TYPE, rotate_key.OPERATION_TYPE)
    schedule = {rotate_key.OPERATION_TYPE.name: due}
