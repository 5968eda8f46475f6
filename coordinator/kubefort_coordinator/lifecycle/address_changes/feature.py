"""What address changes add to the core."""

from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.address_changes import controller, relocate, set_address


class AddressChanges(Feature):
    operations = (set_address.OPERATION_TYPE, relocate.OPERATION_TYPE)
    controllers = (controller.HostAddresses,)
