"""Put the results of connectivity checks into words: one finding for each fault, with all nodes that have it."""

from collections.abc import Mapping

from kubefort import findings
from kubefort.model.hosts.connectivity import Step
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from kubefort.model.text import duration, format_names

from kubefort_coordinator.core.agents.connectivity_results import FailedStep, NodeCheckResult
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.health.diagnosis.groups import each_cause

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
        if not _is_current(coordinator, name, result):
            del results[name]
    return results


def _is_current(coordinator: Coordinator, name: str, result: NodeCheckResult) -> bool:
    """Return whether the node still exists, is connected, and has not rebooted since the check."""
    if not coordinator.records.host(name):
        return False
    session = coordinator.sessions.session(name)
    if not session.connections or not session.status:
        return False
    return session.status.boot_id == result.boot_id


def problems(results: Mapping[str, NodeCheckResult], now: float | None, *, unchecked: bool = True) -> list[Finding]:
    """Return one finding for each group of nodes with the same fault, errors first.

    A result that is old at the monotonic time `now` says so, unless that is None. With `unchecked`, a node on which
    nothing failed gets a warning for a step that was refused or too slow.
    """
    groups: dict[tuple[Step, str, str], dict[str, FailedStep]] = {}
    for name, result in sorted(results.items()):
        for fault in _faults_to_report(result, unchecked=unchecked):
            groups.setdefault((fault.step, fault.kind, fault.cause), {})[name] = fault
    reports = []
    for fault_by_node in groups.values():
        checked_at = results[next(iter(fault_by_node))].at
        suffix = ""
        if now is not None and now - checked_at > RECENT_S:
            suffix = f" (checked {duration(now - checked_at)} ago)"
        reports.append(problem(fault_by_node, suffix))
    return sorted(reports, key=lambda finding: finding.severity != "error")


def _faults_to_report(result: NodeCheckResult, *, unchecked: bool) -> list[FailedStep]:
    """Return a node's first fault, which may cause the later ones, and that of the independent step "kubelet"."""
    faults = [fault for fault in result.faults if fault.kind == "failed"]
    if not faults and unchecked:
        faults = list(result.faults)
    return faults[:1] + [fault for fault in faults[1:] if fault.step == "kubelet"]


def problem(faults: Mapping[str, FailedStep], suffix: str = "") -> Finding:
    """Return the finding for nodes that have the same fault, with the details of each and then `suffix`.

    `faults` is keyed by node. Only a fault of the kind "failed" gets the finding of its step. A step that was
    "slow" or "refused" is reported as not checked.
    """
    example_host, fault = next(iter(faults.items()))
    step_description, finding_type = _STEPS[fault.step]
    names = format_names(list(faults))
    # If a pod cannot be created, no node is to blame.
    hosts = () if fault.step == "create" else tuple(faults)
    detail = each_cause([(name, node_fault.detail) for name, node_fault in faults.items()]) + suffix
    if fault.cause:
        detail = f"on {names}, {fault.cause}; {detail}"

    if fault.kind != "failed":
        if fault.kind == "slow":
            fix = fixes.inspect("kfctl", "doctor", shows="check again")
        else:
            fix = fixes.by_hand("nothing, if that is intended")
        message = f"not checked on {names}: {step_description}"
        return findings.CONNECTIVITY_NOT_CHECKED.report(message, detail, fixes=(fix,), hosts=hosts, subject=fault.step)

    suggested_fixes = finding_type.fixes
    if fault.cause and fault.step not in ("service", "kubelet"):
        suggested_fixes = (fixes.by_hand("remove the cause that is named above", host="{host}"),)
    # The pods of a node whose kubelet is unreachable still work, so a drain would not help.
    if len(hosts) == 1 and fault.step != "kubelet":
        suggested_fixes += (
            fixes.by_hand("meanwhile, moves its pods to other nodes", "kfctl", "node", "drain", "{host}"),
        )
    message = finding_type.summary.format(nodes=names)
    return finding_type.report(
        message, detail, fixes=fixes.filled(suggested_fixes, host=example_host), hosts=hosts, subject=fault.step
    )
