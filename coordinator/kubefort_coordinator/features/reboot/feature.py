"""What reboots add to the core."""

from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.features.reboot import daemon_pods, operation
from kubefort_coordinator.features.reboot.schedule import due


class Reboots(Feature):
    operations = (operation.OPERATION_TYPE,)
    schedule = {operation.OPERATION_TYPE.name: due}
    controllers = (daemon_pods.DaemonPodsAfterBoot,)
