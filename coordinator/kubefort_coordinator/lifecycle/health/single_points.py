"""Warn if the loss of one host would stop cluster DNS, for `kfctl doctor`."""

from collections.abc import Iterable, Iterator

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.model.document import Object
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from kubefort.system.retry import within

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.addons.readiness import COREDNS
from kubefort_coordinator.lifecycle.health.cluster import ready_client
from kubefort_coordinator.lifecycle.workloads.controllers import pod_ready

TIMEOUT_S = 10.0
_DESCRIBE_DNS = fixes.inspect(
    *fixes.KUBECTL_SYSTEM, "describe", "deployment", "coredns", shows="check the replicas and the placement"
)


async def check(coordinator: Coordinator) -> list[Finding]:
    """Return the warnings. Another check reports an API that does not answer."""
    if len(coordinator.hosts.members()) < 2:
        return []
    try:
        return list(problems(await within(TIMEOUT_S, _read(coordinator))))
    except KubefortError, TimeoutError:
        return []


async def _read(coordinator: Coordinator) -> list[Object]:
    api = await ready_client(coordinator)
    return await api.list("Pod", COREDNS.namespace, labels="k8s-app=kube-dns")


def problems(pods: Iterable[Object]) -> Iterator[Finding]:
    """Yield a warning if all of CoreDNS's `pods` that serve queries are on one node."""
    nodes = {pod["spec"]["nodeName"] for pod in pods if pod_ready(pod) and "deletionTimestamp" not in pod["metadata"]}
    if len(nodes) == 1:
        yield findings.DNS_ON_ONE_HOST.report(
            f"cluster DNS depends on {min(nodes)}, which has all ready CoreDNS pods",
            "Kubefort moves a pod within a minute if there are two, and another node accepts it",
            fixes=(_DESCRIBE_DNS, fixes.inspect("kubectl", "get", "nodes")),
        )
