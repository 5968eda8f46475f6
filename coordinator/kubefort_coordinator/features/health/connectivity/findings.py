"""Put the results of connectivity checks into words: one finding for each fault, with all nodes that have it."""

from __future__ import annotations

from collections.abc import Mapping

from kubefort.diagnosis.hosts import each_cause
from kubefort.model.hosts.connectivity import Step
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fixes
from kubefort.model.reports.health import Problem, Reason
from kubefort.model.text import duration, format_names

from kubefort_coordinator.core.agents.connectivity_results import FailedStep, NodeCheckResult
from kubefort_coordinator.core.context import Coordinator

RECENT_S = 30.0
"""An older result says how old it is."""

_ROUTES = (fixes.shell("ip route; nft list ruleset", "check the routes to pods, and the firewalls on the way"),)
_BETWEEN_PODS = (
    *_ROUTES,
    fixes.by_hand(
        "if the network drops the addresses of pods, allow them, or create the cluster with podTunnel: always"
    ),
)
_PROXY = (fixes.system_pods("kube-proxy", "read the log of the one on {host}"),)
_DNS = (fixes.inspect(*fixes.KUBECTL_SYSTEM, "logs", "-l", "k8s-app=kube-dns"),)
_RUNTIME = (fixes.by_hand("correct what the kubelet's error names", host="{host}"), fixes.logs("containerd", "{host}"))
_CONTROL_PLANE = (
    fixes.inspect(
        "kubectl",
        "get",
        "validatingwebhookconfigurations,mutatingwebhookconfigurations",
        shows="repair or delete one that fails",
    ),
    fixes.logs("kube-scheduler"),
    fixes.logs("kube-controller-manager"),
)
_KUBELET = (
    fixes.by_hand("allow 10250/tcp from the control-plane hosts, in every firewall on the way", host="{host}"),
    fixes.inspect("kubectl", "get", "csr", shows="after a TLS error, approve the node's pending request"),
    fixes.logs("kubelet", "{host}"),
)
_STEPS: Mapping[Step, tuple[Reason, str, str, Fixes]] = {
    # the reason, what is tried, what is wrong if that fails, and what to do
    "create": (Reason.POD_NOT_CREATED, "new pods", "new pods or Services cannot be created", _CONTROL_PLANE),
    "start": (Reason.POD_CANNOT_START, "the start of a pod", "a new pod does not start on {}", _RUNTIME),
    "pod": (Reason.POD_UNREACHABLE, "traffic between pods", "pods on {} are cut off from other nodes", _BETWEEN_PODS),
    "service": (Reason.NEW_SERVICE_UNREACHABLE, "a new Service", "pods on {} do not reach a new Service", _PROXY),
    "dns": (Reason.POD_DNS_FAILED, "DNS in a pod", "pods on {} cannot resolve the name of a new Service", _DNS),
    "host-port": (Reason.HOST_PORT_UNREACHABLE, "a host port", "host ports do not work on {}", _ROUTES),
    "kubelet": (
        Reason.KUBELET_UNREACHABLE,
        "the API server's way to the kubelet",
        "the API server does not reach the kubelet on {}, so `kubectl logs` and `kubectl exec` fail",
        _KUBELET,
    ),
}


def current(coordinator: Coordinator) -> dict[str, NodeCheckResult]:
    """Return the stored results that still describe their nodes, and forget the others."""
    results = coordinator.connectivity.by_node
    for name, result in list(results.items()):
        session = coordinator.sessions.session(name) if coordinator.records.host(name) else None
        if not (session and session.connections and session.status and session.status.boot_id == result.boot_id):
            del results[name]
    return results


def problems(results: Mapping[str, NodeCheckResult], now: float, *, unchecked: bool = True) -> list[Problem]:
    """Report the first step that has failed on each node. With `unchecked`, other nodes get a warning for theirs."""
    groups: dict[tuple[Step, str, str], dict[str, FailedStep]] = {}
    for name, result in sorted(results.items()):
        failed = [each for each in result.faults if each.kind == "failed"]
        shown = failed or (result.faults if unchecked else ())
        for fault in (each for each in shown if each is shown[0] or each.step == "kubelet"):
            groups.setdefault((fault.step, fault.kind, fault.cause), {})[name] = fault
    found = []
    for faults in groups.values():
        age = now - results[next(iter(faults))].at
        found.append(problem(faults, f" (checked {duration(age)} ago)" if age > RECENT_S else ""))
    return sorted(found, key=lambda each: each.severity != "error")


def problem(faults: Mapping[str, FailedStep], suffix: str = "") -> Problem:
    """Return the finding for nodes that have the same fault, with the details of each."""
    host, fault = next(iter(faults.items()))
    reason, tried, wrong, todo = _STEPS[fault.step]
    names = format_names(list(faults))
    hosts = () if fault.step == "create" else tuple(faults)
    details = each_cause([(name, each.detail) for name, each in faults.items()])
    detail = (f"on {names}, {fault.cause}; " if fault.cause else "") + details + suffix
    if fault.kind != "failed":
        again = fixes.inspect("kfctl", "doctor", shows="check again")
        todo = (again if fault.kind == "slow" else fixes.by_hand("nothing, if that is intended"),)
        what = f"not checked on {names}: {tried}"
        return Problem(Reason.CONNECTIVITY_NOT_CHECKED, what, detail, todo, hosts, "warning", fault.step)
    if fault.cause and fault.step not in ("service", "kubelet"):
        todo = (fixes.by_hand("remove the cause that is named above", host="{host}"),)
    if len(hosts) == 1 and fault.step != "kubelet":  # a drain repairs nothing
        todo += (fixes.by_hand("meanwhile, moves its pods to other nodes", "kfctl", "node", "drain", "{host}"),)
    return Problem(reason, wrong.format(names), detail, fixes.filled(todo, host=host), hosts, subject=fault.step)
