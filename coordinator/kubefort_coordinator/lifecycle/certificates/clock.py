"""Undo what a clock that was ahead has left behind, once it is corrected (docs/recovery/wrong-clock.md)."""

from collections.abc import Iterator, Sequence
from datetime import datetime
from functools import partial

from kubefort import findings
from kubefort.model.reports import fixes
from kubefort.model.reports.health import MAX_CLOCK_SKEW_S, Finding
from kubefort.model.text import format_names
from kubefort.pki import identity
from msgspec.structs import replace

from kubefort_coordinator.core import clocks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.state.records.changes import ClusterChanges, HostChanges
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord
from kubefort_coordinator.core.state.records.host_part import HOST_PARTS

POLL_INTERVAL_S = 15.0
CONTROLLER_MANAGER = "kube-controller-manager"
_NEVER = 0.0
"""The Unix time that stands for something that has never happened, as in the records."""


def _is_in_future(time: float, now: float) -> bool:
    return time > now + clocks.TOLERANCE_S


def _clamp_to_now(time: float, now: float) -> float:
    return now if _is_in_future(time, now) else time


def _corrected_cluster_times(record: ClusterRecord, now: float) -> ClusterChanges:
    """Return the fields of the cluster's record that hold times of past actions, with none in the future."""
    rotation = record.rotation
    if rotation is not None:
        rotation = replace(rotation, done_at=_clamp_to_now(rotation.done_at, now))
    return {
        "renew_before": _clamp_to_now(record.renew_before, now),
        "vip_rotated": _clamp_to_now(record.vip_rotated, now),
        "service_keys": replace(record.service_keys, rotated=_clamp_to_now(record.service_keys.rotated, now)),
        "rotation": rotation,
    }


def _corrected_host_times(host: HostRecord, now: float) -> HostChanges:
    """Return the fields of a host's record that hold times of past actions, with none in the future."""
    # A host replaces certificates from the future by itself. A new time would renew them on all hosts at once.
    renew_before = _NEVER if _is_in_future(host.renew_before, now) else host.renew_before
    for part in HOST_PARTS:
        host = part.put(host, part.with_times(part.of(host), partial(_clamp_to_now, now=now)))
    return {"renew_before": renew_before, "parts": host.parts}


def correct_records(coordinator: Coordinator) -> None:
    """Set the recorded times of past actions to now if they are in the future, where they hold up later actions."""
    record = coordinator.records.require_cluster()
    now = coordinator.clock()
    cluster_changes = _corrected_cluster_times(record, now)
    hosts_to_correct = []
    for host in coordinator.records.hosts():
        corrected_host = replace(host, **_corrected_host_times(host, now))
        if corrected_host != host:
            hosts_to_correct.append(host)
    is_already_correct = not hosts_to_correct and replace(record, **cluster_changes) == record
    if is_already_correct:
        return

    # Times in the future can also mean that our clock is behind. Trust it only if the hosts confirm it, and if it is
    # not earlier than the creation of the cluster's CA.
    if not clocks.compare(coordinator).confirmed:
        return
    ca = identity.load_certificate(coordinator.credentials.ca("kubernetes").certificate)
    if now < ca.not_valid_before_utc.timestamp():
        return

    with coordinator.publisher.transaction():
        coordinator.publisher.update_cluster(**cluster_changes)
        for host in hosts_to_correct:
            coordinator.publisher.update_host(host.name, **_corrected_host_times(host, now))
        coordinator.events.record("", "ClockSetBack", "recorded times were in the future, and were set to the present")


def restarts_due(coordinator: Coordinator) -> Iterator[Finding]:
    """Report the components that need a restart because a host's clock was set back.

    They are not restarted automatically, because the only evidence is that host's own report.
    """
    members = coordinator.hosts.members()
    control_planes = coordinator.hosts.control_planes()
    # A controller manager ignores a lease's renewals that are older than the latest one (kubernetes#113081).
    yield from _report_due_restart(
        coordinator,
        CONTROLLER_MANAGER,
        runs_on=control_planes,
        affected_by_clocks_of=members,
        effect="nodes can keep changing between Ready and NotReady",
    )
    yield from _report_due_restart(
        coordinator,
        "kubelet",
        runs_on=members,
        affected_by_clocks_of=control_planes,
        effect="pods can have service account tokens that are not yet valid",
    )


def _report_due_restart(
    coordinator: Coordinator,
    component: str,
    *,
    runs_on: Sequence[HostRecord],
    affected_by_clocks_of: Sequence[HostRecord],
    effect: str,
) -> Iterator[Finding]:
    """Yield a finding if a clock was set back, and the component has not been restarted on all its hosts since."""
    oldest_restart = min((_restarted_at(host, component, coordinator.clock()) for host in runs_on), default=_NEVER)
    names = []
    for host in affected_by_clocks_of:
        corrected_at = _corrected_at(coordinator, host)
        if corrected_at is not None and corrected_at > oldest_restart:
            names.append(host.name)
    if names:
        message = f"the clock of {format_names(names)} was set back"
        restart = fixes.kfctl("restart", component)
        yield findings.CLOCK_SET_BACK.report(message, effect, fixes=(restart,), hosts=tuple(names), subject=component)


def _corrected_at(coordinator: Coordinator, host: HostRecord) -> float | None:
    """Return the earliest time at which a host's clock, which was ahead, can have been corrected.

    Return None if the clock is still wrong, or if it is not far behind the latest time that it has ever shown.
    """
    session = coordinator.sessions.session(host.name)
    if session.status is None:
        return None
    host_time = session.status.facts.time
    was_ahead = session.latest_time - host_time > MAX_CLOCK_SKEW_S
    is_right_now = abs(host_time - session.last_seen) <= MAX_CLOCK_SKEW_S
    if was_ahead and is_right_now:
        return session.set_back_to - MAX_CLOCK_SKEW_S
    return None


def _restarted_at(host: HostRecord, component: str, now: float) -> float:
    """Return when a restart of the component was last requested, or _NEVER. A time in the future does not count."""
    requested = host.restarts.get(component)
    if not requested:
        return _NEVER
    requested_at = datetime.fromisoformat(requested).timestamp()
    return _NEVER if _is_in_future(requested_at, now) else requested_at


class Clock(Controller):
    name = "clock"
    delay_s = interval_s = POLL_INTERVAL_S

    async def check(self) -> None:
        coordinator = self._coordinator
        record = coordinator.records.cluster()
        if record is None or not record.bootstrapped or record.unconfirmed:
            return
        correct_records(coordinator)
