"""Find the running pods that could not be recreated, for `kfctl doctor`."""

from __future__ import annotations

import asyncio

from kubefort.errors import KubefortError
from kubefort.model import fixes
from kubefort.model.document import Object
from kubefort.model.health import Problem, Reason

from kubefort_coordinator.core.clients.kubernetes.drain import full_name
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util.text import argument, format_names
from kubefort_coordinator.features.health.cluster import ready_client
from kubefort_coordinator.features.nodes import admission

MAX_PODS, MAX_WORKLOADS, SHOWN = 5000, 500, 3
READ_S, TRY_S = 6.0, 12.0
"""The second is longer than the API server waits for a webhook by default."""


async def check(coordinator: Coordinator) -> list[Problem]:
    """Return at most one finding for webhooks that fail, and one for denials. What gets no answer is not reported."""
    if not coordinator.hosts.members():
        return []
    samples: dict[object, Object] = {}
    try:
        async with asyncio.timeout(READ_S):
            api, seen = await ready_client(coordinator), 0
            async for page in api.pages("Pod"):
                samples |= {admission.workload(pod): pod for pod in admission.replaceable(page)}
                if (seen := seen + len(page)) >= MAX_PODS or len(samples) >= MAX_WORKLOADS:
                    break
    except (KubefortError, TimeoutError):
        return []
    refused = (await admission.check(api, [*samples.values()][:MAX_WORKLOADS], TRY_S)).refused
    failed = [(pods[0], each.message) for pods, each in refused if each.reason == "InternalError"]
    denied = [(pods[0], each.message) for pods, each in refused if each.reason != "InternalError"]
    return [_problem(found, fails=found is failed) for found in (failed, denied) if found]


def _problem(found: list[tuple[Object, str]], *, fails: bool) -> Problem:
    namespace = argument(found[0][0]["metadata"]["namespace"])
    kinds = "validatingwebhookconfigurations,mutatingwebhookconfigurations" + ("" if fails else ",resourcequotas")
    remedy = (
        "repair the webhook's server, or delete its configuration if the server was removed for good"
        if fails
        else "change the workload, or the policy or quota that refuses it"
    )
    return Problem(
        Reason.POD_NOT_REPLACEABLE,
        f"pods could not be recreated, so no drain evicts them: {format_names([full_name(pod) for pod, _ in found])}",
        "; ".join([*dict.fromkeys(why for _, why in found)][:SHOWN]),
        severity="error" if fails else "warning",
        subject="webhook" if fails else "policy",
        fixes=(fixes.inspect("kubectl", "-n", namespace, "get", kinds), fixes.by_hand(remedy)),
    )
