"""The restore operation: bring a cluster back on one new host after the loss of all control-plane hosts.

`prepare` journals it in the state from a backup, after it has replaced the lost hosts with the new one.
"""

import contextlib
from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import Refused
from kubefort.model.operations.restore import RestoreClusterArguments
from kubefort.model.text import format_names

from kubefort_coordinator.core import coordinators as replication
from kubefort_coordinator.core.clients.kubernetes.client import ApiError
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import (
    Admission,
    Lifecycle,
    OperationType,
    Resumption,
    checked_by_phases,
)
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase
from kubefort_coordinator.lifecycle.addons import charts
from kubefort_coordinator.lifecycle.addons.phases import InstallAddon
from kubefort_coordinator.lifecycle.backups.records import require_snapshot
from kubefort_coordinator.lifecycle.health.phases import final_check
from kubefort_coordinator.lifecycle.hosts.node_labels import lost_role_taint
from kubefort_coordinator.lifecycle.join.control_plane import StartControlPlane, WaitForApiServer
from kubefort_coordinator.lifecycle.join.hosts import Preflight, PrepareHosts
from kubefort_coordinator.lifecycle.join.nodes import RegisterNodes, StartNodes
from kubefort_coordinator.lifecycle.objects.phases import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.lifecycle.replication.store_phases import DeleteOldState
from kubefort_coordinator.lifecycle.restore import etcd
from kubefort_coordinator.lifecycle.restore.confirm_restore import ConfirmRestore

LEASES = (
    "/registry/masterleases/",
    "/registry/leases/kube-system/kube-controller-manager",
    "/registry/leases/kube-system/kube-scheduler",
)


@dataclass(frozen=True)
class ReleaseLeases(Phase):
    """Delete the leases of the lost control plane before the new one reads them. Each would hold it up for 15 s."""

    name: ClassVar[str] = "release-leases"
    title: ClassVar[str] = "Release the leases of the lost control plane"

    async def run(self, coordinator: Coordinator) -> Outcome:
        async with coordinator.etcd() as client:
            for prefix in LEASES:
                await client.delete_prefix(prefix)
        return DONE


@dataclass(frozen=True)
class DeleteLostNodes(Phase):
    """Delete nodes and their pods. Kubernetes would take a minute to delete the pods and so to replace them.

    If one of them ran workloads because an operator removed its taint, so does `host`.
    """

    nodes: tuple[str, ...] = ()
    name: ClassVar[str] = "delete-lost-nodes"

    @property
    def title(self) -> str:
        return f"Delete the lost nodes {format_names(self.nodes)} and their pods"

    async def run(self, coordinator: Coordinator) -> Outcome:
        kubernetes = coordinator.kubernetes()
        for node in self.nodes:
            node_object = await kubernetes.get("Node", node)
            if node_object and lost_role_taint(node_object):
                # The lost control-plane node accepted ordinary pods, so its replacement must too.
                coordinator.publisher.update_host(self.host, untainted=True)
            await kubernetes.delete_node(node)
            for pod in await kubernetes.list("Pod", fields=f"spec.nodeName={node}"):
                with contextlib.suppress(ApiError):  # an admission webhook may be down; Kubernetes tries again later
                    await kubernetes.delete("Pod", pod["metadata"]["name"], pod["metadata"]["namespace"], force=True)
        return DONE


def phases(arguments: RestoreClusterArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return the phases that restore etcd on the new host, start its control plane, and make it a node.

    The snapshot is empty if the cluster has an external etcd.
    """
    host = arguments.host
    snapshot = arguments.snapshot
    steps: list[Phase] = [Preflight(hosts=(host,)), PrepareHosts(hosts=(host,))]
    if snapshot:
        steps.append(etcd.TryRestore(host, snapshot=snapshot, hosts=(host,)))
        steps.append(etcd.RestoreEtcd(host, snapshot=snapshot))
        steps.append(ReleaseLeases())
        if replication.wanted(coordinator):
            steps.append(DeleteOldState())
    else:  # an external etcd has kept its data
        steps.append(StartControlPlane(host))
    steps.append(WaitForApiServer(host))
    if arguments.lost:
        steps.append(DeleteLostNodes(host, nodes=arguments.lost))
    steps += [ApplyObjects(is_repair=True), StartNodes(hosts=(host,)), ApplyCoreComponents(is_repair=True)]
    steps += [InstallAddon(addon=name) for name in arguments.addons]
    steps.append(RegisterNodes(hosts=(host,), is_repair=True))
    if snapshot:
        steps += etcd.after_snapshot(coordinator)
    steps.append(ConfirmRestore())
    # The final check needs the add-ons. They may run on workers, which the restore does not wait for.
    has_workers = any(record.name != host for record in coordinator.records.hosts())
    if not has_workers:
        steps.append(final_check(coordinator.records.require_cluster().cluster, (host,), joining=True))
    return tuple(steps)


def check(arguments: RestoreClusterArguments, coordinator: Coordinator) -> None:
    """Raise Refused unless the state was prepared for this operation, and the snapshot and the charts are usable."""
    if not coordinator.records.is_unconfirmed() or coordinator.hosts.control_planes("prepared"):
        raise Refused("the cluster has control-plane hosts", "run `kfctl restore` on a new host")
    cluster = coordinator.records.require_cluster().cluster
    for addon in cluster.all_addons:
        if addon.name in arguments.addons:
            charts.require_installable(coordinator, cluster, addon)
    if arguments.snapshot:
        etcd.check_snapshot(require_snapshot(coordinator.records, arguments.snapshot), coordinator)


OPERATION_TYPE: OperationType[RestoreClusterArguments] = OperationType(
    name="restore",
    arguments=RestoreClusterArguments,
    title=lambda arguments: f"Restore the cluster on {arguments.host}",
    phases=phases,
    hosts=lambda arguments: (arguments.host,),
    needs=concurrency.RESTORE,
    admission=Admission(check=check),
    lifecycle=Lifecycle(on_begin=lambda _, coordinator: etcd.new_token(coordinator), on_end=etcd.ended),
    resumption=Resumption(revalidate=checked_by_phases, repeated_phases=(etcd.TryRestore.name,)),
)
