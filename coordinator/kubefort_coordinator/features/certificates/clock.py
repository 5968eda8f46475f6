"""Undo what a clock that was ahead has left behind, once it is corrected (docs/recovery/wrong-clock.md)."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime

from kubefort import findings
from kubefort.diagnosis.hosts import MAX_CLOCK_SKEW_S
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from kubefort.model.text import format_names
from kubefort.pki import identity
from msgspec.structs import replace

from kubefort_coordinator.core.checks import clocks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.state.records.changes import ClusterChanges, HostChanges
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord

POLL_INTERVAL_S = 15.0
CONTROLLER_MANAGER = "kube-controller-manager"


def _past(time: float, now: float, instead: float) -> float:
    return instead if time > now + clocks.TOLERANCE_S else time


def _cluster_changes(record: ClusterRecord, now: float) -> ClusterChanges:
    keys = record.service_keys
    rotation = record.rotation
    return {
        "renew_before": _past(record.renew_before, now, now),
        "vip_rotated": _past(record.vip_rotated, now, now),
        "service_keys": replace(keys, rotated=_past(keys.rotated, now, now)),
        "rotation": rotation and replace(rotation, done_at=_past(rotation.done_at, now, now)),
    }


def _host_changes(host: HostRecord, now: float) -> HostChanges:
    power = host.power
    fence = host.power.fence
    return {
        # A host replaces certificates from the future by itself. A new time would renew them on all hosts at once.
        "renew_before": _past(host.renew_before, now, 0.0),
        "reboot": replace(host.reboot, ended=_past(host.reboot.ended, now, now)),
        "power": replace(
            power,
            off_at=_past(power.off_at, now, now),
            on_at=_past(power.on_at, now, now),
            powered_on_at=_past(power.powered_on_at, now, now),
            announced_at=_past(power.announced_at, now, now),
            fence=fence and replace(fence, at=_past(fence.at, now, now)),
        ),
    }


def correct_records(coordinator: Coordinator) -> None:
    """Move the recorded times of past actions from the future to now. Whatever waits for them would stay silent.

    Such times can also mean that the clock is behind, so hosts must confirm it, and it must not predate the cluster.
    """
    record = coordinator.records.require_cluster()
    now = coordinator.clock()
    changes = _cluster_changes(record, now)
    hosts = [host for host in coordinator.records.hosts() if replace(host, **_host_changes(host, now)) != host]
    if (not hosts and replace(record, **changes) == record) or not clocks.compare(coordinator).confirmed:
        return
    ca = identity.load_certificate(coordinator.credentials.ca("kubernetes").certificate)
    if now < ca.not_valid_before_utc.timestamp():
        return
    with coordinator.publisher.transaction():
        coordinator.publisher.update_cluster(**changes)
        for host in hosts:
            coordinator.publisher.update_host(host.name, **_host_changes(host, now))
        coordinator.events.record("", "ClockSetBack", "recorded times were in the future, and were set to the present")


def restarts_due(coordinator: Coordinator) -> Iterator[Finding]:
    """Name the restarts that a corrected clock needs. Only its host says that it was ahead, so a person decides."""
    members = coordinator.hosts.members()
    control_planes = coordinator.hosts.control_planes()
    for component, clocks_of, runs_on, effect in (
        # A controller manager ignores a lease's renewals that are older than the latest one (kubernetes#113081).
        (CONTROLLER_MANAGER, members, control_planes, "nodes can keep changing between Ready and NotReady"),
        ("kubelet", control_planes, members, "pods can have service account tokens that are not yet valid"),
    ):
        restarted = min((_restarted_at(host, component, coordinator.clock()) for host in runs_on), default=0.0)
        if names := tuple(host.name for host in clocks_of if _corrected_at(coordinator, host) > restarted):
            message = f"the clock of {format_names(names)} was set back"
            todo = (fixes.kfctl("restart", component),)
            yield findings.CLOCK_SET_BACK.report(message, effect, fixes=todo, hosts=names, subject=component)


def _corrected_at(coordinator: Coordinator, host: HostRecord) -> float:
    """Return the earliest time at which a clock that was ahead can have become right, or 0 if that has no effect."""
    session = coordinator.sessions.session(host.name)
    time = session.status.facts.time if session.status else 0.0
    is_corrected = session.latest_time - time > MAX_CLOCK_SKEW_S >= abs(time - session.last_seen)
    return session.set_back_to - MAX_CLOCK_SKEW_S if is_corrected else 0.0


def _restarted_at(host: HostRecord, component: str, now: float) -> float:
    requested = host.restarts.get(component)
    return _past(datetime.fromisoformat(requested).timestamp(), now, 0.0) if requested else 0.0


class Clock(Controller):
    name = "clock"
    delay_s = interval_s = POLL_INTERVAL_S

    async def check(self) -> None:
        coordinator = self._coordinator
        record = self._coordinator.records.cluster()
        if record is None or not record.bootstrapped or record.unconfirmed:
            return
        correct_records(coordinator)
