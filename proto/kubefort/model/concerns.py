"""Decide what is wrong with a host. The coordinator groups the hosts by the result, and kfctl puts it into words."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Literal, NamedTuple

from kubefort.model import reasons
from kubefort.model.health import UNKNOWN
from kubefort.model.overview import HostGroup, HostOverview
from kubefort.model.status import CertificateState, Check, Condition, NodeStatus

EXPIRES_SOON_S = 14 * 86400.0
MAX_CLOCK_SKEW_S = 30.0
"""The maximum clock skew, which is also the limit for a host that joins."""
MAX_GROUPS = 100
DELIVERY_S = 60.0
"""How long a host may take to report that it has received a new spec."""


class Concern(NamedTuple):
    """The same on all hosts with the same problem. `subject` names the component, check or certificate, if any."""

    reason: str
    subject: str = ""
    severity: Literal["error", "warning"] = "error"


Evidence = Check | Condition | CertificateState | None
DISCONNECTED = Concern("AgentDisconnected")


def of_host(host: HostOverview, now: float, version: str) -> Iterator[tuple[Concern, Evidence]]:
    """Yield each concern with the part of the status that shows it. `version` is the coordinator's."""
    status = host.status
    if host.contested:
        yield Concern("IdentityContested"), None
        return
    if host.refusal:
        yield Concern("HostRefused"), None
    if host.identity != "valid":
        yield Concern("IdentityInvalid", host.identity), None
    elif not host.connected:
        yield DISCONNECTED, None
    if status is None:
        if host.connected:
            yield Concern("NoStatus"), None
        return
    for check in status.preflight or ():
        yield Concern("PreflightFailed", check.name, check.severity), check
    if host.connected and status.facts.addresses and host.address not in status.facts.addresses:
        yield Concern("AddressLost"), None
    for check in status.warnings:
        yield Concern("HostCheckFailed", check.name, check.severity), check
    if host.connected and abs(clock_ahead(host)) > MAX_CLOCK_SKEW_S:
        yield Concern("ClockSkew"), None
    for condition in status.conditions:
        if condition.failed:
            yield Concern("ComponentUnhealthy", condition.name), condition
        elif condition.unknown:
            yield Concern(UNKNOWN, condition.name, "warning"), condition
    yield from _certificates(status, now)
    if host.paused_until > now:
        yield Concern("HostPaused", "", "warning"), None
    elif host.diverged:
        yield Concern("HostDiverged"), None
    elif not status.converged or status.observed_generation != host.generation:
        working = _is_working(host, status, now)
        yield Concern("Converging", "", "warning") if working else Concern("NotConverged"), None
    if status.version and version and status.version != version:
        yield Concern("VersionMismatch", "", "warning"), None
    if host.connected and status.reboot_required:
        yield Concern("RebootUnresolved" if host.reboot_unresolved else "RebootRequired", "", "warning"), None


def _is_working(host: HostOverview, status: NodeStatus, now: float) -> bool:
    """Return whether a running host is only taking a change, such as the copy of a new snapshot, and nothing failed.

    This cannot last, because each step of an agent has a timeout.
    """
    if not host.connected or not status.conditions or any(each.failed for each in status.conditions):
        return False
    if status.observed_generation != host.generation:
        on_its_way = status.observed_generation < host.generation and 0 <= now - host.published < DELIVERY_S
        if not on_its_way or status.converged:
            return on_its_way
    return bool(status.pending) and status.pending[0].reason in (reasons.COMPARING, reasons.APPLYING)


def clock_ahead(host: HostOverview) -> float:
    """Return the host's clock minus the coordinator's in seconds, or 0 if that is unknown."""
    return host.status.facts.time - host.last_seen if host.status and host.status.facts.time else 0.0


def _certificates(status: NodeStatus, now: float) -> Iterator[tuple[Concern, Evidence]]:
    for each in status.certificates:
        if 0 < each.not_after < now + EXPIRES_SOON_S:
            yield Concern("CertificateExpiring", each.name, "warning"), each
        if each.served == "another" and 0 < each.served_not_after < now + EXPIRES_SOON_S:
            yield Concern("ServedCertificateExpiring", each.name), each
        if each.bundled_with:
            yield Concern("CARotationUnfinished", each.bundled_with, "warning"), each


def next_change(host: HostOverview, now: float) -> float:
    """Return the Unix time at which the passing of time alone changes the host's concerns or state, or infinity."""
    times = [host.paused_until, host.published + DELIVERY_S]
    for each in host.status.certificates if host.status else ():
        times += each.not_after - EXPIRES_SOON_S, each.served_not_after - EXPIRES_SOON_S
    return min([each for each in times if each >= now], default=math.inf)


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
