"""Wait until the volumes of evicted pods are detached, before their node reboots or is deleted."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from math import inf

from kubefort.errors import KubefortError
from kubefort.model.operations.operation import DrainSettings
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names

from kubefort_coordinator.core.clients.kubernetes import out_of_service, volumes
from kubefort_coordinator.core.clients.kubernetes.scheduling import admits
from kubefort_coordinator.core.context import Coordinator

REUSE_FACTOR = 4
"""A list of VolumeAttachments is used again for this multiple of the time that it took."""


@dataclass
class _Listing:
    found: dict[str, set[str]] = field(default_factory=dict)
    at: float = -inf
    took: float = 0.0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


async def await_volumes(coordinator: Coordinator, name: str, settings: DrainSettings) -> str:
    """Return which volumes of a drained node to wait for, or "".

    The wait has its own `settings.timeout_s`. After that, it raises KubefortError if `settings.on_timeout` is "stop",
    and otherwise ends.
    """
    left = await _not_detached(coordinator, name)
    wait = f"volume{'s' * (len(left) > 1)} {format_names(left)} to be detached from {name}" if left else ""
    if coordinator.timers.elapsed("detach", name, active=bool(wait)) < settings.timeout_s or not wait:
        return wait
    if settings.on_timeout != "stop":
        return ""
    coordinator.timers.reset("detach", name)
    instead = "" if settings.scheduled else "; to go on regardless, re-run the command with --on-drain-timeout=ignore"
    raise KubefortError(
        f"cannot drain node {name}: timed out after {settings.timeout_s:.0f} s waiting for {wait}",
        f"run `kubectl get volumeattachments`, repair the storage driver, and then resume{instead}",
    )


async def _not_detached(coordinator: Coordinator, name: str) -> list[str]:
    """Return the volumes that no pod on the node needs any more. A dead kubelet unmounts nothing, so it has none."""
    kubernetes = coordinator.kubernetes()
    node = await kubernetes.get("Node", name)
    if node is None or out_of_service.is_silent(node):
        return []
    pods = await kubernetes.list("Pod", fields=f"spec.nodeName={name}")
    staying = [pod for pod in pods if (pod.get("status") or {}).get("phase") not in ("Succeeded", "Failed")]
    found = (await _attachments(coordinator)).get(name, set()) if await _has_other_node(coordinator, name) else set()
    if attached := found and sorted(found - await volumes.bound_to(kubernetes, staying)):
        return attached
    return await volumes.in_use(kubernetes, node, staying)


async def _has_other_node(coordinator: Coordinator, name: str) -> bool:
    """Return whether the driver's controller, which detaches volumes, can run while this node is drained."""
    if sum(host.role != CONTROL_PLANE for host in coordinator.hosts.members()) > 1:
        return True
    others = (each for each in await coordinator.kubernetes().list("Node") if each["metadata"]["name"] != name)
    return any(admits({}, {}, (each.get("spec") or {}).get("taints") or ()) for each in others)


async def _attachments(coordinator: Coordinator) -> dict[str, set[str]]:
    """Return `volumes.attached`. The drains of a batch share one recent list."""
    shared = coordinator.memory(_Listing)
    async with shared.lock:
        if coordinator.monotonic() - shared.at >= shared.took * REUSE_FACTOR:
            began = coordinator.monotonic()
            shared.found = await volumes.attached(coordinator.kubernetes())
            shared.at = coordinator.monotonic()
            shared.took = shared.at - began
    return shared.found
