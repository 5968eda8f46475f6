"""Keep a control-plane node Ready while an operation restarts its API server (docs/concepts/host-failure.md).

The kubelet of such a host uses only the local API server, which also stops for a restart of the local etcd member.
After 40 or 50 seconds without a heartbeat, Kubernetes would take the node's pods out of their Services, although they
run. So the coordinator renews the node's Lease through another API server while the agent reports a healthy kubelet.
"""

from datetime import datetime, timedelta
from functools import partial

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.engine.controller import Controller

MAX_RENEWAL_S = 300.0
"""An API server that is away for longer is broken, and Kubernetes should know that the node cannot be managed."""
_NAMESPACE = "kube-node-lease"
_API_VERSION = "coordination.k8s.io/v1"


class NodeLeases(Controller):
    """Renews the Leases of such nodes. Sends no request unless an operation runs and an API server is down."""

    name = "node-leases"
    interval_s = 5.0

    async def check(self) -> None:
        coordinator = self._coordinator
        is_operation_running = bool(coordinator.records.running())
        control_planes = [host.name for host in coordinator.hosts.control_planes()]
        serving = [name for name in control_planes if self._is_healthy(name, "kube-apiserver")]
        for name in control_planes:
            is_restarting = is_operation_running and name not in serving
            down_for_s = coordinator.timers.elapsed("lease-renewal", name, active=is_restarting)
            if not is_restarting or down_for_s >= MAX_RENEWAL_S:
                continue
            if serving and self._is_healthy(name, "kubelet"):
                self.start(name, partial(renew, coordinator.kubernetes(*serving), name))
        self.keep_only(())  # stop reporting the failures of renewals that no longer run

    def _is_healthy(self, name: str, component: str) -> bool:
        condition = self._coordinator.sessions.condition_of(name, component)
        return condition is not None and condition.ok and self._coordinator.sessions.answers(name)


async def renew(kubernetes: KubernetesClient, name: str) -> None:
    """Advance the Lease by one second, which counts as a heartbeat like any other advance.

    The coordinator's own time may be ahead of the host's. Kubernetes would then ignore the kubelet's next renewals.
    """
    lease = await kubernetes.get("Lease", name, _NAMESPACE, _API_VERSION) or {}
    renew_time = lease.get("spec", {}).get("renewTime")
    if not renew_time:
        return
    one_second_later = datetime.fromisoformat(renew_time) + timedelta(seconds=1)
    patch = {
        # The patch fails if the kubelet has renewed the Lease meanwhile.
        "metadata": {"resourceVersion": lease["metadata"]["resourceVersion"]},
        "spec": {"renewTime": one_second_later.isoformat(timespec="microseconds")},
    }
    await kubernetes.patch("Lease", name, patch, _NAMESPACE, _API_VERSION)
