"""Release the leader election leases of the processes that an upgrade has stopped.

The controller manager keeps its lease when it exits (kubernetes#126640), and so does a scheduler whose API server has
stopped first. Until the lease expires, 15 s later, no Service follows its pods, and no pod is replaced.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field

from kubefort.errors import KubefortError

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.context import Coordinator

NAMES = ("kube-controller-manager", "kube-scheduler")
STILL_S = 5.0
"""A leader renews its lease every 2 seconds."""
_PLACE = ("kube-system", "coordination.k8s.io/v1")


@dataclass
class HeldLeases:
    """The leases that a host held before its upgrade. If they are forgotten, or a request fails, they just expire.

    Attributes:
        holders: Lease → the identity of the process on the host. Each process has its own.
        seen: Lease → its last resourceVersion, and when that was first seen.
    """

    host: str
    holders: dict[str, str] = field(default_factory=dict)
    seen: dict[str, tuple[str, float]] = field(default_factory=dict)

    async def note(self, coordinator: Coordinator) -> None:
        """Find the leases that the host holds. Call it before the host gets its new spec."""
        hostnames = {plane.name: plane.facts.hostname for plane in coordinator.hosts.control_planes()}
        own = hostnames.pop(self.host, "")
        with contextlib.suppress(KubefortError):
            for name in NAMES if own and own not in hostnames.values() else ():
                lease = await self._api(coordinator).get("Lease", name, *_PLACE) or {}
                holder = lease.get("spec", {}).get("holderIdentity") or ""
                if holder.rpartition("_")[0] == own:
                    self.holders[name] = holder

    async def release(self, coordinator: Coordinator, *, replaced: bool) -> None:
        """Release each lease as its holder would, if the agent has `replaced` the processes and renewals have ended.

        The write fails if anyone has changed the lease since it was read.
        """
        with contextlib.suppress(KubefortError):
            for name, holder in list(self.holders.items()):
                api = self._api(coordinator)
                lease = await api.get("Lease", name, *_PLACE) or {}
                if lease.get("spec", {}).get("holderIdentity") != holder:
                    del self.holders[name]
                    continue
                version, now = lease["metadata"]["resourceVersion"], coordinator.monotonic()
                if name not in self.seen or self.seen[name][0] != version:
                    self.seen[name] = version, now
                elif replaced and now - self.seen[name][1] >= STILL_S:
                    patch = {"metadata": {"resourceVersion": version}, "spec": {"holderIdentity": ""}}
                    await api.patch("Lease", name, patch, *_PLACE)

    def _api(self, coordinator: Coordinator) -> KubernetesClient:
        """Avoid the API server that restarts, unless it is the only one."""
        others = (plane.name for plane in coordinator.hosts.control_planes() if plane.name != self.host)
        return coordinator.kubernetes(*others)
