"""Check the workloads that Kubefort installs through the Kubernetes API."""

import asyncio
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Literal

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.kubeadm.names import PROXY
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.model.document import Object
from kubefort.model.network import policies
from kubefort.model.reports import fixes
from kubefort.model.reports.crash_signatures import termination_log
from kubefort.model.reports.fixes import argument
from kubefort.model.reports.health import Finding
from kubefort.model.settings.named_addons import is_enforcer
from kubefort.model.text import one_line, quoted
from kubefort.system.retry import within

from kubefort_coordinator.core.clients.kubernetes.client import MANY, SAMPLES, KubernetesClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.addons import content
from kubefort_coordinator.lifecycle.addons.records import AddonRecord
from kubefort_coordinator.lifecycle.workloads import controllers as workloads

SYSTEM = "kube-system"
LOG_TIMEOUT_S = 3.0

_CANNOT_START = (
    "ErrImagePull",
    "ImagePullBackOff",
    "ErrImageNeverPull",
    "InvalidImageName",
    "CreateContainerConfigError",
    "CreateContainerError",
    "RunContainerError",
)
_WORST_FIRST = (
    findings.ADDON_CRASH_LOOP,
    findings.ADDON_CANNOT_START,
    findings.ADDON_NOT_READY,
    findings.ADDON_UNSCHEDULABLE,
)


@dataclass(frozen=True)
class AddonWorkload:
    """A workload to check. `if_missing` is the severity if it does not exist; None if the cluster may do without it.

    It is an error if fewer than `min_ready_pods` are ready, even if the workload itself asks for fewer.
    """

    kind: str
    namespace: str
    name: str
    if_missing: Literal["error", "warning"] | None = "warning"
    min_ready_pods: int = 0

    def __str__(self) -> str:
        return f"{self.kind} {self.namespace}/{self.name}"


COREDNS = AddonWorkload("Deployment", SYSTEM, "coredns")


@dataclass(frozen=True)
class AddonState:
    """`ready` is the number of ready pods; None if the workload does not exist."""

    addon: AddonWorkload
    ready: int | None
    problem: Finding | None = None


@dataclass(frozen=True)
class PodFault:
    """Why a pod is not ready. `container` is the one whose log explains it, if any."""

    reason: findings.FindingType
    pod: str
    state: str
    container: str | None = None


def installed(coordinator: Coordinator, *, essential: bool) -> tuple[AddonWorkload, ...]:
    """List the pod network's workloads, kube-proxy and CoreDNS, each of which depends on those before it.

    Unless `essential` is set, the workloads of the other add-ons follow.
    """
    cluster = coordinator.records.require_cluster().cluster
    records = [content.record_of(coordinator, addon) for addon in cluster.all_addons]
    network_records = [record for record in records if _provides_pod_network(record)]

    # A missing workload of an add-on is not reported here, because the check for drift does that.
    to_check: list[AddonWorkload] = []
    for record in network_records:
        to_check += workloads_of(record, if_missing=None)
    if proxy_mode(cluster) != "none":
        # Another pod network may replace kube-proxy. The routed one cannot.
        is_required = cluster.pod_network == "routed"
        to_check.append(AddonWorkload("DaemonSet", SYSTEM, PROXY, if_missing="error" if is_required else None))
    if cluster.network_policies == "enforced":
        to_check.append(AddonWorkload("DaemonSet", SYSTEM, policies.WORKLOAD))
    if cluster.dns != "none":
        to_check.append(COREDNS)
    if essential:
        return tuple(to_check)

    for addon, record in zip(cluster.all_addons, records, strict=True):
        if record in network_records:
            continue
        # The enforcer of network policies needs a pod on every host.
        min_ready_pods = len(coordinator.hosts.members()) if is_enforcer(addon) else 0
        for workload in workloads_of(record, if_missing=None):
            to_check.append(replace(workload, min_ready_pods=min_ready_pods))
    return tuple(to_check)


def _provides_pod_network(record: AddonRecord) -> bool:
    return any(ref.network for ref in record.objects)


def workloads_of(record: AddonRecord, if_missing: Literal["error"] | None) -> list[AddonWorkload]:
    """Return the Deployments, StatefulSets and DaemonSets of an add-on."""
    refs = (ref for ref in record.objects if ref.kind in workloads.KINDS and ref.api_version == "apps/v1")
    return [AddonWorkload(ref.kind, ref.namespace, ref.name, if_missing) for ref in refs]


