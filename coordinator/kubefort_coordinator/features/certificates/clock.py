"""Undo what a clock that was ahead has left behind, once it is corrected (docs/recovery/wrong-clock.md)."""

from __future__ import annotations

from math import inf

from kubefort.model.concerns import MAX_CLOCK_SKEW_S
from kubefort.pki import identity
from msgspec.structs import replace

from kubefort_coordinator.core.checks import clocks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.phases import restart
from kubefort_coordinator.core.state.records import ClusterRecord, HostRecord
from kubefort_coordinator.core.state.records.changes import ClusterChanges, HostChanges
from kubefort_coordinator.core.util.text import format_names

POLL_INTERVAL_S = 15.0
RESTART_INTERVAL_S = 600.0
"""The least seconds between two restarts of the controller managers, which any host can cause with a false report."""
CONTROLLER_MANAGER = "kube-controller-manager"


def _past(time: float, now: float, instead: float) -> float:
    return instead if time > now + clocks.TOLERANCE_S else time


def _cluster_changes(record: ClusterRecord, now: float) -> ClusterChanges:
    keys, rotation = record.service_keys, record.rotation
    return {
        "renew_before": _past(record.renew_before, now, now),
        "vip_rotated": _past(record.vip_rotated, now, now),
        "service_keys": replace(keys, rotated=_past(keys.rotated, now, now)),
        "rotation": rotation and replace(rotation, done_at=_past(rotation.done_at, now, now)),
    }


def _host_changes(host: HostRecord, now: float) -> HostChanges:
    power, fence = host.power, host.power.fence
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
    record, now = coordinator.records.require_cluster(), coordinator.clock()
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


def restart_controller_managers(coordinator: Coordinator) -> bool:
    """Restart the controller managers if a node's clock was ahead and is right now. Return whether it was.

    A controller manager ignores each renewal of a node's lease that is older than the latest that it has seen. Until it
    restarts or that time comes, it marks the node as NotReady again and again (kubernetes#113081).
    """
    corrected = {}
    for host in coordinator.hosts.members():
        session = coordinator.sessions.session(host.name)
        time = session.status.facts.time if session.status else 0.0
        if time and session.latest_time - time > MAX_CLOCK_SKEW_S >= abs(time - session.last_seen):
            corrected[host.name] = session
    if not corrected or coordinator.hosts.are_busy():
        return False
    with coordinator.publisher.transaction():
        for host in coordinator.hosts.control_planes():
            restarts = {**host.restarts, CONTROLLER_MANAGER: restart.now(coordinator)}
            coordinator.publisher.update_host(host.name, restarts=restarts)
        message = f"restarting {CONTROLLER_MANAGER}, because the clock of {format_names([*corrected])} was set back"
        coordinator.events.record("", "ClockSetBack", message)
    for session in corrected.values():
        session.latest_time = 0.0
    return True


class Clock(Controller):
    name = "clock"
    delay_s = interval_s = POLL_INTERVAL_S
    _restarted = -inf

    async def check(self) -> None:
        coordinator, record = self._coordinator, self._coordinator.records.cluster()
        if record is None or not record.bootstrapped or record.unconfirmed:
            return
        correct_records(coordinator)
        if coordinator.monotonic() - self._restarted >= RESTART_INTERVAL_S and restart_controller_managers(coordinator):
            self._restarted = coordinator.monotonic()
