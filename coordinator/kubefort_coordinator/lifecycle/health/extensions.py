"""Report the aggregated APIs and the admission webhooks that Kubernetes itself knows to be unavailable."""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from kubefort import findings
from kubefort.model.document import Object
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import argument
from kubefort.model.reports.health import Finding
from kubefort.model.text import one_line

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient

MAX_SERVICES = 50
_WEBHOOKS = ("ValidatingWebhookConfiguration", "MutatingWebhookConfiguration")
_REMOVED = "only if its server was removed for good"


class _ServiceName(NamedTuple):
    namespace: str
    name: str


class _WebhookConfiguration(NamedTuple):
    kind: str
    name: str


_Callers = dict[_WebhookConfiguration, bool]
"""The configurations that call a Service → whether they reject requests while it is unavailable."""


async def check(api: KubernetesClient) -> list[Finding]:
    """Report unavailable APIServices, and webhooks whose Service cannot answer. Raises the client's errors."""
    api_services, *configurations = await asyncio.gather(
        api.list("APIService", "", "apiregistration.k8s.io/v1", labels="!kube-aggregator.kubernetes.io/automanaged"),
        *(api.list(kind, "", "admissionregistration.k8s.io/v1") for kind in _WEBHOOKS),
    )
    callers_by_service = _group_by_service(dict(zip(_WEBHOOKS, configurations, strict=True)))
    problems: list[Finding] = []
    for api_service in api_services:
        problems += _check_api_service(api_service)
    for service, callers in list(callers_by_service.items())[:MAX_SERVICES]:
        if reason := await _why_unavailable(api, service):
            problems.append(_report_webhooks(service, reason, callers))
    return problems


def _group_by_service(configurations_by_kind: Mapping[str, Sequence[Object]]) -> dict[_ServiceName, _Callers]:
    """Return the callers of each Service. Webhooks that have no rules, or call a URL, are left out."""
    callers_by_service: dict[_ServiceName, _Callers] = {}
    for kind, configurations in configurations_by_kind.items():
        for configuration in configurations:
            for webhook in configuration.get("webhooks") or ():
                if not webhook.get("rules") or not webhook["clientConfig"].get("service"):
                    continue
                service = webhook["clientConfig"]["service"]
                callers = callers_by_service.setdefault(_ServiceName(service["namespace"], service["name"]), {})
                caller = _WebhookConfiguration(kind, configuration["metadata"]["name"])
                rejects = webhook.get("failurePolicy") != "Ignore"
                callers[caller] = rejects or callers.get(caller, False)
    return callers_by_service


def _check_api_service(api_service: Object) -> Iterator[Finding]:
    name = api_service["metadata"]["name"]
    namespace = (api_service["spec"].get("service") or {}).get("namespace", "")
    for condition in (api_service.get("status") or {}).get("conditions") or ():
        if (condition["type"], condition["status"]) == ("Available", "False"):
            yield findings.API_SERVICE_UNAVAILABLE.report(
                f"APIService {name} is unavailable, so discovery fails and namespaces cannot be deleted",
                one_line(condition.get("message", ""), 400),
                fixes=(
                    fixes.inspect("kubectl", "-n", argument(namespace), "get", "pods", shows="repair its server"),
                    fixes.run("kubectl", "delete", "apiservice", argument(name), when=_REMOVED, destructive=True),
                ),
                subject=name,
            )


async def _why_unavailable(api: KubernetesClient, service_name: _ServiceName) -> str | None:
    """Return why a Service cannot answer, or None if it can."""
    namespace, name = service_name
    service = await api.get("Service", name, namespace)
    if service is None:
        return "does not exist"
    slices = await api.list("EndpointSlice", namespace, "discovery.k8s.io/v1", f"kubernetes.io/service-name={name}")
    if service["spec"].get("type") == "ExternalName":
        return None
    for endpoint_slice in slices:
        for endpoint in endpoint_slice.get("endpoints") or ():
            # Kubernetes says to take an endpoint without this condition as ready.
            if endpoint.get("conditions", {}).get("ready") is not False:
                return None
    return "has no ready pod"


def _report_webhooks(service: _ServiceName, reason: str, callers: _Callers) -> Finding:
    rejects = any(callers.values())
    names = ", ".join(f"{caller.kind} {caller.name}" for caller in callers)
    effect = "the requests that they match are rejected" if rejects else "requests pass without them"
    inspection = fixes.inspect(
        "kubectl", "-n", argument(service.namespace), "get", "services,pods", shows="repair the webhooks' server"
    )
    deletions = [
        fixes.run("kubectl", "delete", caller.kind.lower(), argument(caller.name), when=_REMOVED, destructive=True)
        for caller in callers
    ]
    return findings.WEBHOOK_UNAVAILABLE.report(
        f"the webhooks of {names} are unavailable",
        f"the Service {service.namespace}/{service.name} {reason}, so {effect}",
        fixes=(inspection, *deletions),
        severity="error" if rejects else "warning",
        subject=f"{service.namespace}/{service.name}",
    )
