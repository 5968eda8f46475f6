"""Report what kubefort-vip does: its counters, its recent events and its status document."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable

import msgspec
from kubefort.model.network.vip import VipEvent, VipEventReason, VipFile, VipStatus

from kubefort_agent.vip import codec
from kubefort_agent.vip.connections import RouterConnections
from kubefort_agent.vip.drain import ConnectionDrain
from kubefort_agent.vip.group import Group
from kubefort_agent.vip.health import Eligibility
from kubefort_agent.vip.machine import State, StateMachine
from kubefort_agent.vip.realtime import log, notify

_REASONS: dict[State, VipEventReason] = {State.INITIALIZE: "Initialize", State.BACKUP: "Backup", State.MASTER: "Active"}


class Counters(msgspec.Struct):
    """The counters of the event loop. Times are in seconds on its monotonic clock."""

    since: float
    sent: int = 0
    send_errors: int = 0
    worst_late: float = 0.0


class Events:
    """Sends events to the log and to systemd, and keeps the last 20 in `recent`, oldest first."""

    def __init__(self) -> None:
        self.recent: deque[VipEvent] = deque(maxlen=20)

    def add(self, reason: VipEventReason, message: str) -> None:
        self.recent.append(VipEvent(time=time.time(), reason=reason, message=message))
        log(6, message)
        notify(f"STATUS={message}")

    def add_state(self, state: State, why: str) -> bool:
        """Record the state unless the last event already says the same, and return whether it was recorded."""
        message = f"{state.value}: {why}"
        if self.recent and self.recent[-1].message == message:
            return False
        self.add(_REASONS[state], message)
        return True


def document(
    now: float,
    config: VipFile,
    machine: StateMachine,
    group: Group,
    counters: Counters,
    *,
    holder: bool,
    eligibility: Eligibility,
    drain: ConnectionDrain,
    connections: RouterConnections,
    denied: list[str],
    warnings: list[str],
    events: Iterable[VipEvent],
) -> VipStatus:
    active = max(group.routers, key=lambda address: group.routers[address].last_seen, default=b"")
    rejected = dict(group.rejected)
    if counters.send_errors:
        rejected["send-failed"] = counters.send_errors
    form = {None: "", True: "with-pseudo-header", False: "without-pseudo-header"}[group.pseudo_header]
    return VipStatus(
        state=machine.state.value,
        holder=holder,
        reason=machine.reason,
        since_s=round(now - counters.since, 3),
        interface=config.interface,
        addresses=config.addresses,
        vrid=config.vrid,
        other_vrids=config.other_vrids,
        version=config.version,
        priority=config.priority,
        effective_priority=machine.priority(now),
        interval_ms=config.interval_ms,
        active=config.source if machine.state is State.MASTER else (codec.text(active) if active else ""),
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
        checksum=form,  # type: ignore[arg-type]
        draining=drain.state(now),  # type: ignore[arg-type]
        connections=connections.status(),
        late_timers=machine.late_timers,
        worst_late_ms=round(counters.worst_late * 1000, 3),
        real_time=not denied,
        warnings=tuple(
            one for one in (*denied, *warnings, *connections.warnings(now), eligibility.warning, drain.warning) if one
        ),
        events=tuple(events),
    )
