"""Check the workloads that Kubefort installs, and the nodes, through the Kubernetes API."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from kubefort.errors import KubefortError
from kubefort.kubeadm.names import PROXY
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.model.crash_signatures import termination_log
from kubefort.model.document import Object
from kubefort.model.health import ALLOW_WORKLOADS, Problem, Reason
from kubefort.model.text import one_line, quoted
from kubefort.system.retry import within

from kubefort_coordinator.clients.kubernetes import workloads
from kubefort_coordinator.clients.kubernetes.client import KubernetesClient, readiness
from kubefort_coordinator.clients.kubernetes.node_labels import is_role_taint
from kubefort_coordinator.cluster.addons import content
from kubefort_coordinator.cluster.health.network import lacks_plugin, plugin_missing
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.state.records.addons import AddonRecord
from kubefort_coordinator.util.text import format_names

SYSTEM = "kube-system"
LOG_TIMEOUT_S = 3.0
MANY = 50
"""Of more Nodes or pods than this, only a table is read, and then SAMPLES of the objects that are not ready."""
SAMPLES = 8

_CORDONED = "node.kubernetes.io/unschedulable"
_CANNOT_START = (
    *("ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName"),
    *("CreateContainerConfigError", "CreateContainerError", "RunContainerError"),
)
_WORST_FIRST = (Reason.ADDON_CRASH_LOOP, Reason.ADDON_CANNOT_START, Reason.ADDON_NOT_READY, Reason.ADDON_UNSCHEDULABLE)


@dataclass(frozen=True)
class Addon:
    """A workload to check. `if_missing` is the severity if it does not exist; None if the cluster may do without it."""

    kind: str
    namespace: str
    name: str
    if_missing: Literal["error", "warning"] | None = "warning"

    def __str__(self) -> str:
        return f"{self.kind} {self.namespace}/{self.name}"


COREDNS = Addon("Deployment", SYSTEM, "coredns")


@dataclass(frozen=True)
class AddonState:
    """`ready` is the number of ready pods; None if the workload does not exist."""

    addon: Addon
    ready: int | None
    problem: Problem | None = None


@dataclass(frozen=True)
class PodFault:
    """Why a pod is not ready. `container` is the one whose log explains it, if any."""

    reason: Reason
    pod: str
    state: str
    container: str = ""


def installed(coordinator: Coordinator, *, essential: bool) -> tuple[Addon, ...]:
    """List the pod network's workloads, kube-proxy and CoreDNS, each of which depends on those before it.

    Unless `essential` is set, the workloads of the other add-ons follow.
    """
    # Another pod network may replace kube-proxy. The routed one cannot.
    cluster = coordinator.records.require_cluster().cluster
    routed = cluster.pod_network == "routed"
    proxy = Addon("DaemonSet", SYSTEM, PROXY, "error" if routed else None)
    records = [content.record_of(coordinator, each) for each in cluster.all_addons]
    network = [each for each in records if any(ref.network for ref in each.objects)]
    others = [] if essential else [each for each in records if each not in network]
    return (  # the check for drift reports the missing objects of add-ons
        *(workload for each in network for workload in workloads_of(each, None)),
        *([proxy] if proxy_mode(cluster) != "none" else []),
        *([COREDNS] if cluster.dns != "none" else []),
        *(workload for each in others for workload in workloads_of(each, None)),
    )


def workloads_of(record: AddonRecord, if_missing: Literal["error"] | None) -> list[Addon]:
    """Return the Deployments, StatefulSets and DaemonSets of an add-on."""
    found = (ref for ref in record.objects if ref.kind in workloads.KINDS and ref.api_version == "apps/v1")
    return [Addon(ref.kind, ref.namespace, ref.name, if_missing) for ref in found]


async def check(api: KubernetesClient, addon: Addon, node: str = "") -> AddonState:
    """Read a workload, and its pods only if some are not ready. Raises what the client raises.

    With `node`, check only what that node needs: its own pod of a DaemonSet, and one ready pod of other workloads.
    """
    workload = await api.get(addon.kind, addon.name, addon.namespace, "apps/v1")
    if workload is None:
        command = f"kubectl -n {addon.namespace} get {addon.kind.lower()}s"
        missing = Problem(
            Reason.ADDON_MISSING, f"{addon} does not exist", "", command, (), addon.if_missing or "warning"
        )
        return AddonState(addon, None, missing if addon.if_missing else None)
    ready, wanted = workloads.counts(workload)
    status, own = workload.get("status") or {}, bool(node) and addon.kind == "DaemonSet"
    unavailable = status.get("unavailableReplicas") or status.get("numberUnavailable")
    if not status.get("observedGeneration"):
        message, command = f"{addon} has no pods yet", "kfctl logs kube-controller-manager --tail 50"
        return AddonState(addon, 0, Problem(Reason.ADDON_NOT_READY, message, "", command))
    if (ready >= wanted and not unavailable) or (node and not own and ready):
        return AddonState(addon, ready)
    labels = ",".join(f"{key}={value}" for key, value in workload["spec"]["selector"].get("matchLabels", {}).items())
    fields = f"spec.nodeName={node}" if own else ""
    if labels and wanted > MANY and not own:
        pods = await _sample_pods(api, addon.namespace, labels)
    else:
        pods = await api.list("Pod", addon.namespace, labels=labels, fields=fields) if labels else []
    fault = min(filter(None, map(pod_fault, pods)), key=lambda each: _WORST_FIRST.index(each.reason), default=None)
    if fault is None and own:
        return AddonState(addon, ready)
    if fault is not None and fault.container and (line := await _last_log_line(api, addon.namespace, fault)):
        fault = replace(fault, state=f"{fault.state}; {quoted('last log line', line)}")
    return AddonState(addon, ready, _problem(addon, ready, wanted, fault))


async def _sample_pods(api: KubernetesClient, namespace: str, labels: str) -> list[Object]:
    """Return one pod that is not ready for each status that kubectl would show, the rarest first."""
    by_status: dict[str, list[str]] = {}
    for name, ready, status in await api.table("Pod", ("Name", "Ready", "Status"), namespace, labels):
        if status != "Running" or len({*ready.split("/")}) > 1:
            by_status.setdefault(status, []).append(name)
    names = [each[0] for each in sorted(by_status.values(), key=len)[:SAMPLES]]
    return [pod for pod in await asyncio.gather(*(api.get("Pod", name, namespace) for name in names)) if pod]


def _problem(addon: Addon, ready: int, wanted: int, fault: PodFault | None) -> Problem:
    """Pods that fail are an error. Pods that are only starting or pending are a warning while another one is ready."""
    reason, kubectl = fault.reason if fault else Reason.ADDON_NOT_READY, f"kubectl -n {addon.namespace}"
    workload = f"{addon.kind.lower()}/{addon.name}"
    commands = [f"{kubectl} describe {f'pod/{fault.pod}' if fault else workload}"]
    if fault is not None and fault.container:
        commands = [f"{kubectl} logs {fault.pod} -c {_argument(fault.container)}"]
        commands += [f"{kubectl} edit configmap coredns    # if the Corefile is the cause"] if addon == COREDNS else []
        commands += [f"{kubectl} rollout restart {workload}    # after you have fixed the cause"]
    failing = reason in (Reason.ADDON_CRASH_LOOP, Reason.ADDON_CANNOT_START)
    return Problem(
        reason,
        f"{addon} has {ready} of {wanted} pods ready",
        f"pod {fault.pod}: {fault.state}" if fault else "",
        "\n".join(commands),
        severity="error" if failing or not ready else "warning",
    )


def _argument(name: str) -> str:
    """Return a name that a kubelet chose, and that the API server does not validate, for use in a command."""
    return name if re.fullmatch(r"\w[\w.-]{0,252}", name, re.ASCII) else "NAME"


def pod_fault(pod: Object) -> PodFault | None:
    """Explain why a pod is not ready; None if it is ready, has finished or is being deleted."""
    name, status = pod["metadata"].get("name", ""), pod.get("status") or {}
    if (
        workloads.pod_ready(pod)
        or pod["metadata"].get("deletionTimestamp")
        or status.get("phase") in ("Succeeded", "Failed")
    ):
        return None
    for condition in status.get("conditions") or ():
        if condition.get("reason") == "Unschedulable":
            return PodFault(Reason.ADDON_UNSCHEDULABLE, name, one_line(f"Pending: {condition.get('message', '')}"))
    node, state = pod.get("spec", {}).get("nodeName"), "not ready" if status.get("phase") == "Running" else "Pending"
    where = f" on {node}" if node else ""
    for container in (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())):
        current = container.get("state") or {}
        waiting, restarts = current.get("waiting") or {}, container.get("restartCount", 0)
        # Between two back-offs the container shows as terminated.
        if waiting.get("reason") == "CrashLoopBackOff" or (restarts and current.get("terminated", {}).get("exitCode")):
            last = current.get("terminated") or (container.get("lastState") or {}).get("terminated") or {}
            cause = f"{last.get('reason', 'Error')}, exit code {last.get('exitCode')}"
            suffix = f" {quoted('termination message', last['message'])}" if last.get("message") else ""
            text = f"CrashLoopBackOff{where} ({cause}, restarts: {restarts}){suffix}"
            return PodFault(Reason.ADDON_CRASH_LOOP, name, one_line(text), container["name"])
        if waiting.get("reason") in _CANNOT_START:
            text = f"{waiting['reason']}{where} {quoted('the kubelet says', waiting.get('message', ''))}"
            return PodFault(Reason.ADDON_CANNOT_START, name, one_line(text))
        state = waiting.get("reason") or state
    return PodFault(Reason.ADDON_NOT_READY, name, one_line(state + where))


async def _last_log_line(api: KubernetesClient, namespace: str, fault: PodFault) -> str:
    """Empty if the log cannot be read: the pod's state is reported either way."""
    try:
        log = await within(LOG_TIMEOUT_S, api.pod_log(namespace, fault.pod, fault.container))
    except (KubefortError, TimeoutError):
        return ""
    return one_line("".join(termination_log(fault.container, log.splitlines())[-1:]))


