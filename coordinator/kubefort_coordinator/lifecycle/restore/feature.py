"""What restores add to the core."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.backups.records import LEFT_OUT, LeftOut
from kubefort_coordinator.lifecycle.restore import (
    accept_data,
    accept_disks,
    cluster,
    confirm_restore,
    etcd,
    force_sync,
    learn_phases,
)


class Restore(Feature):
    operations = (
        etcd.OPERATION_TYPE,
        cluster.OPERATION_TYPE,
        confirm_restore.OPERATION_TYPE,
        force_sync.OPERATION_TYPE,
        accept_disks.OPERATION_TYPE,
        accept_data.OPERATION_TYPE,
    )

    def phases(self, coordinator: Coordinator, point: hooks.Point) -> Iterable[Phase]:
        if isinstance(point, hooks.BeforeJoin):
            return (learn_phases.KeepRunningNode(hosts=(point.host,)),)
        return ()

    def notice(self, coordinator: Coordinator, event: hooks.Event) -> None:
        if isinstance(event, hooks.HostConnected):
            coordinator.publisher.update_part(event.host, LEFT_OUT, None)

    def describe_hosts(self, coordinator: Coordinator, hosts: Sequence[HostRecord]) -> Mapping[str, Mapping[str, Any]]:
        """Mark the hosts that a restore has left out, and that may still have the old coordinator or the old etcd."""
        absent_since_restore = [host for host in hosts if LEFT_OUT.of(host)]
        if not absent_since_restore:
            return {}
        is_restoring = _is_etcd_restore_unfinished(coordinator)
        return {
            host.name: {"left_out": True}
            for host in absent_since_restore
            if LEFT_OUT.of(host) == LeftOut(superseded=True) or (is_restoring and host.role == CONTROL_PLANE)
        }


def _is_etcd_restore_unfinished(coordinator: Coordinator) -> bool:
    """Return whether the latest etcd restore is still running, or can be resumed."""
    for operation in reversed(coordinator.records.operations()):
        if operation.state.kind == etcd.OPERATION_TYPE.name:
            return operation.state.status not in ("succeeded", "aborted")
    return False
