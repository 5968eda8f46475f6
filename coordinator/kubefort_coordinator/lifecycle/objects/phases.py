"""Phases that write objects into the Kubernetes API."""

from dataclasses import dataclass
from functools import partial
from typing import ClassVar

from kubefort.errors import Refused
from kubefort.model.document import Object
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.removed_flags import in_version
from msgspec.structs import replace

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import labelled_node_of, node_of
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase
from kubefort_coordinator.lifecycle.hosts.node_labels import node_patch
from kubefort_coordinator.lifecycle.objects import writes
from kubefort_coordinator.lifecycle.objects.manifests import addon_objects, cluster_objects


def configuration(coordinator: Coordinator, settings: Cluster | None = None) -> list[Object]:
    """Return the roles, bindings and ConfigMaps for `settings` (default: the recorded ones)."""
    cluster = _in_effect(coordinator, settings)
    control_planes = coordinator.hosts.control_planes()
    if not control_planes:  # a forced reset of the last one can overlap with this operation
        raise Refused("the cluster has no control-plane host", "run `kfctl nodes` to see the hosts")
    cgroup_version = control_planes[0].facts.cgroup_version or 2  # 2 if the host has not reported it
    return cluster_objects(
        cluster,
        coordinator.publisher.artifacts(cluster.kubernetes_version),
        [node_of(cluster, host) for host in control_planes],
        coordinator.credentials.ca("kubernetes").certificate.encode(),
        cgroup_driver="systemd" if cgroup_version == 2 else "cgroupfs",
        cgroup_version=cgroup_version,
    )


def core_components(coordinator: Coordinator, settings: Cluster | None = None) -> list[Object]:
    """Return the objects of kube-proxy and CoreDNS for `settings` (default: the recorded ones)."""
    cluster = _in_effect(coordinator, settings)
    return addon_objects(cluster, coordinator.publisher.artifacts(cluster.kubernetes_version))


def all_writes(coordinator: Coordinator, settings: Cluster | None = None) -> list[writes.Write]:
    """Return what ApplyObjects and ApplyCoreComponents write once `settings` are recorded."""
    return writes.of_objects(configuration(coordinator, settings) + core_components(coordinator, settings))


def _in_effect(coordinator: Coordinator, settings: Cluster | None) -> Cluster:
    record = coordinator.records.require_cluster()
    return replace(record, cluster=settings or record.cluster).in_effect


def node_labels(coordinator: Coordinator, name: str, version: str) -> writes.Write:
    """Return the write that gives a node the labels and annotations that it should have in `version`."""
    cluster = in_version(coordinator.records.require_cluster().cluster, version)
    node = labelled_node_of(cluster, coordinator.records.require_host(name))
    status = coordinator.sessions.session(name).status
    return writes.of_node(name, partial(node_patch, node=node, cluster=cluster, status=status, registering=False))


async def _install(coordinator: Coordinator, objects: list[Object], *, is_repair: bool) -> Done:
    """Write the objects. If none was refused, tell the features."""
    done = await writes.send(coordinator, writes.of_objects(objects), is_repair=is_repair)
    if not done.warnings:
        feature.notice(coordinator, hooks.ObjectsInstalled(objects))
    return done


@dataclass(frozen=True)
class ApplyObjects(Phase):
    """Apply the roles, bindings and ConfigMaps that kubeadm's upload phases create. See `writes.send`."""

    is_repair: bool = False
    name: ClassVar[str] = "apply-objects"
    title: ClassVar[str] = "Upload cluster configuration and RBAC rules"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return await _install(coordinator, configuration(coordinator), is_repair=self.is_repair)


@dataclass(frozen=True)
class ApplyCoreComponents(Phase):
    """Install kube-proxy and CoreDNS. See `writes.send`."""

    is_repair: bool = False
    name: ClassVar[str] = "apply-addons"
    title: ClassVar[str] = "Install kube-proxy and CoreDNS"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return await _install(coordinator, core_components(coordinator), is_repair=self.is_repair)


def refused_writes(coordinator: Coordinator) -> list[writes.Write]:
    """Return the writes that a repair has left undone, as far as the cluster still needs them."""
    record = coordinator.records.require_cluster()
    if not record.refused_writes:
        return []
    candidates = all_writes(coordinator)
    for host in coordinator.hosts.members():
        candidates.append(node_labels(coordinator, host.name, record.cluster.kubernetes_version))
    return [write for write in candidates if write.target in record.refused_writes]


@dataclass(frozen=True)
class FinishRefusedWrites(Phase):
    """Write what a repair has left undone."""

    name: ClassVar[str] = "finish-refused-writes"
    title: ClassVar[str] = "Update the objects that the API server refused earlier"

    async def run(self, coordinator: Coordinator) -> Outcome:
        await writes.send(coordinator, refused_writes(coordinator), is_repair=False)
        coordinator.publisher.update_cluster(refused_writes=())  # the objects that remain are no longer needed
        return DONE
