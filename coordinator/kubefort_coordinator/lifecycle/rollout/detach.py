"""Wait until the volumes of evicted pods are detached, before their node reboots or is deleted."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field

from kubefort.errors import KubefortError
from kubefort.model.operations.operation import DrainSettings
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names
from kubefort.system.retry import within

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util.fan_out import fan_out
from kubefort_coordinator.lifecycle.workloads import out_of_service, volumes
from kubefort_coordinator.lifecycle.workloads.scheduling import admits

REUSE_FACTOR = 4
"""A list of VolumeAttachments is used again for this multiple of the time that it took."""
AT_ONCE = 8
"""How many nodes a plan checks at the same time."""


@dataclass
class _AttachmentCache:
    """The last list of VolumeAttachments, which the drains of a batch share.

    Attributes:
        volumes_by_node: Node → the PersistentVolumes that are attached to it.
        listed_at: In monotonic seconds; None before the first list.
        duration_s: How long the list took.
    """

    volumes_by_node: dict[str, set[str]] = field(default_factory=dict)
    listed_at: float | None = None
    duration_s: float = 0.0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


async def await_volumes(coordinator: Coordinator, name: str, settings: DrainSettings) -> str | None:
    """Return which volumes of a drained node to wait for, or None.

    The wait has its own `settings.timeout_s`. After that, it raises KubefortError if `settings.on_timeout` is "stop",
    and otherwise ends.
    """
    attached = await _volumes_to_detach(coordinator, name)
    waited_s = coordinator.timers.elapsed("detach", name, active=bool(attached))
    if not attached:
        return None
    wait = f"{_name_volumes(attached)} to be detached from {name}"
    if waited_s < settings.timeout_s:
        return wait
    if settings.on_timeout != "stop":
        return None

    coordinator.timers.reset("detach", name)
    hint = "run `kubectl get volumeattachments`, repair the storage driver, and then resume"
    if not settings.scheduled:
        hint += "; to go on regardless, re-run the command with --on-drain-timeout=ignore"
    raise KubefortError(
        f"cannot drain node {name}: timed out after {settings.timeout_s:.0f} s waiting for {wait}", hint
    )


async def plan_warnings(
    coordinator: Coordinator, hosts: Sequence[str], settings: DrainSettings, total_s: float
) -> list[str]:
    """Name the volumes that `await_volumes` would wait for before any pod is evicted. Takes at most `total_s`.

    A drain waits for those too: it cannot tell them from the ones that an earlier attempt has left attached.
    """
    if not hosts:
        return []
    clock = asyncio.get_running_loop().time
    deadline = clock() + total_s
    try:
        volumes_by_node = await within(total_s, volumes.attached(coordinator.kubernetes()))
    except KubefortError, TimeoutError:
        return ["not checked, because the VolumeAttachments cannot be read: whether one will hold a drain"]

    async def find_orphans(name: str) -> list[str]:
        return await _volumes_to_detach(coordinator, name, volumes_by_node)

    with_volumes = [name for name in hosts if name in volumes_by_node]
    answers = await fan_out(with_volumes, find_orphans, timeout=None, at_once=AT_ONCE, total=deadline - clock())
    lines = []
    if unchecked := [*answers.failures, *answers.not_asked]:
        lines.append(f"not checked, because there was no answer in time: the volumes of {format_names(unchecked)}")
    for name, orphans in answers.results.items():
        if orphans:
            lines.append(_orphan_warning(name, orphans, settings))
    return lines


def _orphan_warning(name: str, orphans: Sequence[str], settings: DrainSettings) -> str:
    outcome = "will stop after" if settings.on_timeout == "stop" else "will wait"
    return (
        f"no pod on {name} uses the attached {_name_volumes(orphans)}, so the drain of {name} {outcome} "
        f"{settings.timeout_s:.0f} s, unless that changes; run `kubectl get volumeattachments`, and repair the storage "
        "driver or delete the orphaned VolumeAttachment"
    )


def _name_volumes(names: Sequence[str]) -> str:
    noun = "volumes" if len(names) > 1 else "volume"
    return f"{noun} {format_names(names)}"


async def _volumes_to_detach(
    coordinator: Coordinator, name: str, volumes_by_node: dict[str, set[str]] | None = None
) -> list[str]:
    """Return the volumes that are still attached to a node or mounted on it, although no pod there needs them.

    `volumes_by_node` are the attached volumes, or None to read them.
    """
    kubernetes = coordinator.kubernetes()
    node = await kubernetes.get("Node", name)
    if node is None or out_of_service.is_silent(node):
        return []  # a dead kubelet unmounts nothing, so waiting cannot help
    pods = await kubernetes.list("Pod", fields=f"spec.nodeName={name}")
    remaining_pods = [pod for pod in pods if (pod.get("status") or {}).get("phase") not in ("Succeeded", "Failed")]

    if await _can_run_driver_elsewhere(coordinator, name):
        if volumes_by_node is None:
            volumes_by_node = await _attached_volumes_by_node(coordinator)
        if attached := volumes_by_node.get(name):
            unneeded = attached - await volumes.bound_to(kubernetes, remaining_pods)
            if unneeded:
                return sorted(unneeded)
    return await volumes.in_use(kubernetes, node, remaining_pods)


async def _can_run_driver_elsewhere(coordinator: Coordinator, name: str) -> bool:
    """Return whether the storage driver's controller, which detaches volumes, can run while this node is drained."""
    worker_count = sum(host.role != CONTROL_PLANE for host in coordinator.hosts.members())
    if worker_count > 1:
        return True
    for node in await coordinator.kubernetes().list("Node"):
        taints = (node.get("spec") or {}).get("taints") or ()
        # The empty spec stands for a pod that has no tolerations.
        if node["metadata"]["name"] != name and admits({}, {}, taints):
            return True
    return False


async def _attached_volumes_by_node(coordinator: Coordinator) -> dict[str, set[str]]:
    """Return node → its attached PersistentVolumes, from a recent list of VolumeAttachments or a new one."""
    cache = coordinator.memory(_AttachmentCache)
    async with cache.lock:
        now = coordinator.monotonic()
        if cache.listed_at is None or now - cache.listed_at >= cache.duration_s * REUSE_FACTOR:
            cache.volumes_by_node = await volumes.attached(coordinator.kubernetes())
            cache.listed_at = coordinator.monotonic()
            cache.duration_s = cache.listed_at - now
    return cache.volumes_by_node
