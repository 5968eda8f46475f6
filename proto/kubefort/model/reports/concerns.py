"""Decide what is wrong with a host. The coordinator groups hosts by the result; kubefort.diagnosis gives it words."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from kubefort.model.hosts import reasons
from kubefort.model.hosts.disks import MissingData
from kubefort.model.hosts.status import BgpSession, CertificateState, Check, Condition, NodeStatus, Severity
from kubefort.model.network import bgp
from kubefort.model.reports.crash_signatures import explain
from kubefort.model.reports.health import Reason
from kubefort.model.reports.overview import Absence, HostGroup, HostOverview

EXPIRES_SOON_S = 30 * 86400.0
"""The alert KubefortCertificateExpiring has the same limit."""
MAX_CLOCK_SKEW_S = 30.0
"""The maximum clock skew, which is also the limit for a host that joins."""
MAX_GROUPS = 100
DELIVERY_S = 60.0
"""How long a host may take to report that it has received a new spec."""


class Concern(NamedTuple):
    """The same on all hosts with the same problem. `subject` names the component, check or certificate, if any."""

    reason: Reason
    subject: str = ""
    severity: Severity = "error"


Evidence = BgpSession | Check | Condition | CertificateState | MissingData | None
DISCONNECTED = Concern(Reason.AGENT_DISCONNECTED)
_ABSENT: dict[Absence, Concern] = {
    "HeldOff": Concern(Reason.HOST_HELD_OFF),
    "Fenced": Concern(Reason.HOST_FENCED),
    "Off": Concern(Reason.HOST_OFF),
    "Rebooting": Concern(Reason.HOST_REBOOTING),
}
_INTENDED = ("SwitchedOff", "HeldOff", "Rebooting", "Revoked")
"""Refusals to fence that only repeat why the host is away."""


def of_host(host: HostOverview, now: float, version: str) -> Iterator[tuple[Concern, Evidence]]:
    """Yield each concern with the part of the status that shows it. `version` is the coordinator's."""
    status = host.status
    if host.contested:
        yield Concern(Reason.IDENTITY_CONTESTED), None
        return
    if host.refusal:
        yield Concern(Reason.HOST_REFUSED), None
    if host.identity != "valid":
        yield Concern(Reason.IDENTITY_INVALID, host.identity), None
    elif not host.connected:
        yield _ABSENT.get(host.power.absence, DISCONNECTED) if host.power and host.power.absence else DISCONNECTED, None
    if host.power and host.connected:
        yield Concern(Reason.HOST_FENCED, "", "warning"), None
    elif host.power and host.power.refusal and host.power.refusal.reason not in _INTENDED:
        yield Concern(Reason.HOST_NOT_FENCED, host.power.refusal.reason, "warning"), None
    if status is None:
        if host.connected:
            yield Concern(Reason.NO_STATUS), None
        return
    for missing in status.missing_data:
        yield Concern(Reason.DATA_MISSING, missing.directory), missing
    if status.missing_data and status.pending_with(reasons.DATA_MISSING):
        return  # the components wait, and the fixes for their symptoms would mislead
    for check in status.preflight or ():
        yield Concern(Reason.PREFLIGHT_FAILED, check.name, check.severity), check
    if host.connected and status.facts.addresses and host.address not in status.facts.addresses:
        yield Concern(Reason.ADDRESS_LOST), None
    for check in status.warnings:
        yield Concern(Reason.HOST_CHECK_FAILED, check.name, check.severity), check
    if host.connected and abs(clock_ahead(host)) > MAX_CLOCK_SKEW_S:
        yield Concern(Reason.CLOCK_SKEW), None
    elif host.connected:  # all clocks can be equally wrong
        ca = next((certificate for certificate in status.certificates if certificate.name == "ca"), None)
        if ca is not None and 0 < status.facts.time < ca.not_before:
            yield Concern(Reason.CLOCK_SKEW, ca.name), ca
    for condition in status.conditions:
        if condition.failed:
            yield Concern(Reason.COMPONENT_UNHEALTHY, condition.name), condition
        elif condition.unknown:
            yield Concern(Reason.UNKNOWN, condition.name, "warning"), condition
    yield from _certificates(status, now)
    if host.connected:
        yield from _bgp(status)
    if host.paused_until > now:
        yield Concern(Reason.HOST_PAUSED, "", "warning"), None
    elif host.diverged:
        yield Concern(Reason.HOST_DIVERGED), None
    elif not status.converged or status.observed_generation != host.generation:
        working = _is_working(host, status, now)
        yield Concern(Reason.CONVERGING, "", "warning") if working else Concern(Reason.NOT_CONVERGED), None
    if status.version and version and status.version != version:
        yield Concern(Reason.VERSION_MISMATCH, "", "warning"), None
    if host.connected and status.reboot_required:
        yield (
            Concern(Reason.REBOOT_UNRESOLVED if host.reboot_unresolved else Reason.REBOOT_REQUIRED, "", "warning"),
            None,
        )


