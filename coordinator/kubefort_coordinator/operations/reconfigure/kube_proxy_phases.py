"""The phase that moves a node's kube-proxy between the host and the DaemonSet."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from kubefort.kubeadm.names import OWN_PROXY, PROXY
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.model.operation import NodeChange

from kubefort_coordinator.clients.kubernetes.node_labels import label_change_patch
from kubefort_coordinator.cluster.health import host_health
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.operations.reconfigure.convert_phases import Convert
from kubefort_coordinator.state.records import HostRecord


@dataclass(frozen=True)
class ConvertProxy(Convert):
    """Start the new kube-proxy before stopping the old one. Both run briefly and write the same rules."""

    components: tuple[str, ...] = (PROXY,)
    name: ClassVar[str] = "convert-proxy"
    exclusive: ClassVar[bool] = False

    @property
    def title(self) -> str:
        how = "a DaemonSet pod" if self.to == "static-pod" else self.to
        return f"Convert {PROXY} on {self.host} to {how}"

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str:
        coordinator.hosts.require_unpaused(host.name)
        return await self._pod(coordinator, wanted=True) if self.to == "static-pod" else ""

    async def health(self, coordinator: Coordinator, name: str) -> str:
        return host_health.settled(coordinator, name)

    async def finish(self, coordinator: Coordinator, name: str) -> str:
        return await self._pod(coordinator, wanted=self.to == "static-pod")

    async def _pod(self, coordinator: Coordinator, *, wanted: bool) -> str:
        """Label the node so that the DaemonSet does or does not run a pod on it. Return what to wait for, or ""."""
        kubernetes = coordinator.kubernetes()
        node = await kubernetes.get("Node", self.host)
        if node is None:
            return f"node {self.host} to register"
        patch = label_change_patch(node, NodeChange(labels={OWN_PROXY: None if wanted else ""}))
        if patch:
            await kubernetes.patch_node(self.host, patch)
        if proxy_mode(coordinator.records.require_cluster().cluster) == "none":
            return ""
        chosen = {"labels": f"k8s-app={PROXY}", "fields": f"spec.nodeName={self.host}"}
        pods = await kubernetes.list("Pod", "kube-system", **chosen)
        if not wanted:
            return f"the {PROXY} pod on {self.host} to terminate" if pods else ""
        return "" if any(map(host_health.pod_ready, pods)) else f"the {PROXY} pod on {self.host} to be ready"
