"""Find the pods that a change of taints deletes."""

from collections.abc import AsyncIterator, Collection, Mapping, Sequence

from kubefort.errors import KubefortError
from kubefort.kubeadm.node_pools import lasting
from kubefort.model.document import Object
from kubefort.model.operations.operation import ConfigureArguments, Loss, NodeChange
from kubefort.model.settings.cluster import Taint
from kubefort.model.text import first_lines, format_names, printable
from kubefort.system.retry import within

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.util.fan_out import in_turns
from kubefort_coordinator.lifecycle.hosts.node_labels import as_object, taints_on
from kubefort_coordinator.lifecycle.nodes.blockers import FEW_HOSTS
from kubefort_coordinator.lifecycle.nodes.labels import format_taint
from kubefort_coordinator.lifecycle.reconfigure import node_pools
from kubefort_coordinator.lifecycle.workloads import eviction as drain
from kubefort_coordinator.lifecycle.workloads.scheduling import tolerates

NODES_TIMEOUT_S = 5.0
PODS_TIMEOUT_S = 10.0
MAX_NAMED_PODS = 10
"""The most pods that a plan names for one node."""

type _TaintsByHost = Mapping[str, Sequence[Taint]]


async def losses(arguments: ConfigureArguments, coordinator: Coordinator) -> list[str | Loss]:
    """Return the loss from the NoExecute taints that the change adds or puts back, and lines that name the pods.

    Return [] if no pod would be deleted. A confirmation repeats the message of the loss, so the message does not depend
    on the pods, which come and go.
    """
    wanted = _no_execute_taints(arguments, coordinator)
    if not wanted:
        return []
    api = coordinator.kubernetes()
    try:
        added = await within(NODES_TIMEOUT_S, _missing_on_nodes(api, wanted))
    except KubefortError, TimeoutError:
        added = _missing_by_records(arguments, coordinator, wanted)
        return _with_unknown_pods(added)
    if not added:
        return []
    try:
        pods_by_host = await within(PODS_TIMEOUT_S, _deleted_pods(api, added))
    except KubefortError, TimeoutError:
        return _with_unknown_pods(added)
    if not pods_by_host:
        return []
    lines = [_describe_pods(name, pods) for name, pods in sorted(pods_by_host.items())]
    return [*first_lines(lines), _loss(added)]


def _no_execute_taints(arguments: ConfigureArguments, coordinator: Coordinator) -> _TaintsByHost:
    """Return the NoExecute taints that the Nodes which the change writes have afterwards."""
    taints_by_host = {}
    for name, host in node_pools.planned_hosts(arguments, coordinator).items():
        if taints := [taint for taint in lasting(host.node_taints) if taint.effect == "NoExecute"]:
            taints_by_host[name] = taints
    return taints_by_host


async def _missing_on_nodes(api: KubernetesClient, wanted: _TaintsByHost) -> _TaintsByHost:
    """Return those of the wanted taints that the Nodes lack now."""
    missing = {}
    async for page in api.pages("Node"):
        for node in page:
            name = node["metadata"]["name"]
            present = taints_on(node)
            if taints := [taint for taint in wanted.get(name, ()) if taint not in present]:
                missing[name] = taints
    return missing


def _missing_by_records(
    arguments: ConfigureArguments, coordinator: Coordinator, wanted: _TaintsByHost
) -> _TaintsByHost:
    """Return those of the wanted taints that are new to their hosts, or that the change puts back."""
    missing = {}
    for name, wanted_taints in wanted.items():
        recorded = coordinator.records.require_host(name).node_taints
        restored = arguments.nodes.get(name, NodeChange()).restored_taints
        if taints := [taint for taint in wanted_taints if taint not in recorded or taint in restored]:
            missing[name] = taints
    return missing


async def _deleted_pods(api: KubernetesClient, added: _TaintsByHost) -> dict[str, list[str]]:
    """Return host → the pods, as namespace/name, that its added taints delete. A host without any is left out."""
    pods_by_host: dict[str, list[str]] = {}
    async for pods in _pod_pages(api, added):
        for pod in pods:
            name = pod["spec"].get("nodeName")
            if any(is_deleted_by(pod, taint) for taint in added.get(name, ())):
                pods_by_host.setdefault(name, []).append(drain.full_name(pod))
    return pods_by_host


async def _pod_pages(api: KubernetesClient, hosts: Collection[str]) -> AsyncIterator[Sequence[Object]]:
    """Yield the pods on these hosts. For many hosts, yield those of the whole cluster, which takes fewer requests."""
    if len(hosts) > FEW_HOSTS:
        async for page in api.pages("Pod"):
            yield page
        return
    for name in hosts:
        yield await api.list("Pod", fields=f"spec.nodeName={name}")


def is_deleted_by(pod: Object, taint: Taint) -> bool:
    """Return whether a NoExecute taint on its node ends a pod, at once or after its `tolerationSeconds`."""
    if drain.is_static(pod) or drain.is_finished(pod) or "deletionTimestamp" in pod["metadata"]:
        return False
    for toleration in pod["spec"].get("tolerations") or ():
        # As in Kubernetes' taint eviction controller, the first toleration that matches counts.
        if tolerates({"tolerations": [toleration]}, as_object(taint)):
            return toleration.get("tolerationSeconds") is not None
    return True


def _loss(added: _TaintsByHost) -> Loss:
    names: set[str] = set()
    for taints in added.values():
        names.update(format_taint(taint) for taint in taints)
    hosts = format_names(sorted(added))
    return Loss("service", f"the pods on {hosts} that do not tolerate {format_names(sorted(names))} are deleted")


def _with_unknown_pods(added: _TaintsByHost) -> list[str | Loss]:
    """Return the loss for a plan that cannot read the pods, and so must assume that there are some."""
    if not added:
        return []
    return ["not checked, because the API server did not answer: which pods a NoExecute taint deletes", _loss(added)]


def _describe_pods(host: str, pods: Collection[str]) -> str:
    # Alternate between the namespaces, so that one tenant's pods do not hide those of the others.
    names = [printable(name, 200) for name in in_turns(sorted(pods), str)]
    noun = "pods" if len(names) > 1 else "pod"
    return f"nodes.{host}: a NoExecute taint deletes the {noun} {format_names(names, MAX_NAMED_PODS)}"
