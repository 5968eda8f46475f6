"""Put into words why a host is away. Each function returns the message, the detail and the fixes of a Problem."""

from __future__ import annotations

from msgspec.structs import replace

from kubefort.model.reports import fixes
from kubefort.model.reports.fixes import Fix, Fixes
from kubefort.model.reports.health import Problem, Reason
from kubefort.model.reports.overview import HostOverview, HostPower, Overview
from kubefort.model.text import duration


def words(reason: Reason, host: HostOverview, now: float) -> tuple[str, str, Fixes] | None:
    """Describe a concern about power, or return None for any other."""
    if (power := host.power) is None:
        return None
    name = host.name
    why = "; ".join(evidence(power, now))
    match reason:
        case Reason.HOST_OFF:
            fence = fence_fix(name, power, "to move its pods and volumes while it stays off")
            return "the host is powered off", why, (*_switch_on(name, power), fence)
        case Reason.HOST_HELD_OFF:
            what = "the host is held off: it failed again after it was powered on, or someone may have switched it off"
            return what, why, _switch_on(name, power, " after you have repaired it")
        case Reason.HOST_REBOOTING:
            cycle = fixes.kfctl("node", "power", "cycle", name, when="only if the reboot hangs", destructive=True)
            return "the host is rebooting", why, (fixes.wait("wait for the host to start"), cycle)
        case Reason.HOST_FENCED if host.connected:
            pods = fixes.inspect("kubectl", "get", "pods", "-A", "--field-selector", f"spec.nodeName={name}")
            wait = fixes.wait("the taint is removed when the old pods are gone")
            return "the host is back, but still has the out-of-service taint", why, (wait, pods)
        case Reason.HOST_FENCED:
            todo = _switch_on(name, power, "; the taint is removed when the host is back")
            if power.record.fence and not power.record.fence.pods_gone:
                todo = (fence_fix(name, power, "unless it is running; leave the host off until it has finished"),)
            elif power.reading.host_state == "on":
                todo = (fixes.wait("wait for the host to start, or look at its console"),)
            return "the host is fenced", why, todo
        case Reason.HOST_NOT_FENCED if power.refusal:
            todo = fixes.hinted(power.refusal.hint) or (fixes.wait("wait; the coordinator keeps checking"),)
            return "the host is not fenced or powered on unattended", power.refusal.message, todo
    return None


def _switch_on(name: str, power: HostPower, note: str = "") -> Fixes:
    by_bmc = (fixes.kfctl("node", "power", "on", name, when="through its BMC"),) if power.has_bmc else ()
    return fixes.power_on(name, f"power {name} on{note}"), *by_bmc


def without_unsafe_power_on(problem: Problem, overview: Overview) -> Problem:
    """Leave it to a person to power on a host that a restore has left out; see docs/recovery/restore.md."""
    left_out = {host.name for host in overview.known_hosts if host.left_out}

    def safe(fix: Fix) -> Fix:
        by_bmc = fix.arguments[:4] == ("kfctl", "node", "power", "on")
        name = fix.arguments[4] if by_bmc else fix.host if fix.kind == "power-on" else ""
        if name not in left_out:
            return fix
        return fixes.by_hand(
            f"{name} can form a second cluster: power it on only after the restore has finished, and never if it ran "
            "the coordinator that was restored from a backup, or if the cluster was restored on a new host"
        )

    return replace(problem, fixes=tuple(dict.fromkeys(map(safe, problem.fixes))))


def fence_fix(name: str, power: HostPower, when: str) -> Fix:
    """Return the command that fences a host. Without a BMC, only a person can confirm that the host is off."""
    if power.has_bmc:
        return fixes.kfctl("node", "fence", name, when=when, destructive=True)
    return fixes.by_hand(when, "kfctl", "node", "fence", name, "--confirm-off", destructive=True)


def evidence(power: HostPower, now: float) -> list[str]:
    """Return what the BMC, the host and the coordinator state say about the host's power."""
    record = power.record
    reading = power.reading
    found = []
    if reading.host_state != "unknown":
        found.append(f"its BMC reported power {reading.host_state} {duration(now - reading.time)} ago")
    elif reading.message:
        found.append(reading.message)
    if record.fence is not None:
        found.append(f"fenced by {record.fence.by or 'Kubefort'} {duration(now - record.fence.at)} ago")
    elif record.off_by:
        found.append(f"{record.off_by} asked to power it off {duration(now - record.off_at)} ago")
    if record.announced:
        found.append(f"it announced a {record.announced} {duration(now - record.announced_at)} ago")
    return found