async def check_nodes(
    api: KubernetesClient, members: Sequence[str], known: Collection[str], *, external: bool = False
) -> list[Problem]:
    """Report the nodes that are not Ready, for example because they have no pod network.

    `known` are all hosts, including those that are still joining. Other nodes joined with kubeadm: they get a warning.
    With `external`, the operator installs the network plugin, so its absence is a problem of its own.
    """
    states: dict[str, tuple[bool, str]] = {}
    bare: set[str] = set()
    barriers: dict[str, list[Object]] = {}

    def note(nodes: Sequence[Object]) -> None:
        states.update({node["metadata"]["name"]: readiness(node) for node in nodes})
        bare.update(node["metadata"]["name"] for node in nodes if external and lacks_plugin(node))
        barriers.update({node["metadata"]["name"]: _barriers(node) for node in nodes})

    if len(members) > MANY:
        for name, status in await api.table("Node", ("Name", "Status")):
            states[name] = (True, "") if "Ready" in status.split(",") else (False, f"the node {name} is not Ready")
        failing = [name for name in members if name in states and not states[name][0]]
        note([node for node in await asyncio.gather(*(api.get("Node", name) for name in failing[:SAMPLES])) if node])
        if len(bare) == SAMPLES:
            bare.update(failing)
    else:
        async for page in api.pages("Node"):
            note(page)
    found = [_no_schedulable_node(barriers)] if barriers and all(map(barriers.get, states)) else []
    if hosts := tuple(name for name in members if name in bare):
        found.append(plugin_missing(hosts))
        members = [name for name in members if name not in bare]
    if hosts := tuple(name for name in members if name not in states or not states[name][0]):
        detail = one_line(states[hosts[0]][1]) if hosts[0] in states else f"the Node {hosts[0]} does not exist"
        command = f"kubectl describe node {hosts[0]}\nkfctl logs kubelet --host {hosts[0]} --tail 50"
        found.append(
            Problem(Reason.NODE_NOT_READY, f"nodes are not Ready: {format_names(hosts)}", detail, command, hosts)
        )
    if hosts := tuple(name for name, (ready, _) in states.items() if not ready and name not in known):
        message = f"nodes that Kubefort does not manage are not Ready: {format_names(hosts)}"
        detail, command = one_line(states[hosts[0]][1]), f"kubectl describe node {hosts[0]}"
        found.append(Problem(Reason.NODE_NOT_READY, message, detail, command, hosts, "warning"))
    return found + await _check_serving_requests(api, {name for name in states if name not in known})


