"""Find the running pods that could not be recreated, for `kfctl doctor`."""

from __future__ import annotations

import asyncio

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.model.document import Object
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import argument
from kubefort.model.reports.health import Finding
from kubefort.model.text import format_names

from kubefort_coordinator.core.clients.kubernetes.drain import AT_ONCE, full_name
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util.fan_out import fan_out, in_turns
from kubefort_coordinator.features.health.cluster import ready_client
from kubefort_coordinator.features.health.network import unchecked
from kubefort_coordinator.features.nodes import admission

MAX_WORKLOADS = 500
SHOWN = 3
READ_S = 6.0
TRY_S = 12.0
"""The second is longer than the API server waits for a webhook by default."""


async def check(coordinator: Coordinator) -> list[Finding]:
    """Return at most one finding each for webhooks that fail, for denials, and for what was not checked."""
    if not coordinator.hosts.members():
        return []
    try:
        async with asyncio.timeout(READ_S):
            api = await ready_client(coordinator)
            namespaces = [each["metadata"]["name"] for each in await api.list("Namespace")]
    except (KubefortError, TimeoutError):
        return []  # the check of the API reports this

    async def sample(namespace: str) -> list[Object]:
        found: dict[object, Object] = {}
        async for page in api.pages("Pod", namespace):
            found |= {admission.workload(pod): pod for pod in admission.replaceable(page)}
            if len(found) > MAX_WORKLOADS:
                break
        return list(found.values())

    read = await fan_out(namespaces, sample, timeout=None, at_once=AT_ONCE, total=READ_S)
    samples = in_turns((pod for pods in read.results.values() for pod in pods), full_name)
    refused, unknown = await admission.check(api, samples[:MAX_WORKLOADS], TRY_S)
    failed = [(pods[0], each.message) for pods, each in refused if each.reason == "InternalError"]
    denied = [(pods[0], each.message) for pods, each in refused if each.reason != "InternalError"]
    problems = [_problem(found, fails=found is failed) for found in (failed, denied) if found]
    untried = (*samples[MAX_WORKLOADS:], *(pods[0] for pods, _ in unknown))
    if skipped := {*read.failures, *read.not_asked, *(pod["metadata"]["namespace"] for pod in untried)}:
        problems.append(unchecked(f"whether all pods in {format_names(sorted(skipped))} can be recreated", "pods"))
    return problems


def _problem(found: list[tuple[Object, str]], *, fails: bool) -> Finding:
    namespace = argument(found[0][0]["metadata"]["namespace"])
    kinds = "validatingwebhookconfigurations,mutatingwebhookconfigurations" + ("" if fails else ",resourcequotas")
    remedy = (
        "repair the webhook's server, or delete its configuration if the server was removed for good"
        if fails
        else "change the workload, or the policy or quota that refuses it"
    )
    return findings.POD_NOT_REPLACEABLE.report(
        f"pods could not be recreated, so no drain evicts them: {format_names([full_name(pod) for pod, _ in found])}",
        "; ".join(list(dict.fromkeys(why for _, why in found))[:SHOWN]),
        fixes=(fixes.inspect("kubectl", "-n", namespace, "get", kinds), fixes.by_hand(remedy)),
        severity="error" if fails else "warning",
        subject="webhook" if fails else "policy",
    )
