"""Explain the absence of a host by its power: it is off, fenced, held off or rebooting."""

from collections.abc import Iterator, Sequence

from kubefort import findings
from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fix, Fixes
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import HostOverview, HostPower
from kubefort.model.text import duration, join_nonempty
from msgspec.structs import replace

_EXPECTED_REFUSALS = ("SwitchedOff", "HeldOff", "Rebooting", "Revoked")
"""Refusals to fence that only repeat why the host is away."""


def examine(host: HostOverview, now: float, problems: Sequence[Finding]) -> Sequence[Finding]:
    """Return the findings about a host, with what its power says about its absence, and the state of its fencing."""
    if host.power is None:
        return problems
    explained = []
    for finding in problems:
        is_absence = finding.reason in (findings.AGENT_DISCONNECTED.id, findings.HOST_UNREACHABLE.id)
        explained.append(_explain_absence(finding, host.power, now) if is_absence else finding)
    return [*explained, *_check_fencing(host, host.power, now)]


def _explain_absence(absent: Finding, power: HostPower, now: float) -> Finding:
    """Return the finding that gives the cause of a host's absence or, if that is unknown, add the evidence."""
    name = absent.host
    detail = "; ".join(_evidence(power, now))
    match power.absence:
        case "Off":
            fence = _fence_fix(name, power, "to move its pods and volumes while it stays off")
            return findings.HOST_OFF.report(detail=detail, fixes=(*_switch_on(name, power), fence), hosts=(name,))
        case "HeldOff":
            todo = _switch_on(name, power, " after you have repaired it")
            return findings.HOST_HELD_OFF.report(detail=detail, fixes=todo, hosts=(name,))
        case "Rebooting":
            return findings.HOST_REBOOTING.report(detail=detail, hosts=(name,))
        case "Fenced":
            return findings.HOST_FENCED.report(detail=detail, fixes=_fixes_for_fenced_host(name, power), hosts=(name,))
    todo = absent.fixes
    if absent.reason == findings.HOST_UNREACHABLE.id:
        todo += (_fence_fix(name, power, "if it hangs: powers it off, and moves its pods and volumes"),)
    return replace(absent, detail=join_nonempty("; ", absent.detail, detail), fixes=todo)


def _fixes_for_fenced_host(name: str, power: HostPower) -> Fixes:
    fence = power.record.fence
    if fence and not fence.pods_gone:
        return (_fence_fix(name, power, "unless it is running; leave the host off until it has finished"),)
    if power.reading.host_state == "on":
        return (fixes.wait("wait for the host to start, or look at its console"),)
    return _switch_on(name, power, "; the taint is removed when the host is back")


def _check_fencing(host: HostOverview, power: HostPower, now: float) -> Iterator[Finding]:
    """Report a host that is back but still fenced, or a missing one that the coordinator refuses to fence."""
    if host.connected:
        # A connected host has a `power` only while it is fenced.
        list_pods = fixes.inspect("kubectl", "get", "pods", "-A", "--field-selector", f"spec.nodeName={host.name}")
        yield findings.HOST_FENCED.report(
            "the host is back, but still has the out-of-service taint",
            "; ".join(_evidence(power, now)),
            fixes=(fixes.wait("the taint is removed when the old pods are gone"), list_pods),
            hosts=(host.name,),
            severity="warning",
        )
    elif power.refusal and power.refusal.reason not in _EXPECTED_REFUSALS:
        yield findings.HOST_NOT_FENCED.report(
            detail=power.refusal.message,
            fixes=fixes.hinted(power.refusal.hint) or findings.HOST_NOT_FENCED.fixes,
            hosts=(host.name,),
            subject=power.refusal.reason,
        )


def _switch_on(name: str, power: HostPower, note: str = "") -> Fixes:
    """Return the ways to power a host on. `note` is appended to the advice."""
    todo = [fixes.power_on(name, f"power {name} on{note}")]
    if power.has_bmc:
        todo.append(fixes.kfctl("node", "power", "on", name, when="through its BMC"))
    return tuple(todo)


def _fence_fix(name: str, power: HostPower, when: str) -> Fix:
    """Return the command that fences a host. Without a BMC, only a person can confirm that the host is off."""
    if power.has_bmc:
        return fixes.kfctl("node", "fence", name, when=when, destructive=True)
    return fixes.by_hand(when, "kfctl", "node", "fence", name, "--confirm-off", destructive=True)


def _evidence(power: HostPower, now: float) -> list[str]:
    """Return what the BMC, the host and the coordinator state say about the host's power."""
    record = power.record
    reading = power.reading
    statements = []
    if reading.host_state != "unknown":
        statements.append(f"its BMC reported power {reading.host_state} {duration(now - reading.time)} ago")
    elif reading.message:
        statements.append(reading.message)
    if record.fence is not None:
        statements.append(f"fenced by {record.fence.by or 'Kubefort'} {duration(now - record.fence.at)} ago")
    elif record.off_by:
        statements.append(f"{record.off_by} asked to power it off {duration(now - record.off_at)} ago")
    if record.announced:
        statements.append(f"it announced a {record.announced} {duration(now - record.announced_at)} ago")
    return statements