async def check(
    api: KubernetesClient, addon: AddonWorkload, node: str | None = None, away: Collection[str] = ()
) -> AddonState:
    """Read a workload, and its pods only if some are not ready. Raises what the client raises.

    With `node`, check only what that node needs: its own pod of a DaemonSet, and one ready pod of other workloads.
    Pods on the hosts that are `away` are no fault of the workload, as long as it has a ready one.
    """
    live = await api.get(addon.kind, addon.name, addon.namespace, "apps/v1")
    if live is None:
        return AddonState(addon, ready=None, problem=_missing_finding(addon))
    ready, wanted = workloads.counts(live)
    wanted = max(wanted, addon.min_ready_pods)
    status = live.get("status") or {}
    if not status.get("observedGeneration"):  # its controller has not seen it yet
        return AddonState(addon, ready=0, problem=_no_pods_finding(addon))
    if addon == COREDNS and wanted == 0:
        return AddonState(addon, ready=0, problem=_coredns_scaled_to_zero_finding())

    has_unavailable_pods = status.get("unavailableReplicas") or status.get("numberUnavailable")
    if ready >= wanted and not has_unavailable_pods:
        return AddonState(addon, ready)
    is_daemon_set = addon.kind == "DaemonSet"
    has_what_node_needs = node and not is_daemon_set and ready > 0  # a ready pod on any host serves it
    if has_what_node_needs:
        return AddonState(addon, ready)

    only_on_node = node if is_daemon_set else None
    pods = await _read_pods(api, addon.namespace, live, wanted, only_on_node)
    relevant_pods = pods
    if ready > 0:
        relevant_pods = [pod for pod in pods if pod.get("spec", {}).get("nodeName") not in away]
    faults = _faults_worst_first(relevant_pods)
    # If no relevant pod has a fault, the pods that were left out explain why too few are ready.
    were_pods_left_out = bool(only_on_node) or len(relevant_pods) < len(pods)
    only_awaits_min_ready_seconds = is_daemon_set and ready >= wanted
    if not faults and (were_pods_left_out or only_awaits_min_ready_seconds):
        return AddonState(addon, ready)

    worst_fault = await _with_last_log_line(api, addon.namespace, faults[0]) if faults else None
    return AddonState(
        addon, ready, _unready_pods_finding(addon, ready, wanted, worst_fault, _sample_other_faults(faults))
    )


def _missing_finding(addon: AddonWorkload) -> Finding | None:
    """Return the finding for a workload that does not exist, or None if the cluster may do without it."""
    if addon.if_missing is None:
        return None
    fix = fixes.inspect("kubectl", "-n", addon.namespace, "get", f"{addon.kind.lower()}s")
    return findings.ADDON_MISSING.report(f"{addon} does not exist", fixes=(fix,), severity=addon.if_missing)


def _no_pods_finding(addon: AddonWorkload) -> Finding:
    return findings.ADDON_NOT_READY.report(f"{addon} has no pods yet", fixes=(fixes.logs("kube-controller-manager"),))


def _coredns_scaled_to_zero_finding() -> Finding:
    return findings.ADDON_MODIFIED.report(
        f"{COREDNS} has 0 replicas",
        "pods cannot resolve names; if another server answers them, set `dns: none` in cluster.yaml",
        fixes=(fixes.run("kubectl", "-n", SYSTEM, "scale", "deployment", "coredns", "--replicas=2"),),
        subject=COREDNS.name,
    )


async def _read_pods(
    api: KubernetesClient, namespace: str, workload: Object, wanted: int, node: str | None
) -> list[Object]:
    """Return a workload's pods: those on `node` if one is given, and only a sample if more than MANY are wanted."""
    match_labels = workload["spec"]["selector"].get("matchLabels", {})
    if not match_labels:
        return []
    labels = ",".join(f"{key}={value}" for key, value in match_labels.items())
    if node:
        return await api.list("Pod", namespace, labels=labels, fields=f"spec.nodeName={node}")
    if wanted > MANY:
        return await _sample_pods(api, namespace, labels)
    return await api.list("Pod", namespace, labels=labels)


def _faults_worst_first(pods: list[Object]) -> list[PodFault]:
    faults: list[PodFault] = []
    for pod in pods:
        if fault := pod_fault(pod):
            faults.append(fault)
    return sorted(faults, key=lambda fault: _WORST_FIRST.index(fault.reason))


def _sample_other_faults(faults: list[PodFault]) -> list[PodFault]:
    """Return one fault for each state that differs from that of the first fault, and at most SAMPLES."""
    by_state = {fault.state: fault for fault in faults if fault.state != faults[0].state}
    return list(by_state.values())[:SAMPLES]


async def _sample_pods(api: KubernetesClient, namespace: str, labels: str) -> list[Object]:
    """Return one pod that is not ready for each status that kubectl would show, the rarest first."""
    names_by_status: dict[str, list[str]] = {}
    for name, ready_column, status in await api.table("Pod", ("Name", "Ready", "Status"), namespace, labels):
        # The column has the numbers of ready and of all containers, such as "1/2".
        has_unready_containers = len(set(ready_column.split("/"))) > 1
        if status != "Running" or has_unready_containers:
            names_by_status.setdefault(status, []).append(name)
    rarest_first = sorted(names_by_status.values(), key=len)
    sampled_names = [names[0] for names in rarest_first[:SAMPLES]]
    pods = await asyncio.gather(*(api.get("Pod", name, namespace) for name in sampled_names))
    return [pod for pod in pods if pod]


