"""What an operator should know of the cluster before it goes to another version of Kubernetes. Changes nothing."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from kubefort.errors import KubefortError
from kubefort.model.versions import Version, parse

from kubefort_coordinator.clients.kubernetes import apis, metrics
from kubefort_coordinator.cluster import host_health, preflight
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.util.text import format_names

LAST_FOR_CONTAINERD_1 = 36
"""The last minor whose kubelet works with containerd 1.7 (kubernetes/website#55932)."""


async def deprecated_api_requests(coordinator: Coordinator, current: Version, target: Version) -> list[str]:
    """APIs that go, and that somebody used since the API servers began."""
    texts = await asyncio.gather(
        *(coordinator.kubernetes(host.name).metrics() for host in coordinator.hosts.control_planes())
    )
    found = {api for text in texts for api in metrics.deprecated(text)}
    return [
        f"somebody uses {api.resource} of {api.api_version}, which {api.removed} removes: an audit log says who"
        for api in sorted(found, key=lambda api: (api.removed, api.api_version, api.resource))
        if int(api.removed.partition(".")[2]) <= target.minor
    ]


async def deprecated_api_objects(coordinator: Coordinator, current: Version, target: Version) -> list[str]:
    """Objects whose manifests or charts name an API that goes."""
    found = []
    for api in apis.removed_between(current.minor, target.minor):
        if names := await apis.objects_using(coordinator.kubernetes(), api):
            then = f"change their manifests to {api.successor}" if api.successor else "nothing takes its place"
            found.append(
                f"{api.kind} {format_names(names)}: written as {api.api_version}, which 1.{api.minor} removes; {then}"
            )
    return found


async def nodes(coordinator: Coordinator, current: Version, target: Version) -> list[str]:
    """Hosts without room, and those whose container runtime is too old."""
    found, old = [], []
    for node in await coordinator.kubernetes().list("Node"):
        name, status = node["metadata"]["name"], node.get("status") or {}
        for condition in status.get("conditions") or []:
            if condition["type"] == "DiskPressure" and condition["status"] == "True":
                found.append(f"{name} is short of disk: its kubelet may remove the new images again")
        if (status.get("nodeInfo") or {}).get("containerRuntimeVersion", "").startswith("containerd://1."):
            old.append(name)
    if old and target.minor > LAST_FOR_CONTAINERD_1:
        found.append(f"{format_names(old)}: kubelet {target} needs containerd 2.0 or newer; install that first")
    return found


async def unhealthy(coordinator: Coordinator, current: Version, target: Version) -> list[str]:
    """What the upgrade would wait for before it changes anything."""
    connected = [
        host.name for host in coordinator.hosts.members() if coordinator.sessions.session(host.name).connections
    ]
    waits = [host_health.settled(coordinator, name) for name in connected]
    return [f"nothing is changed before this is so: {wait}" for wait in waits if wait]


async def checks(coordinator: Coordinator, version: str, ignored: tuple[str, ...]) -> list[str]:
    """What preflight finds on the members, a sentence for each check; errors first."""
    found = preflight.by_check(await preflight.of_members(coordinator, version, ignored))
    return [
        f"{begin}{format_names(names)}: {preflight.describe(check)}"
        for severity, begin in (("error", "the upgrade would stop at "), ("warning", ""))
        for check, names in found.items()
        if check.severity == severity
    ]


CHECKS: tuple[Callable[[Coordinator, Version, Version], Awaitable[list[str]]], ...] = (
    deprecated_api_requests,
    deprecated_api_objects,
    nodes,
    unhealthy,
)


async def check_compatibility(coordinator: Coordinator, version: str) -> tuple[str, ...]:
    """Sentences for the operator; one where the cluster could not be asked."""
    current = parse(coordinator.records.require_cluster().cluster.kubernetes_version)
    found: list[str] = []
    try:
        for look in CHECKS:
            found += await look(coordinator, current, parse(version))
    except KubefortError as error:
        found.append(f"whether the cluster uses what {version} removes could not be seen: {error.message}")
    return tuple(found)
