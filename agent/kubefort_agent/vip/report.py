"""Report what kubefort-vip does: its counters, its recent events and its status document."""

import time
from collections import deque
from collections.abc import Iterable
from typing import Literal

import msgspec
from kubefort.model.network.vip import VipEvent, VipEventReason, VipFile, VipStatus

from kubefort_agent.vip import codec
from kubefort_agent.vip.connections import RouterConnections
from kubefort_agent.vip.drain import ConnectionDrain
from kubefort_agent.vip.group import Group
from kubefort_agent.vip.health import Eligibility
from kubefort_agent.vip.machine import State, StateMachine
from kubefort_agent.vip.realtime import log_info, notify

_RECENT_EVENTS = 20
_EVENT_REASONS: dict[State, VipEventReason] = {
    State.INITIALIZE: "Initialize",
    State.BACKUP: "Backup",
    State.MASTER: "Active",
}


class Counters(msgspec.Struct):
    """The counters of the event loop. Times are in seconds on its monotonic clock."""

    state_since: float
    sent: int = 0
    send_errors: int = 0
    worst_late_s: float = 0.0


class Events:
    """Sends events to the log and to systemd, and keeps the last 20 in `recent`, oldest first."""

    def __init__(self) -> None:
        self.recent: deque[VipEvent] = deque(maxlen=_RECENT_EVENTS)

    def add(self, reason: VipEventReason, message: str) -> None:
        self.recent.append(VipEvent(time=time.time(), reason=reason, message=message))
        log_info(message)
        notify(f"STATUS={message}")

    def add_state(self, state: State, reason: str) -> bool:
        """Record the state unless the last event already says the same, and return whether it was recorded."""
        message = f"{state.value}: {reason}"
        if self.recent and self.recent[-1].message == message:
            return False
        self.add(_EVENT_REASONS[state], message)
        return True


def status_document(
    now: float,
    *,
    config: VipFile,
    machine: StateMachine,
    group: Group,
    counters: Counters,
    holder: bool,
    eligibility: Eligibility,
    drain: ConnectionDrain,
    connections: RouterConnections,
    real_time_warnings: list[str],
    reload_warning: str | None,
    events: Iterable[VipEvent],
) -> VipStatus:
    """Build the status of a VRRP router. `holder` says whether the VIP is on this host's interface."""
    rejected = dict(group.rejected)
    if counters.send_errors:
        rejected["send-failed"] = counters.send_errors
    warnings = (*real_time_warnings, reload_warning, *connections.warnings(now), eligibility.warning, drain.warning)
    return VipStatus(
        state=machine.state.value,
        holder=holder,
        reason=machine.reason,
        since_s=round(now - counters.state_since, 3),
        interface=config.interface,
        addresses=config.addresses,
        vrid=config.vrid,
        other_vrids=config.other_vrids,
        version=config.version,
        priority=config.priority,
        effective_priority=machine.priority(now),
        interval_ms=config.interval_ms,
        active=_master_address(config, machine, group) or "",
        transitions=machine.transitions,
        sent=counters.sent,
        received=group.received,
        lost=group.lost,
        rejected=rejected,
        peers=group.peer_statuses(now),
        auth_mode=config.auth.mode,
        auth_send_key_id=config.auth.send_key_id,
        auth_key_ids=tuple(key.id for key in config.auth.keys),
        health=eligibility.status(),
        foreign_routers=tuple(group.foreign_routers.values()),
        checksum=_checksum_form(group) or "",
        draining=drain.state(now) or "",
        connections=connections.status(),
        late_timers=machine.late_timers,
        worst_late_ms=round(counters.worst_late_s * 1000, 3),
        real_time=not real_time_warnings,
        warnings=tuple(warning for warning in warnings if warning is not None),
        events=tuple(events),
    )


def _master_address(config: VipFile, machine: StateMachine, group: Group) -> str | None:
    """Return the address of this host if it is the master, or else of the router that advertised last, if any."""
    if machine.state is State.MASTER:
        return config.source
    if not group.routers:
        return None
    return codec.format_address(max(group.routers, key=lambda address: group.routers[address].last_seen))


def _checksum_form(group: Group) -> Literal["with-pseudo-header", "without-pseudo-header"] | None:
    """Return what the checksum of the last VRRPv3 advertisement over IPv4 covered, or None if there was none."""
    if group.pseudo_header is None:
        return None
    return "with-pseudo-header" if group.pseudo_header else "without-pseudo-header"
