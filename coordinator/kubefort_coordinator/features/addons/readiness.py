"""Check the workloads that Kubefort installs through the Kubernetes API."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Literal

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.kubeadm.names import PROXY
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.model.document import Object
from kubefort.model.reports import fixes
from kubefort.model.reports.crash_signatures import termination_log
from kubefort.model.reports.fixes import argument
from kubefort.model.reports.health import Finding
from kubefort.model.settings.named_addons import is_enforcer
from kubefort.model.text import one_line, quoted
from kubefort.system.retry import within

from kubefort_coordinator.core.clients.kubernetes import workloads
from kubefort_coordinator.core.clients.kubernetes.client import MANY, SAMPLES, KubernetesClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.features.addons import content
from kubefort_coordinator.features.addons.records import AddonRecord

SYSTEM = "kube-system"
LOG_TIMEOUT_S = 3.0

_CANNOT_START = (
    *("ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName"),
    *("CreateContainerConfigError", "CreateContainerError", "RunContainerError"),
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

    If `hosts` is set, it is an error unless that many pods are ready.
    """

    kind: str
    namespace: str
    name: str
    if_missing: Literal["error", "warning"] | None = "warning"
    hosts: int = 0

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
    container: str = ""


def installed(coordinator: Coordinator, *, essential: bool) -> tuple[AddonWorkload, ...]:
    """List the pod network's workloads, kube-proxy and CoreDNS, each of which depends on those before it.

    Unless `essential` is set, the workloads of the other add-ons follow.
    """
    # Another pod network may replace kube-proxy. The routed one cannot.
    cluster = coordinator.records.require_cluster().cluster
    routed = cluster.pod_network == "routed"
    proxy = AddonWorkload("DaemonSet", SYSTEM, PROXY, "error" if routed else None)
    records = [content.record_of(coordinator, addon) for addon in cluster.all_addons]
    network = [record for record in records if any(ref.network for ref in record.objects)]
    others = [] if essential else [record for record in records if record not in network]
    hosts = {addon.name: len(coordinator.hosts.members()) for addon in cluster.all_addons if is_enforcer(addon)}
    return (  # the check for drift reports the missing objects of add-ons
        *(workload for each in network for workload in workloads_of(each, None)),
        *([proxy] if proxy_mode(cluster) != "none" else []),
        *([COREDNS] if cluster.dns != "none" else []),
        *(replace(one, hosts=hosts.get(each.name, 0)) for each in others for one in workloads_of(each, None)),
    )


def workloads_of(record: AddonRecord, if_missing: Literal["error"] | None) -> list[AddonWorkload]:
    """Return the Deployments, StatefulSets and DaemonSets of an add-on."""
    found = (ref for ref in record.objects if ref.kind in workloads.KINDS and ref.api_version == "apps/v1")
    return [AddonWorkload(ref.kind, ref.namespace, ref.name, if_missing) for ref in found]


async def check(api: KubernetesClient, addon: AddonWorkload, node: str = "", away: Collection[str] = ()) -> AddonState:
    """Read a workload, and its pods only if some are not ready. Raises what the client raises.

    With `node`, check only what that node needs: its own pod of a DaemonSet, and one ready pod of other workloads.
    Pods on the hosts that are `away` are no fault of the workload, as long as it has a ready one.
    """
    workload = await api.get(addon.kind, addon.name, addon.namespace, "apps/v1")
    if workload is None:
        todo = (fixes.inspect("kubectl", "-n", addon.namespace, "get", f"{addon.kind.lower()}s"),)
        missing = findings.ADDON_MISSING.report(
            f"{addon} does not exist", fixes=todo, severity=addon.if_missing or "warning"
        )
        return AddonState(addon, None, missing if addon.if_missing else None)
    ready, wanted = workloads.counts(workload)
    wanted = max(wanted, addon.hosts)
    status = workload.get("status") or {}
    own = bool(node) and addon.kind == "DaemonSet"
    unavailable = status.get("unavailableReplicas") or status.get("numberUnavailable")
    if not status.get("observedGeneration"):
        message = f"{addon} has no pods yet"
        todo = (fixes.logs("kube-controller-manager"),)
        return AddonState(addon, 0, findings.ADDON_NOT_READY.report(message, fixes=todo))
    if addon == COREDNS and not wanted:
        todo = (fixes.run("kubectl", "-n", SYSTEM, "scale", "deployment", "coredns", "--replicas=2"),)
        why = "pods cannot resolve names; if another server answers them, set `dns: none` in cluster.yaml"
        return AddonState(
            addon, 0, findings.ADDON_MODIFIED.report(f"{addon} has 0 replicas", why, fixes=todo, subject=addon.name)
        )
    if (ready >= wanted and not unavailable) or (node and not own and ready):
        return AddonState(addon, ready)
    labels = ",".join(f"{key}={value}" for key, value in workload["spec"]["selector"].get("matchLabels", {}).items())
    fields = f"spec.nodeName={node}" if own else ""
    if labels and wanted > MANY and not own:
        pods = await _sample_pods(api, addon.namespace, labels)
    else:
        pods = await api.list("Pod", addon.namespace, labels=labels, fields=fields) if labels else []
    here = [pod for pod in pods if not ready or pod.get("spec", {}).get("nodeName") not in away]
    faults = sorted(filter(None, map(pod_fault, here)), key=lambda each: _WORST_FIRST.index(each.reason))
    fault = next(iter(faults), None)
    if fault is None and (own or len(here) < len(pods)):
        return AddonState(addon, ready)
    if fault is not None and fault.container and (line := await _last_log_line(api, addon.namespace, fault)):
        fault = replace(fault, state=f"{fault.state}; {quoted('last log line', line)}")
    others = {each.state: each for each in faults if each.state != faults[0].state}
    return AddonState(addon, ready, _problem(addon, ready, wanted, fault, list(others.values())[:SAMPLES]))


