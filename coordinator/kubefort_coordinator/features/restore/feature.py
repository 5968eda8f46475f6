"""What restores add to the core."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.restore import (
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
        return (learn_phases.KeepRunningNode(hosts=(point.host,)),) if isinstance(point, hooks.BeforeJoin) else ()

    def describe_hosts(self, coordinator: Coordinator, hosts: Sequence[HostRecord]) -> Mapping[str, Mapping[str, Any]]:
        if not (away := [host for host in hosts if host.power.before_restore]):
            return {}
        restores = [
            operation.state
            for operation in coordinator.records.operations()
            if operation.state.kind == etcd.OPERATION_TYPE.name
        ]
        is_restoring = bool(restores) and restores[-1].status not in ("succeeded", "aborted")
        return {
            host.name: {"left_out": True}
            for host in away
            if host.power.superseded or (is_restoring and host.role == CONTROL_PLANE)
        }
