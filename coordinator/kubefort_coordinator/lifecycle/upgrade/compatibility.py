"""Read-only compatibility checks that run before a change of Kubernetes version."""

import asyncio
from collections.abc import Awaitable, Callable

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.model.document import Object
from kubefort.model.text import first_lines, format_names
from kubefort.model.versions import Version, parse

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util.fan_out import fan_out
from kubefort_coordinator.lifecycle.hosts import host_health, preflight
from kubefort_coordinator.lifecycle.rollout import api_metrics as metrics

ANSWER_S = 30.0
"""Seconds after which a dry run goes on without the hosts, or the checks, that have not answered."""


async def deprecated_api_requests(coordinator: Coordinator, target: Version) -> list[str]:
    """Warn about APIs that `target` removes and that were requested since the API servers started."""
    metrics_texts = await asyncio.gather(
        *(coordinator.kubernetes(host.name).metrics() for host in coordinator.hosts.control_planes())
    )
    requested_apis = {api for text in metrics_texts for api in metrics.deprecated(text)}
    warnings: list[str] = []
    for api in sorted(requested_apis, key=lambda api: (api.removed, api.api_version, api.resource)):
        # `removed` is a release such as "1.32".
        removed_in_minor = int(api.removed.partition(".")[2])
        if removed_in_minor <= target.minor:
            warnings.append(
                f"a client uses {api.resource} in {api.api_version}, which is removed in {api.removed}; "
                "check the audit log to identify it"
            )
    return warnings


async def nodes_with_disk_pressure(coordinator: Coordinator, target: Version) -> list[str]:
    """Warn about nodes with disk pressure."""
    warnings: list[str] = []
    async for page in coordinator.kubernetes().pages("Node"):
        for node in page:
            if _has_disk_pressure(node):
                name = node["metadata"]["name"]
                warnings.append(f"{name} has disk pressure: its kubelet may garbage-collect the new images")
    return first_lines(warnings)


def _has_disk_pressure(node: Object) -> bool:
    status = node.get("status") or {}
    conditions = status.get("conditions") or []
    return any(condition["type"] == "DiskPressure" and condition["status"] == "True" for condition in conditions)


async def unhealthy_hosts(coordinator: Coordinator, target: Version) -> list[str]:
    """Warn about the connected hosts that the upgrade would wait for before changing anything."""
    warnings: list[str] = []
    for host in coordinator.hosts.members():
        if not coordinator.sessions.session(host.name).connections:
            continue
        if wait := host_health.settled_blocker(coordinator, host.name):
            warnings.append(f"the upgrade will not start while waiting for {wait}")
    return first_lines(warnings)


async def preflight_warnings(coordinator: Coordinator, version: str, ignored: tuple[str, ...]) -> list[str]:
    """Run preflight on the cluster's hosts, and return one message for each failed check, errors first."""
    failed_checks = await preflight.of_members(coordinator, version, ignored, total_s=ANSWER_S)
    errors: list[str] = []
    warnings: list[str] = []
    for check, hosts in preflight.by_check(failed_checks).items():
        message = f"{format_names(hosts)}: {findings.describe(check, hosts[0])}"
        if check.severity == "error":
            errors.append(f"preflight would fail on {message}")
        elif check.severity == "warning":
            warnings.append(message)
    return first_lines(errors + warnings, preflight.MAX_FINDINGS)


CHECKS: tuple[Callable[[Coordinator, Version], Awaitable[list[str]]], ...] = (
    deprecated_api_requests,
    nodes_with_disk_pressure,
    unhealthy_hosts,
)


async def check_compatibility(coordinator: Coordinator, version: str) -> tuple[str, ...]:
    """Return the warnings of all checks, including one if the cluster could not be queried."""
    by_name = {check.__name__: check for check in CHECKS}
    target = parse(version)
    answers = await fan_out(by_name, lambda name: by_name[name](coordinator, target), timeout=ANSWER_S)
    warnings: list[str] = []
    for warnings_of_check in answers.results.values():
        warnings += warnings_of_check
    for error in answers.failures.values():
        reason = error.message if isinstance(error, KubefortError) else f"no answer within {ANSWER_S:.0f} s"
        warnings.append(f"cannot check the cluster for APIs removed in {version}: {reason}")
    # Several checks may fail for the same reason, which is shown once.
    return tuple(dict.fromkeys(warnings))
