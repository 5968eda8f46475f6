"""Report the aggregated APIs and the admission webhooks that Kubernetes itself knows to be unavailable."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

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


async def check(api: KubernetesClient) -> list[Finding]:
    """Raises the client's errors."""
    services, *configurations = await asyncio.gather(
        api.list("APIService", "", "apiregistration.k8s.io/v1", labels="!kube-aggregator.kubernetes.io/automanaged"),
        *(api.list(kind, "", "admissionregistration.k8s.io/v1") for kind in _WEBHOOKS),
    )
    users: dict[tuple[str, str], dict[tuple[str, str], bool]] = {}
    for kind, listed in zip(_WEBHOOKS, configurations, strict=True):
        for owner, hook in ((each, hook) for each in listed for hook in each.get("webhooks") or ()):
            if hook.get("rules") and (service := hook["clientConfig"].get("service")):
                own = users.setdefault((service["namespace"], service["name"]), {})
                key = (kind, owner["metadata"]["name"])
                own[key] = own.get(key, False) or hook.get("failurePolicy") != "Ignore"
    found = [problem for each in services for problem in _api_service(each)]
    for (namespace, name), own in list(users.items())[:MAX_SERVICES]:
        if why := await _unavailable(api, namespace, name):
            found.append(_webhooks(namespace, name, why, own))
    return found


def _api_service(found: Object) -> Iterator[Finding]:
    name = found["metadata"]["name"]
    namespace = (found["spec"].get("service") or {}).get("namespace", "")
    for condition in (found.get("status") or {}).get("conditions") or ():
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


async def _unavailable(api: KubernetesClient, namespace: str, name: str) -> str:
    """Return why a Service cannot answer, or ""."""
    if (service := await api.get("Service", name, namespace)) is None:
        return "does not exist"
    slices = await api.list("EndpointSlice", namespace, "discovery.k8s.io/v1", f"kubernetes.io/service-name={name}")
    ready = (
        one.get("conditions", {}).get("ready") is not False for each in slices for one in each.get("endpoints") or ()
    )
    return "" if service["spec"].get("type") == "ExternalName" or any(ready) else "has no ready pod"


def _webhooks(namespace: str, name: str, why: str, users: dict[tuple[str, str], bool]) -> Finding:
    """`users` are the configurations that call the Service, and whether they reject requests without it."""
    rejects = any(users.values())
    names = ", ".join(f"{kind} {each}" for kind, each in users)
    effect = "the requests that they match are rejected" if rejects else "requests pass without them"
    look = fixes.inspect(
        "kubectl", "-n", argument(namespace), "get", "services,pods", shows="repair the webhooks' server"
    )
    deletions = (
        fixes.run("kubectl", "delete", kind.lower(), argument(each), when=_REMOVED, destructive=True)
        for kind, each in users
    )
    return findings.WEBHOOK_UNAVAILABLE.report(
        f"the webhooks of {names} are unavailable",
        f"the Service {namespace}/{name} {why}, so {effect}",
        fixes=(look, *deletions),
        severity="error" if rejects else "warning",
        subject=f"{namespace}/{name}",
    )