def _unready_pods_finding(
    addon: AddonWorkload, ready: int, wanted: int, worst_fault: PodFault | None, other_faults: list[PodFault]
) -> Finding:
    """Return the finding for a workload that lacks ready pods. `worst_fault` is None if no pod explains that.

    Pods that fail are an error. Pods that are only starting or pending are a warning while another one is ready.
    """
    reason = worst_fault.reason if worst_fault else findings.ADDON_NOT_READY
    faults = [worst_fault, *other_faults] if worst_fault else other_faults
    is_failing = reason in (findings.ADDON_CRASH_LOOP, findings.ADDON_CANNOT_START)
    needs_every_pod = addon.min_ready_pods > 0  # as the enforcer of network policies does
    is_error = is_failing or ready == 0 or needs_every_pod
    return reason.report(
        f"{addon} has {ready} of {wanted} pods ready",
        "\n".join(f"pod {fault.pod}: {fault.state}" for fault in faults),
        fixes=_fixes_for(addon, worst_fault),
        severity="error" if is_error else "warning",
        subject=addon.name,
    )


def _fixes_for(addon: AddonWorkload, fault: PodFault | None) -> tuple[fixes.Fix, ...]:
    kubectl = ("kubectl", "-n", addon.namespace)
    workload = f"{addon.kind.lower()}/{addon.name}"
    if fault is None:
        return (fixes.inspect(*kubectl, "describe", workload),)
    if not fault.container:
        return (fixes.inspect(*kubectl, "describe", f"pod/{fault.pod}"),)
    steps = [fixes.inspect(*kubectl, "logs", fault.pod, "-c", argument(fault.container))]
    if addon == COREDNS:
        steps.append(fixes.by_hand("if the Corefile is the cause", *kubectl, "edit", "configmap", "coredns"))
    steps.append(fixes.by_hand("after you have fixed the cause", *kubectl, "rollout", "restart", workload))
    return tuple(steps)


def pod_fault(pod: Object) -> PodFault | None:
    """Explain why a pod is not ready; None if it is ready, has finished or is being deleted."""
    name = pod["metadata"].get("name", "")
    status = pod.get("status") or {}
    has_finished = status.get("phase") in ("Succeeded", "Failed")
    if workloads.pod_ready(pod) or pod["metadata"].get("deletionTimestamp") or has_finished:
        return None
    for condition in status.get("conditions") or ():
        if condition.get("reason") == "Unschedulable":
            return PodFault(findings.ADDON_UNSCHEDULABLE, name, one_line(f"Pending: {condition.get('message', '')}"))

    node = pod.get("spec", {}).get("nodeName")
    on_node = f" on {node}" if node else ""
    state = "not ready" if status.get("phase") == "Running" else "Pending"
    for container in (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())):
        if _is_crash_looping(container):
            text = f"CrashLoopBackOff{on_node} {_describe_last_exit(container)}"
            return PodFault(findings.ADDON_CRASH_LOOP, name, one_line(text), container["name"])
        waiting = _container_state(container, "waiting")
        if waiting.get("reason") in _CANNOT_START:
            text = f"{waiting['reason']}{on_node} {quoted('the kubelet says', waiting.get('message', ''))}"
            return PodFault(findings.ADDON_CANNOT_START, name, one_line(text))
        if waiting.get("reason"):
            state = waiting["reason"]
    return PodFault(findings.ADDON_NOT_READY, name, one_line(state + on_node))


def _container_state(container_status: Object, state: Literal["waiting", "terminated"]) -> Object:
    """Return the details of a container's state, or {} if it is in another state."""
    current = container_status.get("state") or {}
    return current.get(state) or {}


def _is_crash_looping(container_status: Object) -> bool:
    if _container_state(container_status, "waiting").get("reason") == "CrashLoopBackOff":
        return True
    # Between two back-offs the container shows as terminated.
    has_restarted = bool(container_status.get("restartCount"))
    return has_restarted and bool(_container_state(container_status, "terminated").get("exitCode"))


def _describe_last_exit(container_status: Object) -> str:
    last_exit = _container_state(container_status, "terminated")
    if not last_exit:
        last_state = container_status.get("lastState") or {}
        last_exit = last_state.get("terminated") or {}
    restarts = container_status.get("restartCount", 0)
    description = f"({last_exit.get('reason', 'Error')}, exit code {last_exit.get('exitCode')}, restarts: {restarts})"
    if last_exit.get("message"):
        description += f" {quoted('termination message', last_exit['message'])}"
    return description


async def _with_last_log_line(api: KubernetesClient, namespace: str, fault: PodFault) -> PodFault:
    """Return the fault with the last line of its container's log, or unchanged if that cannot be read."""
    if not fault.container:
        return fault
    try:
        log = await within(LOG_TIMEOUT_S, api.pod_log(namespace, fault.pod, fault.container))
    except KubefortError, TimeoutError:
        return fault
    lines = termination_log(fault.container, log.splitlines())
    last_line = one_line(lines[-1]) if lines else None
    if not last_line:
        return fault
    return replace(fault, state=f"{fault.state}; {quoted('last log line', last_line)}")
