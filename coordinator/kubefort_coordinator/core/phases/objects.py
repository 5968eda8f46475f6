"""Phases that write objects into the Kubernetes API."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import Refused

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.clients.kubernetes.install import install
from kubefort_coordinator.core.clients.kubernetes.objects import addon_objects, cluster_objects
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import node_of
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase


@dataclass(frozen=True)
class ApplyObjects(Phase):
    """Apply the roles, bindings and ConfigMaps that kubeadm's upload phases create."""

    name: ClassVar[str] = "apply-objects"
    title: ClassVar[str] = "Upload cluster configuration and RBAC rules"

    async def run(self, coordinator: Coordinator) -> Outcome:
        cluster = coordinator.records.require_cluster().in_effect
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
        feature.notice(coordinator, hooks.ObjectsInstalled(wanted))
        return DONE


@dataclass(frozen=True)
class ApplyCoreComponents(Phase):
    """Install kube-proxy and CoreDNS."""

    name: ClassVar[str] = "apply-addons"
    title: ClassVar[str] = "Install kube-proxy and CoreDNS"

    async def run(self, coordinator: Coordinator) -> Outcome:
        wanted = addon_objects(coordinator.records.require_cluster().in_effect, coordinator.publisher.artifacts())
        await install(coordinator.kubernetes(), wanted)
        feature.notice(coordinator, hooks.ObjectsInstalled(wanted))
        return DONE
