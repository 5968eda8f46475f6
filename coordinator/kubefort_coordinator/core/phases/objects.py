"""Phases that write objects into the Kubernetes API."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import KubefortError, Refused
from kubefort.model.removed_flags import in_version
from kubefort_coordinator.core.clients.kubernetes.install import install
from kubefort_coordinator.core.clients.kubernetes.objects import addon_objects, cluster_objects
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import node_of
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase
from kubefort_coordinator.core.util.text import format_names
from kubefort_coordinator.features.addons import own_objects as core


@dataclass(frozen=True)
class ApplyObjects(Phase):
    """Apply the roles, bindings and ConfigMaps that kubeadm's upload phases create."""

    name: ClassVar[str] = "apply-objects"

    @property
    def title(self) -> str:
        return "Upload cluster configuration and RBAC rules"

    async def run(self, coordinator: Coordinator) -> Outcome:
        cluster = coordinator.records.require_cluster().cluster
        cluster = in_version(cluster)
        control_planes = coordinator.hosts.control_planes()
        if not control_planes:  # a forced reset of the last one can overlap with this operation
            raise Refused("the cluster has no control-plane host", "run `kfctl nodes` to see the hosts")
        version = control_planes[0].facts.cgroup_version or 2
        wanted = cluster_objects(
            cluster,
            coordinator.publisher.artifacts(),
            [node_of(cluster, host) for host in control_planes],
            coordinator.credentials.ca("kubernetes").certificate.encode(),
            "systemd" if version == 2 else "cgroupfs",
            version,
        )
        await install(coordinator.kubernetes(), wanted)
        core.remember(coordinator, map(core.ref_of, wanted))
        return DONE


@dataclass(frozen=True)
class ApplyCoreComponents(Phase):
    """Install kube-proxy and CoreDNS."""

    name: ClassVar[str] = "apply-addons"

    @property
    def title(self) -> str:
        return "Install kube-proxy and CoreDNS"

    async def run(self, coordinator: Coordinator) -> Outcome:
        wanted = addon_objects(coordinator.records.require_cluster().cluster, coordinator.publisher.artifacts())
        await install(coordinator.kubernetes(), wanted)
        core.remember(coordinator, map(core.ref_of, wanted))
        return DONE


@dataclass(frozen=True)
class PutBackObjects(Phase):
    """Create those of Kubefort's own objects that were deleted, and change none.

    Without `permissions` it runs unattended, and a failure is a warning: the health check reports what is missing.
    """

    permissions: bool = False
    name: ClassVar[str] = "put-back-objects"

    @property
    def title(self) -> str:
        return "Put back the deleted objects of kube-proxy and CoreDNS" + ", and RBAC rules" * self.permissions

    async def run(self, coordinator: Coordinator) -> Outcome:
        try:
            await core.check(coordinator, coordinator.kubernetes())
            refs = coordinator.core.missing if self.permissions else core.repairable(coordinator)
            await core.put_back(coordinator, refs)
        except KubefortError as error:
            if self.permissions:
                raise
            coordinator.events.record(
                "", "AddonRepairFailed", f"cannot put back objects: {error.message}", warning=True
            )
            return Done(f"cannot put back the objects: {error.message}")
        if refs:
            coordinator.events.record("", "AddonRepaired", f"put back {format_names([*map(str, refs)])}")
        return DONE
