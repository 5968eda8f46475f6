"""What several coordinators add to the core."""

from collections.abc import Iterable

from kubefort.model.operations.operation import BootstrapArguments
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.cluster import CONTROL_PLANE
from msgspec.structs import replace

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.lifecycle.bootstrap.operation import entries
from kubefort_coordinator.lifecycle.replication import replicas, store, store_phases
from kubefort_coordinator.lifecycle.replication.memory import ReplicationMemory


class Replication(Feature):
    operations = (store.OPERATION_TYPE,)
    controllers = (replicas.Replicas,)

    def check(self, coordinator: Coordinator, request: hooks.Request) -> None:
        if isinstance(request, BootstrapArguments) and request.cluster.store == "etcd":
            control_planes = [entry for entry in entries(request) if entry.role == CONTROL_PLANE]
            store.require_three_control_planes(len(control_planes))

    def phases(self, coordinator: Coordinator, point: hooks.Point) -> Iterable[Phase]:
        match point:
            case hooks.AfterBootstrap(cluster) if cluster.store == "etcd":
                return store.phases("etcd")
            case hooks.BeforeRemoval(host) if _has_coordinator(coordinator, host):
                return (store_phases.MoveCoordinator(host),)
        return ()

    def notice(self, coordinator: Coordinator, event: hooks.Event) -> None:
        if not isinstance(event, hooks.HostRevoked | hooks.HostRemoved) or coordinator.store_kind != "etcd":
            return
        names_by_address = {host.address: host.name for host in coordinator.records.control_plane_hosts()}
        if not names_by_address:
            return
        # The leader's host has no record if it was just removed.
        leader_host = names_by_address.get(coordinator.records.settings().address)
        # A removal that began under a single coordinator has no phase that moves the leader.
        if leader_host is None or leader_host == event.host:
            coordinator.memory(ReplicationMemory).resign.set()

    def describe_cluster(self, coordinator: Coordinator, overview: Overview) -> Overview:
        return replace(overview, store_wait=coordinator.memory(ReplicationMemory).waiting_for or "")


def _has_coordinator(coordinator: Coordinator, host: str) -> bool:
    record = coordinator.records.cluster()
    planes = coordinator.hosts.control_planes("enrolled")
    return record is not None and bool(record.store_epoch) and any(plane.name == host for plane in planes)
