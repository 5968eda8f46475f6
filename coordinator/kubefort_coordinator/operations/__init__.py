"""Operations: lists of phases that read aloud as what happens, and the table of all of them."""

from __future__ import annotations

from collections.abc import Mapping

from kubefort_coordinator.operations import (
    adopt,
    bootstrap,
    configure,
    convert,
    defragment_etcd,
    etcd_restore,
    etcd_snapshot,
    import_certificates,
    join,
    load_balancer,
    mark,
    nodes,
    overrule,
    rebuild_etcd,
    renew,
    reset,
    restart,
    rotate,
    self_upgrade,
    store,
    upgrade,
    upgrade_component,
    vip_move,
    vip_rotate_key,
)
from kubefort_coordinator.operations.interruptions import INTERRUPTIONS, Interruption
from kubefort_coordinator.operations.kind import Kind

GROUPS: Mapping[str, tuple[Kind, ...]] = {
    # row and column of `interruptions.TABLE` → the kinds for which it speaks
    "bootstrap": (bootstrap.KIND, adopt.KIND),
    "join": (join.KIND, rebuild_etcd.KIND),
    "reset": (reset.KIND,),
    "upgrade": (upgrade.KIND, upgrade_component.KIND),
    "rolling": (
        convert.KIND,
        restart.KIND,
        configure.KIND,
        load_balancer.KIND,
        renew.KIND,
        rotate.KIND,
        self_upgrade.KIND,
        store.KIND,
    ),
    "vip": (vip_move.KIND, vip_rotate_key.KIND),
    "drain": (nodes.DRAIN,),
    "cordon": (nodes.CORDON, nodes.UNCORDON),
    "mark": (mark.KIND,),
    "snapshot": (
        etcd_snapshot.SAVE,
        etcd_snapshot.VERIFY,
        etcd_snapshot.FETCH,
        etcd_snapshot.DELETE,
        defragment_etcd.KIND,
        # What any other one may wait for.
        import_certificates.KIND,
        overrule.KIND,
    ),
    "restore": (etcd_restore.KIND,),
}
KINDS: Mapping[str, Kind] = {kind.name: kind for kinds in GROUPS.values() for kind in kinds}

_GROUP_OF = {kind.name: group for group, kinds in GROUPS.items() for kind in kinds}


def interruption(running: str, new: str, *, same_host: bool) -> Interruption:
    """What becomes of an operation of kind `new` while one of kind `running` runs; one of a kind that is not known (any
    more) is waited for."""
    words = INTERRUPTIONS.get((_GROUP_OF.get(running, ""), _GROUP_OF.get(new, "")), ("queue", "queue"))
    return words[0 if same_host else 1]