def cause(concern: Concern, evidence: Evidence, host: HostOverview) -> str:
    """Return text that differs between hosts that have this concern for different reasons. It is never shown."""
    if isinstance(evidence, Check):
        return evidence.message
    if isinstance(evidence, Condition):
        known = explain(evidence.name, evidence.log)
        return known.summary if known else " ".join((evidence.message, *evidence.log[-1:]))
    if isinstance(evidence, MissingData):
        return evidence.summary
    if concern.reason == Reason.NOT_CONVERGED and host.status:
        return " ".join(each.message for each in host.status.pending[:1])
    by_reason = {
        Reason.AGENT_DISCONNECTED: host.unreachable,
        Reason.HOST_REFUSED: host.refusal,
        Reason.HOST_DIVERGED: host.diverged,
        Reason.VERSION_MISMATCH: host.status and host.status.version,
    }
    return str(by_reason.get(concern.reason, ""))


def _is_working(host: HostOverview, status: NodeStatus, now: float) -> bool:
    """Return whether a host is only taking a change, such as the copy of a bundle, and nothing has failed.

    This cannot last, because each step of an agent has a timeout, and a download fails if it receives no data.
    """
    if not host.connected or any(condition.failed for condition in status.conditions):
        return False
    step = status.pending[0].reason if status.pending else ""
    if step == reasons.APPLYING and status.observed_generation <= host.generation:
        return True  # the agent takes a newer spec only after this step
    if host.stage == "node" and not status.conditions:
        return False
    if status.observed_generation != host.generation:
        on_its_way = status.observed_generation < host.generation and 0 <= now - host.published < DELIVERY_S
        if not on_its_way or status.converged:
            return on_its_way
    return step == reasons.COMPARING


def clock_ahead(host: HostOverview) -> float:
    """Return the host's clock minus the coordinator's in seconds, or 0 if that is unknown."""
    return host.status.facts.time - host.last_seen if host.status and host.status.facts.time else 0.0


def _certificates(status: NodeStatus, now: float) -> Iterator[tuple[Concern, Evidence]]:
    for each in status.certificates:
        if 0 < each.not_after < now + EXPIRES_SOON_S:
            yield Concern(Reason.CERTIFICATE_EXPIRING, each.name, "warning"), each
        if each.served == "another" and 0 < each.served_not_after < now + EXPIRES_SOON_S:
            yield Concern(Reason.SERVED_CERTIFICATE_EXPIRING, each.name), each
        if each.bundled_with:
            yield Concern(Reason.CA_ROTATION_UNFINISHED, each.bundled_with, "warning"), each


def _bgp(status: NodeStatus) -> Iterator[tuple[Concern, Evidence]]:
    """Group by cause and not by peer, because a large fleet has hundreds of peers."""
    if status.bgp is None or ((condition := status.condition(bgp.COMPONENT)) and not condition.ok):
        return
    if status.bgp.unreadable:
        yield Concern(Reason.BGP_UNREADABLE), None
        return
    if status.bgp.unknown:
        yield Concern(Reason.UNKNOWN, bgp.COMPONENT, "warning"), None
        return
    if not status.bgp.sessions and status.converged:
        yield Concern(Reason.BGP_NOT_RESPONDING), None
    all_down = all(session.state == "down" for session in status.bgp.sessions)
    for each in status.bgp.sessions:
        if each.state == "down":
            yield Concern(Reason.BGP_SESSION_DOWN, each.failure or "", "error" if all_down else "warning"), each
        elif each.is_faulty:
            yield Concern(Reason.BFD_SESSION_DOWN, "", "warning"), each


def next_change(host: HostOverview, now: float) -> float:
    """Return the Unix time at which the passing of time alone changes the host's concerns or state, or infinity."""
    times = [host.paused_until, host.published + DELIVERY_S]
    for each in host.status.certificates if host.status else ():
        times += each.not_after - EXPIRES_SOON_S, each.served_not_after - EXPIRES_SOON_S
    return min([time for time in times if time >= now], default=math.inf)


def grouped(hosts: Iterable[tuple[str, Sequence[Concern]]]) -> tuple[HostGroup, ...]:
    """Group host names by concern, errors first. Hosts choose subjects, so those beyond MAX_GROUPS are merged."""
    names: dict[Concern, dict[str, None]] = {}
    for name, concerns in hosts:
        for each in concerns:
            if each not in names:
                each = each._replace(subject="") if len(names) >= MAX_GROUPS else each
                names.setdefault(each, {})
            names[each][name] = None
    ordered = sorted(names, key=lambda each: each.severity != "error")
    return tuple(HostGroup(each.reason, each.subject, each.severity, tuple(names[each])) for each in ordered)
