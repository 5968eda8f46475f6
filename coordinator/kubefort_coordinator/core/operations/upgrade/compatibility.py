"""Read-only compatibility checks that run before a change of Kubernetes version."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.model.text import first_lines, format_names
from kubefort.model.versions import Version, parse

from kubefort_coordinator.core.checks import host_health, preflight
from kubefort_coordinator.core.clients.kubernetes import metrics
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util.fan_out import fan_out

ANSWER_S = 30.0
"""Seconds after which a dry run goes on without the hosts, or the checks, that have not answered."""


async def deprecated_api_requests(coordinator: Coordinator, target: Version) -> list[str]:
    """Warn about APIs that `target` removes and that were requested since the API servers started."""
    texts = await asyncio.gather(
        *(coordinator.kubernetes(host.name).metrics() for host in coordinator.hosts.control_planes())
    )
    found = {api for text in texts for api in metrics.deprecated(text)}
    return [
        f"a client uses {api.resource} in {api.api_version}, which is removed in {api.removed}; "
        "check the audit log to identify it"
        for api in sorted(found, key=lambda api: (api.removed, api.api_version, api.resource))
        if int(api.removed.partition(".")[2]) <= target.minor
    ]


async def nodes(coordinator: Coordinator, target: Version) -> list[str]:
    """Warn about nodes with disk pressure."""
    found = [
        f"{node['metadata']['name']} has disk pressure: its kubelet may garbage-collect the new images"
        async for page in coordinator.kubernetes().pages("Node")
        for node in page
        for condition in (node.get("status") or {}).get("conditions") or []
        if condition["type"] == "DiskPressure" and condition["status"] == "True"
    ]
    return first_lines(found)


async def unhealthy(coordinator: Coordinator, target: Version) -> list[str]:
    """Warn about what the upgrade would wait for before changing anything."""
    connected = [
        host.name for host in coordinator.hosts.members() if coordinator.sessions.session(host.name).connections
    ]
    waits = [host_health.settled_blocker(coordinator, name) for name in connected]
    return first_lines([f"the upgrade will not start while waiting for {wait}" for wait in waits if wait])


async def checks(coordinator: Coordinator, version: str, ignored: tuple[str, ...]) -> list[str]:
    """Run preflight on the cluster's hosts, and return one message for each failed check, errors first."""
    found = preflight.by_check(await preflight.of_members(coordinator, version, ignored, total_s=ANSWER_S))
    lines = [
        f"{prefix}{format_names(names)}: {findings.describe(check, names[0])}"
        for severity, prefix in (("error", "preflight would fail on "), ("warning", ""))
        for check, names in found.items()
        if check.severity == severity
    ]
    return first_lines(lines, preflight.MAX_FINDINGS)


CHECKS: tuple[Callable[[Coordinator, Version], Awaitable[list[str]]], ...] = (
    deprecated_api_requests,
    nodes,
    unhealthy,
)


async def check_compatibility(coordinator: Coordinator, version: str) -> tuple[str, ...]:
    """Return the warnings of all checks, including one if the cluster could not be queried."""
    by_name = {check.__name__: check for check in CHECKS}
    target = parse(version)
    answers = await fan_out(by_name, lambda name: by_name[name](coordinator, target), timeout=ANSWER_S)
    found = [warning for warnings in answers.results.values() for warning in warnings]
    for error in answers.failures.values():
        why = error.message if isinstance(error, KubefortError) else f"no answer within {ANSWER_S:.0f} s"
        found.append(f"cannot check the cluster for APIs removed in {version}: {why}")
    return tuple(dict.fromkeys(found))
