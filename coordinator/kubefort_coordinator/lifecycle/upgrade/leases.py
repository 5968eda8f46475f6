"""Release the leader election leases of the processes that an upgrade has stopped.

The controller manager keeps its lease when it exits (kubernetes#126640), and so does a scheduler whose API server has
stopped first. Until the lease expires, 15 s later, no Service follows its pods, and no pod is replaced.
"""

import contextlib
from dataclasses import dataclass, field
from typing import NamedTuple

from kubefort.errors import KubefortError
from kubefort.model.document import Object

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.context import Coordinator

NAMES = ("kube-controller-manager", "kube-scheduler")
STILL_S = 5.0
"""A lease that has not changed for this long is no longer renewed. A leader renews its lease every 2 seconds."""
_NAMESPACE = "kube-system"
_API_VERSION = "coordination.k8s.io/v1"


class _Renewal(NamedTuple):
    resource_version: str
    first_seen: float


def _holder_of(lease: Object) -> str | None:
    """Return the identity of the process that holds a lease, which is "<hostname>_<UUID>"."""
    holder: str | None = lease.get("spec", {}).get("holderIdentity")
    return holder


@dataclass
class HeldLeases:
    """The leases that a host held before its upgrade. If they are forgotten, or a request fails, they just expire.

    Attributes:
        holders: Lease → the identity of the process on the host. Each process has its own.
        renewals: Lease → its latest renewal that the coordinator has seen.
    """

    host: str
    holders: dict[str, str] = field(default_factory=dict)
    renewals: dict[str, _Renewal] = field(default_factory=dict)

    async def note(self, coordinator: Coordinator) -> None:
        """Find the leases that the host holds. Call it before the host gets its new spec."""
        hostnames = {plane.name: plane.facts.hostname for plane in coordinator.hosts.control_planes()}
        hostname = hostnames.pop(self.host, None)
        # A lease names its holder by hostname, so that must tell this host from the others.
        if not hostname or hostname in hostnames.values():
            return
        with contextlib.suppress(KubefortError):
            for name in NAMES:
                lease = await self._api(coordinator).get("Lease", name, _NAMESPACE, _API_VERSION) or {}
                holder = _holder_of(lease)
                if holder and holder.rpartition("_")[0] == hostname:
                    self.holders[name] = holder

    async def release(self, coordinator: Coordinator, *, replaced: bool) -> None:
        """Release each lease as its holder would, if the agent has `replaced` the processes and renewals have ended.

        Call it repeatedly, so that it sees the renewals.
        """
        with contextlib.suppress(KubefortError):
            for name, holder in list(self.holders.items()):
                api = self._api(coordinator)
                lease = await api.get("Lease", name, _NAMESPACE, _API_VERSION) or {}
                if _holder_of(lease) != holder:
                    del self.holders[name]
                    continue
                resource_version = lease["metadata"]["resourceVersion"]
                now = coordinator.monotonic()
                renewal = self.renewals.get(name)
                if renewal is None or renewal.resource_version != resource_version:
                    self.renewals[name] = _Renewal(resource_version, first_seen=now)
                elif replaced and now - renewal.first_seen >= STILL_S:
                    # With the resourceVersion, the write fails if anyone has changed the lease since it was read.
                    patch = {"metadata": {"resourceVersion": resource_version}, "spec": {"holderIdentity": ""}}
                    await api.patch("Lease", name, patch, _NAMESPACE, _API_VERSION)

    def _api(self, coordinator: Coordinator) -> KubernetesClient:
        """Return a client that avoids the API server that restarts, unless it is the only one."""
        others = (plane.name for plane in coordinator.hosts.control_planes() if plane.name != self.host)
        return coordinator.kubernetes(*others)
