"""Put into words why a host is away. Each function returns the message, the detail and the command of a Problem."""

from __future__ import annotations

from kubefort.model.health import Reason
from kubefort.model.overview import HostOverview, HostPower
from kubefort.model.text import duration


def words(reason: Reason, host: HostOverview, now: float) -> tuple[str, str, str] | None:
    """Describe a concern about power, or return None for any other."""
    if (power := host.power) is None:
        return None
    name, why = host.name, "; ".join(evidence(power, now))
    on = f"kfctl node power on {name}" if power.has_bmc else f"power {name} on"
    match reason:
        case Reason.HOST_OFF:
            fence = f"kfctl node fence {name}    # or, to move its pods and volumes while it stays off"
            return "the host is powered off", why, f"{on}\n{fence}"
        case Reason.HOST_HELD_OFF:
            what = "the host failed again after it was powered on unattended, and is held off"
            return what, why, f"{on}    # after you have repaired it"
        case Reason.HOST_REBOOTING:
            return "the host is rebooting", why, f"kfctl node power cycle {name}    # only if the reboot hangs"
        case Reason.HOST_FENCED if host.connected:
            command = f"kubectl get pods -A --field-selector spec.nodeName={name}    # the taint outlasts the old pods"
            return "the host is back, but still has the out-of-service taint", why, command
        case Reason.HOST_FENCED:
            if power.record.fence and not power.record.fence.pods_gone:
                command = f"kfctl node fence {name}    # unless it is running; leave the host off until it has finished"
            elif power.reading.host_state == "on":
                command = "wait for the host to start, or look at its console"
            else:
                command = f"{on}    # the taint is removed when the host is back"
            return "the host is fenced", why, command
        case Reason.HOST_NOT_FENCED if power.refusal:
            command = power.refusal.hint or "wait; the coordinator keeps checking"
            return "the host is not fenced or powered on unattended", power.refusal.message, command
    return None


def evidence(power: HostPower, now: float) -> list[str]:
    """Return what the BMC, the host and the coordinator state say about the host's power."""
    record, reading, found = power.record, power.reading, []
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
