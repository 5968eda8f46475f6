"""Find the running pods that could not be recreated, for `kfctl doctor`."""

import asyncio
import functools
import itertools
from collections.abc import Iterable
from typing import NamedTuple

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.model.document import Object
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import argument
from kubefort.model.reports.health import Finding
from kubefort.model.text import format_names

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util.fan_out import fan_out, in_turns
from kubefort_coordinator.lifecycle.health.cluster import ready_client
from kubefort_coordinator.lifecycle.health.network import unchecked
from kubefort_coordinator.lifecycle.nodes import admission
from kubefort_coordinator.lifecycle.workloads.eviction import AT_ONCE, full_name

MAX_WORKLOADS = 500
MAX_SHOWN_MESSAGES = 3
READ_S = 6.0
TRY_S = 12.0
"""For the dry runs. It is longer than the API server waits for a webhook by default."""


class _RefusedPod(NamedTuple):
    pod: Object
    message: str


async def check(coordinator: Coordinator) -> list[Finding]:
    """Ask the API server in a dry run whether it would accept a replacement for one pod of each workload.

    Return at most one finding each for webhooks that fail, for denials, and for what was not checked.
    """
    if not coordinator.hosts.members():
        return []
    try:
        async with asyncio.timeout(READ_S):
            api = await ready_client(coordinator)
            namespaces = [namespace["metadata"]["name"] for namespace in await api.list("Namespace")]
    except KubefortError, TimeoutError:
        return []  # the check of the API reports this

    read_namespace = functools.partial(_one_pod_per_workload, api)
    listing = await fan_out(namespaces, read_namespace, timeout=None, at_once=AT_ONCE, total=READ_S)
    samples = in_turns(itertools.chain.from_iterable(listing.results.values()), full_name)
    refused, undecided = await admission.check(api, samples[:MAX_WORKLOADS], TRY_S)
    problems = _report_refusals(refused)

    untried_pods = samples[MAX_WORKLOADS:] + [pods[0] for pods, _ in undecided]
    incomplete_namespaces = {*listing.failures, *listing.not_asked}
    incomplete_namespaces.update(pod["metadata"]["namespace"] for pod in untried_pods)
    if incomplete_namespaces:
        question = f"whether all pods in {format_names(sorted(incomplete_namespaces))} can be recreated"
        problems.append(unchecked(question, "pods"))
    return problems


async def _one_pod_per_workload(api: KubernetesClient, namespace: str) -> list[Object]:
    pod_by_workload: dict[object, Object] = {}
    async for page in api.pages("Pod", namespace):
        for pod in admission.replaceable(page):
            pod_by_workload[admission.workload(pod)] = pod
        if len(pod_by_workload) > MAX_WORKLOADS:
            break
    return list(pod_by_workload.values())


def _report_refusals(refused: Iterable[admission.RefusedWorkload]) -> list[Finding]:
    by_failing_webhook = []
    by_policy = []
    for pods, refusal in refused:
        # The API server reports a webhook that it cannot call as an internal error.
        if refusal.reason == "InternalError":
            by_failing_webhook.append(_RefusedPod(pods[0], refusal.message))
        else:
            by_policy.append(_RefusedPod(pods[0], refusal.message))
    problems = []
    if by_failing_webhook:
        problems.append(_report_pods(by_failing_webhook, webhook_fails=True))
    if by_policy:
        problems.append(_report_pods(by_policy, webhook_fails=False))
    return problems


def _report_pods(refused: list[_RefusedPod], *, webhook_fails: bool) -> Finding:
    kinds = "validatingwebhookconfigurations,mutatingwebhookconfigurations"
    if webhook_fails:
        remedy = "repair the webhook's server, or delete its configuration if the server was removed for good"
    else:
        kinds += ",resourcequotas"
        remedy = "change the workload, or the policy or quota that refuses it"
    namespace = argument(refused[0].pod["metadata"]["namespace"])
    names = [full_name(pod) for pod, _ in refused]
    distinct_messages = list(dict.fromkeys(message for _, message in refused))
    return findings.POD_NOT_REPLACEABLE.report(
        f"pods could not be recreated, so no drain evicts them: {format_names(names)}",
        "; ".join(distinct_messages[:MAX_SHOWN_MESSAGES]),
        fixes=(fixes.inspect("kubectl", "-n", namespace, "get", kinds), fixes.by_hand(remedy)),
        severity="error" if webhook_fails else "warning",
        subject="webhook" if webhook_fails else "policy",
    )