def _barriers(node: Object) -> list[Object]:
    """Return the taints that keep ordinary pods off a node, except those that stand for its conditions."""
    taints = (each for each in (node.get("spec") or {}).get("taints") or () if each["effect"] != "PreferNoSchedule")
    return [each for each in taints if each["key"] == _CORDONED or not each["key"].startswith("node.kubernetes.io/")]


def _no_schedulable_node(barriers: dict[str, list[Object]]) -> Problem:
    """Name the fix for the node that is closest to accepting pods. The cluster itself works, so only warn."""
    name = min(barriers, key=lambda each: (len(barriers[each]), barriers[each][0]["key"] != _CORDONED))
    keys = [each["key"] for each in barriers[name]]
    commands = [
        f"kfctl node uncordon {name}" if key == _CORDONED else f"kfctl node taint {name} {key}-" for key in keys
    ]
    if all(map(is_role_taint, barriers[name])):
        commands = [f"{ALLOW_WORKLOADS}    # runs pods on the control-plane hosts"]
    commands.append("kfctl token create --role worker    # or add a worker")
    message = "ordinary pods have nowhere to run: every node is tainted or cordoned"
    detail = f"{name} has the taint {' and '.join(keys)}"
    return Problem(Reason.NO_SCHEDULABLE_NODE, message, detail, "\n".join(commands), severity="warning")


async def _check_serving_requests(api: KubernetesClient, nodes: Collection[str]) -> list[Problem]:
    """Report those of the `nodes`, which have no agent, whose newest request for a serving certificate is pending."""
    signer = "spec.signerName=kubernetes.io/kubelet-serving"
    requests = await api.list("CertificateSigningRequest", "", "certificates.k8s.io/v1", fields=signer) if nodes else []
    requests.sort(key=lambda each: each["metadata"]["creationTimestamp"])
    newest = {each["spec"].get("username", "").removeprefix("system:node:"): each for each in requests}
    hosts = tuple(name for name, each in newest.items() if name in nodes and not each.get("status"))
    if not hosts:
        return []
    message, name = (
        f"kubelets wait for a serving certificate: {format_names(hosts)}",
        _argument(newest[hosts[0]]["metadata"]["name"]),
    )
    command = f"kubectl describe csr {name}    # check the names\nkubectl certificate approve {name}"
    detail = "kubectl logs and exec fail on a node that has no valid certificate"
    return [Problem(Reason.KUBELET_CSR_PENDING, message, detail, command, hosts, "warning")]
