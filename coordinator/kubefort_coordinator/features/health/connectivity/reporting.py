"""Put the results of connectivity checks into words: one finding for each fault, with all nodes that have it."""

from __future__ import annotations

from collections.abc import Mapping

from kubefort import findings
from kubefort.diagnosis.groups import each_cause
from kubefort.model.hosts.connectivity import Step
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from kubefort.model.text import duration, format_names

from kubefort_coordinator.core.agents.connectivity_results import FailedStep, NodeCheckResult
from kubefort_coordinator.core.context import Coordinator

RECENT_S = 30.0
"""An older result says how old it is."""

_STEPS: Mapping[Step, tuple[str, findings.FindingType]] = {
    # what the step tries, and the finding if that fails
    "create": ("new pods", findings.POD_NOT_CREATED),
    "start": ("the start of a pod", findings.POD_CANNOT_START),
    "pod": ("traffic between pods", findings.POD_UNREACHABLE),
    "service": ("a new Service", findings.NEW_SERVICE_UNREACHABLE),
    "dns": ("DNS in a pod", findings.POD_DNS_FAILED),
    "host-port": ("a host port", findings.HOST_PORT_UNREACHABLE),
    "kubelet": ("the API server's way to the kubelet", findings.KUBELET_UNREACHABLE),
}


def current(coordinator: Coordinator) -> dict[str, NodeCheckResult]:
    """Return the stored results that still describe their nodes, and forget the others."""
    results = coordinator.connectivity.by_node
    for name, result in list(results.items()):
        session = coordinator.sessions.session(name) if coordinator.records.host(name) else None
        if not (session and session.connections and session.status and session.status.boot_id == result.boot_id):
            del results[name]
    return results


def problems(results: Mapping[str, NodeCheckResult], now: float, *, unchecked: bool = True) -> list[Finding]:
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


def problem(faults: Mapping[str, FailedStep], suffix: str = "") -> Finding:
    """Return the finding for nodes that have the same fault, with the details of each."""
    host, fault = next(iter(faults.items()))
    tried, declared = _STEPS[fault.step]
    todo = declared.fixes
    names = format_names(list(faults))
    hosts = () if fault.step == "create" else tuple(faults)
    details = each_cause([(name, each.detail) for name, each in faults.items()])
    detail = (f"on {names}, {fault.cause}; " if fault.cause else "") + details + suffix
    if fault.kind != "failed":
        again = fixes.inspect("kfctl", "doctor", shows="check again")
        todo = (again if fault.kind == "slow" else fixes.by_hand("nothing, if that is intended"),)
        what = f"not checked on {names}: {tried}"
        return findings.CONNECTIVITY_NOT_CHECKED.report(what, detail, fixes=todo, hosts=hosts, subject=fault.step)
    if fault.cause and fault.step not in ("service", "kubelet"):
        todo = (fixes.by_hand("remove the cause that is named above", host="{host}"),)
    if len(hosts) == 1 and fault.step != "kubelet":  # a drain repairs nothing
        todo += (fixes.by_hand("meanwhile, moves its pods to other nodes", "kfctl", "node", "drain", "{host}"),)
    message = declared.summary.format(nodes=names)
    return declared.report(message, detail, fixes=fixes.filled(todo, host=host), hosts=hosts, subject=fault.step)
