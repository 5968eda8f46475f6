"""The registry of operation kinds and planners."""

from __future__ import annotations

from collections.abc import Mapping

from kubefort_coordinator.core.engine.concurrency import INTERRUPTIONS, Interruption
from kubefort_coordinator.core.engine.operation import OperationType
from kubefort_coordinator.core.engine.planner import Planner
from kubefort_coordinator.core.operations import bootstrap, join, reset
from kubefort_coordinator.core.operations.upgrade import cluster, multi_minor
from kubefort_coordinator.features.addons import operations as addons
from kubefort_coordinator.features.address_changes import relocate, set_address
from kubefort_coordinator.features.adopt import operation as adopt
from kubefort_coordinator.features.apply import planner as apply
from kubefort_coordinator.features.backups import operations as snapshot
from kubefort_coordinator.features.backups import rotate_snapshot_key
from kubefort_coordinator.features.certificates import import_signed, renew, rotate, rotate_fleet_ca
from kubefort_coordinator.features.component_upgrade import operation as component
from kubefort_coordinator.features.etcd_repair import defragment, rebuild
from kubefort_coordinator.features.nodes import drain, labels
from kubefort_coordinator.features.power import fence
from kubefort_coordinator.features.power import operation as power
from kubefort_coordinator.features.power import settings as power_settings
from kubefort_coordinator.features.reboot import operation as reboot
from kubefort_coordinator.features.reconfigure import convert, load_balancer, restart, settings
from kubefort_coordinator.features.replication import store
from kubefort_coordinator.features.restore import accept_data, accept_disks, confirm_restore, force_sync
from kubefort_coordinator.features.restore import cluster as restore_cluster
from kubefort_coordinator.features.restore import etcd as restore
from kubefort_coordinator.features.self_upgrade import operation as self_upgrade
from kubefort_coordinator.features.service_addresses import pool as service_pool
from kubefort_coordinator.features.virtual_ip import move, rotate_key

GROUPS: Mapping[str, tuple[OperationType, ...]] = {
    # Row and column of `INTERRUPTIONS` → the kinds that it applies to.
    "bootstrap": (bootstrap.OPERATION_TYPE, adopt.OPERATION_TYPE),
    "join": (join.OPERATION_TYPE, rebuild.OPERATION_TYPE),
    "reset": (reset.OPERATION_TYPE,),
    "upgrade": (cluster.OPERATION_TYPE, component.OPERATION_TYPE, reboot.OPERATION_TYPE),
    "rolling": (
        convert.OPERATION_TYPE,
        restart.OPERATION_TYPE,
        set_address.OPERATION_TYPE,
        settings.OPERATION_TYPE,
        load_balancer.OPERATION_TYPE,
        renew.OPERATION_TYPE,
        rotate.OPERATION_TYPE,
        rotate_fleet_ca.OPERATION_TYPE,
        self_upgrade.OPERATION_TYPE,
        store.OPERATION_TYPE,
        addons.OPERATION_TYPE,
        addons.REPAIR,
    ),
    "vip": (move.OPERATION_TYPE, rotate_key.OPERATION_TYPE),
    "drain": (drain.DRAIN,),
    "cordon": (drain.CORDON, drain.UNCORDON),
    "label": (labels.OPERATION_TYPE, service_pool.OPERATION_TYPE, power_settings.OPERATION_TYPE),
    "snapshot": (
        snapshot.SAVE,
        snapshot.VERIFY,
        snapshot.FETCH,
        snapshot.DELETE,
        defragment.OPERATION_TYPE,
        rotate_snapshot_key.OPERATION_TYPE,
        # These run concurrently, because any other operation may be waiting for them.
        import_signed.OPERATION_TYPE,
        force_sync.OPERATION_TYPE,
        accept_disks.OPERATION_TYPE,
        confirm_restore.OPERATION_TYPE,
        accept_data.OPERATION_TYPE,
    ),
    "restore": (restore.OPERATION_TYPE, restore_cluster.OPERATION_TYPE, relocate.OPERATION_TYPE),
    "power": (power.OPERATION_TYPE, fence.OPERATION_TYPE),
}
OPERATION_TYPES: Mapping[str, OperationType] = {kind.name: kind for kinds in GROUPS.values() for kind in kinds}
PLANNERS: Mapping[str, Planner] = {each.name: each for each in (apply.PLANNER, multi_minor.PLANNER)}

_GROUP_OF = {kind.name: group for group, kinds in GROUPS.items() for kind in kinds}


def interruption(running: str, new: str, *, same_host: bool) -> Interruption:
    """Return how to handle a `new` operation while a `running` one is in progress. Unknown kinds are queued."""
    rules = INTERRUPTIONS.get((_GROUP_OF.get(running, ""), _GROUP_OF.get(new, "")), ("queue", "queue"))
    return rules[0 if same_host else 1]
