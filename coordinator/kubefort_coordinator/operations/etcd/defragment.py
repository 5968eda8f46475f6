"""Defragment: etcd forgets what is old, gives the space back one member at a time, and takes data again."""

from __future__ import annotations

from kubefort.model.operation import DefragmentEtcdArguments

from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.operation import Kind
from kubefort_coordinator.operations.etcd.defragment_phases import ClearAlarm, CompactEtcd, DefragmentEtcd


def check(_: DefragmentEtcdArguments, coordinator: Coordinator) -> None:
    """Raises Refused before there is a cluster."""
    coordinator.records.require_stacked_etcd()


KIND = Kind(
    name="defragment-etcd",
    arguments=DefragmentEtcdArguments,
    title=lambda arguments: "Free space in etcd",
    hosts=lambda arguments: (),
    phases=lambda arguments, coordinator: (CompactEtcd(), DefragmentEtcd(), ClearAlarm()),
    check=check,
)
