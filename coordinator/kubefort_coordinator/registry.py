"""The one list of what extends the core, from `lifecycle` and from `features`.

The core calls them in this order, so scheduled operations that are due at the same time start in it too.
"""

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.feature import Feature, install
from kubefort_coordinator.features.adopt.feature import Adopt
from kubefort_coordinator.features.deleted_nodes.feature import DeletedNodes
from kubefort_coordinator.features.hand_back.feature import HandBack
from kubefort_coordinator.features.host_failure.feature import HostFailure
from kubefort_coordinator.features.notifications.feature import Notifications
from kubefort_coordinator.features.patches.feature import Patches
from kubefort_coordinator.features.power.feature import Power
from kubefort_coordinator.features.reboot.feature import Reboots
from kubefort_coordinator.features.repair_events.feature import RepairEvents
from kubefort_coordinator.features.service_addresses.feature import ServiceAddresses
from kubefort_coordinator.features.shutdown.feature import Shutdown
from kubefort_coordinator.lifecycle.addons.feature import Addons
from kubefort_coordinator.lifecycle.address_changes.feature import AddressChanges
from kubefort_coordinator.lifecycle.apply.feature import Apply
from kubefort_coordinator.lifecycle.backups.feature import Backups
from kubefort_coordinator.lifecycle.bootstrap.feature import Bootstrap
from kubefort_coordinator.lifecycle.bundle_retention.feature import BundleRetention
from kubefort_coordinator.lifecycle.certificates.feature import Certificates
from kubefort_coordinator.lifecycle.component_upgrade.feature import ComponentUpgrade
from kubefort_coordinator.lifecycle.etcd_repair.feature import EtcdRepair
from kubefort_coordinator.lifecycle.health.feature import Health
from kubefort_coordinator.lifecycle.join.feature import Join
from kubefort_coordinator.lifecycle.nodes.feature import Nodes
from kubefort_coordinator.lifecycle.reconfigure.feature import Reconfiguration
from kubefort_coordinator.lifecycle.replication.feature import Replication
from kubefort_coordinator.lifecycle.reset.feature import Reset
from kubefort_coordinator.lifecycle.restore.feature import Restore
from kubefort_coordinator.lifecycle.rollout.feature import Rollouts
from kubefort_coordinator.lifecycle.self_upgrade.feature import SelfUpgrade
from kubefort_coordinator.lifecycle.upgrade.feature import Upgrade
from kubefort_coordinator.lifecycle.virtual_ip.feature import VirtualIPOperations

FEATURES: tuple[Feature, ...] = (
    Bootstrap(),
    Join(),
    Reset(),
    Upgrade(),
    Rollouts(),
    EtcdRepair(),
    Backups(),
    VirtualIPOperations(),
    Patches(),
    Reboots(),
    Addons(),
    ServiceAddresses(),
    Power(),
    Health(),
    HostFailure(),
    DeletedNodes(),
    RepairEvents(),
    Nodes(),
    Replication(),
    Restore(),
    AddressChanges(),
    Certificates(),
    Reconfiguration(),
    Apply(),
    Adopt(),
    HandBack(),
    ComponentUpgrade(),
    SelfUpgrade(),
    BundleRetention(),
    Shutdown(),
    Notifications(),
)


def with_features(coordinator: Coordinator) -> Coordinator:
    """Install all features in a new coordinator, and return it."""
    install(coordinator, FEATURES)
    return coordinator
