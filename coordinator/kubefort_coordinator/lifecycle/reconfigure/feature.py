"""What changes of settings add to the core."""

from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.reconfigure import convert, load_balancer, restart, settings


class Reconfiguration(Feature):
    operations = (convert.OPERATION_TYPE, restart.OPERATION_TYPE, settings.OPERATION_TYPE, load_balancer.OPERATION_TYPE)
