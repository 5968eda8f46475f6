"""The phase that moves a node's kube-proxy between the host and the DaemonSet."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from kubefort.kubeadm.names import OWN_PROXY, PROXY
from kubefort.model.cluster import RunMode
from kubefort.model.operation import NodeChange

from kubefort_coordinator.clients.kubernetes.node_labels import label_change_patch
from kubefort_coordinator.cluster import host_health
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import run_modes
from kubefort_coordinator.engine.phase import Outcome, Phase, Wait, wait_for_all
from kubefort_coordinator.phases.control_plane import POLL_INTERVAL_S


@dataclass(frozen=True)
class ConvertProxy(Phase):
    """Start the new kube-proxy before stopping the old one. Both run briefly and write the same rules."""

    to: RunMode = "static-pod"
    name: ClassVar[str] = "convert-proxy"
    deadline: ClassVar[float] = 600.0

    @property
    def title(self) -> str:
        how = "a DaemonSet pod" if self.to == "static-pod" else self.to
        return f"Convert {PROXY} on {self.host} to {how}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.require_host(self.host)
        if self.to == "static-pod" and (wait := await self._pod(coordinator, wanted=True)):
            return Wait(wait, POLL_INTERVAL_S)
        if run_modes(coordinator.records.require_cluster().cluster, host)[PROXY] != self.to:
            coordinator.hosts.require_unpaused(self.host)
            coordinator.publisher.update_host(self.host, run_modes={**host.run_modes, PROXY: self.to})
        wait = host_health.settled(coordinator, self.host)
        if not wait and self.to != "static-pod":
            wait = await self._pod(coordinator, wanted=False)
        return wait_for_all([wait], POLL_INTERVAL_S)

    async def _pod(self, coordinator: Coordinator, *, wanted: bool) -> str:
        """Label the node so that the DaemonSet does or does not run a pod on it. Return what to wait for, or ""."""
        kubernetes = coordinator.kubernetes()
        node = await kubernetes.get("Node", self.host)
        if node is None:
            return f"node {self.host} to register"
        patch = label_change_patch(node, NodeChange(labels={OWN_PROXY: None if wanted else ""}))
        if patch:
            await kubernetes.patch_node(self.host, patch)
        chosen = {"labels": f"k8s-app={PROXY}", "fields": f"spec.nodeName={self.host}"}
        pods = await kubernetes.list("Pod", "kube-system", **chosen)
        if not wanted:
            return f"the {PROXY} pod on {self.host} to terminate" if pods else ""
        return "" if any(map(host_health.pod_ready, pods)) else f"the {PROXY} pod on {self.host} to be ready"
