"""The registry of operation kinds and planners."""

from __future__ import annotations

from collections.abc import Mapping

from kubefort_coordinator.engine.concurrency import INTERRUPTIONS, Interruption
from kubefort_coordinator.engine.operation import Kind
from kubefort_coordinator.engine.planner import Planner
from kubefort_coordinator.operations.apply import planner as apply
from kubefort_coordinator.operations.certs import import_signed, renew, rotate, rotate_fleet_ca, rotate_snapshot_key
from kubefort_coordinator.operations.etcd import defragment, rebuild, restore, snapshot
from kubefort_coordinator.operations.ha import confirm_restore, force_sync, store
from kubefort_coordinator.operations.lifecycle import adopt, bootstrap, join, reset
from kubefort_coordinator.operations.node import drain, labels
from kubefort_coordinator.operations.reconfigure import addons, convert, load_balancer, restart, settings
from kubefort_coordinator.operations.upgrade import cluster, component, multi_minor, reboot, self_upgrade
from kubefort_coordinator.operations.vip import move, rotate_key, service_pool

GROUPS: Mapping[str, tuple[Kind, ...]] = {
    # Row and column of `INTERRUPTIONS` → the kinds that it applies to.
    "bootstrap": (bootstrap.KIND, adopt.KIND),
    "join": (join.KIND, rebuild.KIND),
    "reset": (reset.KIND,),
    "upgrade": (cluster.KIND, component.KIND, reboot.KIND),
    "rolling": (
        convert.KIND,
        restart.KIND,
        settings.KIND,
        load_balancer.KIND,
        renew.KIND,
        rotate.KIND,
        rotate_fleet_ca.KIND,
        self_upgrade.KIND,
        store.KIND,
        addons.KIND,
        addons.REPAIR,
    ),
    "vip": (move.KIND, rotate_key.KIND),
    "drain": (drain.DRAIN,),
    "cordon": (drain.CORDON, drain.UNCORDON),
    "label": (labels.KIND, service_pool.KIND),
    "snapshot": (
        snapshot.SAVE,
        snapshot.VERIFY,
        snapshot.FETCH,
        snapshot.DELETE,
        defragment.KIND,
        rotate_snapshot_key.KIND,
        # These run concurrently, because any other operation may be waiting for them.
        import_signed.KIND,
        force_sync.KIND,
        confirm_restore.KIND,
    ),
    "restore": (restore.KIND,),
}
KINDS: Mapping[str, Kind] = {kind.name: kind for kinds in GROUPS.values() for kind in kinds}
PLANNERS: Mapping[str, Planner] = {each.name: each for each in (apply.PLANNER, multi_minor.PLANNER)}

_GROUP_OF = {kind.name: group for group, kinds in GROUPS.items() for kind in kinds}


def interruption(running: str, new: str, *, same_host: bool) -> Interruption:
    """Return how to handle a `new` operation while a `running` one is in progress. Unknown kinds are queued."""
    rules = INTERRUPTIONS.get((_GROUP_OF.get(running, ""), _GROUP_OF.get(new, "")), ("queue", "queue"))
    return rules[0 if same_host else 1]