async def _sample_pods(api: KubernetesClient, namespace: str, labels: str) -> list[Object]:
    """Return one pod that is not ready for each status that kubectl would show, the rarest first."""
    by_status: dict[str, list[str]] = {}
    for name, ready, status in await api.table("Pod", ("Name", "Ready", "Status"), namespace, labels):
        if status != "Running" or len(set(ready.split("/"))) > 1:
            by_status.setdefault(status, []).append(name)
    names = [each[0] for each in sorted(by_status.values(), key=len)[:SAMPLES]]
    return [pod for pod in await asyncio.gather(*(api.get("Pod", name, namespace) for name in names)) if pod]


def _problem(addon: AddonWorkload, ready: int, wanted: int, fault: PodFault | None, others: list[PodFault]) -> Finding:
    """Pods that fail are an error. Pods that are only starting or pending are a warning while another one is ready."""
    reason = fault.reason if fault else findings.ADDON_NOT_READY
    kubectl = ("kubectl", "-n", addon.namespace)
    workload = f"{addon.kind.lower()}/{addon.name}"
    steps = [fixes.inspect(*kubectl, "describe", f"pod/{fault.pod}" if fault else workload)]
    if fault is not None and fault.container:
        steps = [fixes.inspect(*kubectl, "logs", fault.pod, "-c", argument(fault.container))]
        if addon == COREDNS:
            steps.append(fixes.by_hand("if the Corefile is the cause", *kubectl, "edit", "configmap", "coredns"))
        steps.append(fixes.by_hand("after you have fixed the cause", *kubectl, "rollout", "restart", workload))
    failing = reason in (findings.ADDON_CRASH_LOOP, findings.ADDON_CANNOT_START)
    return reason.report(
        f"{addon} has {ready} of {wanted} pods ready",
        "\n".join(f"pod {each.pod}: {each.state}" for each in (fault, *others) if each),
        fixes=tuple(steps),
        severity="error" if failing or not ready or addon.hosts else "warning",
        subject=addon.name,
    )


def pod_fault(pod: Object) -> PodFault | None:
    """Explain why a pod is not ready; None if it is ready, has finished or is being deleted."""
    name = pod["metadata"].get("name", "")
    status = pod.get("status") or {}
    if (
        workloads.pod_ready(pod)
        or pod["metadata"].get("deletionTimestamp")
        or status.get("phase") in ("Succeeded", "Failed")
    ):
        return None
    for condition in status.get("conditions") or ():
        if condition.get("reason") == "Unschedulable":
            return PodFault(findings.ADDON_UNSCHEDULABLE, name, one_line(f"Pending: {condition.get('message', '')}"))
    node = pod.get("spec", {}).get("nodeName")
    state = "not ready" if status.get("phase") == "Running" else "Pending"
    where = f" on {node}" if node else ""
    for container in (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())):
        current = container.get("state") or {}
        waiting = current.get("waiting") or {}
        restarts = container.get("restartCount", 0)
        # Between two back-offs the container shows as terminated.
        if waiting.get("reason") == "CrashLoopBackOff" or (restarts and current.get("terminated", {}).get("exitCode")):
            last = current.get("terminated") or (container.get("lastState") or {}).get("terminated") or {}
            cause = f"{last.get('reason', 'Error')}, exit code {last.get('exitCode')}"
            suffix = f" {quoted('termination message', last['message'])}" if last.get("message") else ""
            text = f"CrashLoopBackOff{where} ({cause}, restarts: {restarts}){suffix}"
            return PodFault(findings.ADDON_CRASH_LOOP, name, one_line(text), container["name"])
        if waiting.get("reason") in _CANNOT_START:
            text = f"{waiting['reason']}{where} {quoted('the kubelet says', waiting.get('message', ''))}"
            return PodFault(findings.ADDON_CANNOT_START, name, one_line(text))
        state = waiting.get("reason") or state
    return PodFault(findings.ADDON_NOT_READY, name, one_line(state + where))


async def _last_log_line(api: KubernetesClient, namespace: str, fault: PodFault) -> str:
    """Empty if the log cannot be read: the pod's state is reported either way."""
    try:
        log = await within(LOG_TIMEOUT_S, api.pod_log(namespace, fault.pod, fault.container))
    except (KubefortError, TimeoutError):
        return ""
    return one_line("".join(termination_log(fault.container, log.splitlines())[-1:]))
