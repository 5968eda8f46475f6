"""The recent events of kubefort-vip, which go to its log, to systemd, and into its status."""

from __future__ import annotations

import time
from collections import deque

from kubefort.model.vip import VipEvent, VipEventReason

from kubefort_agent.vip.machine import State
from kubefort_agent.vip.realtime import log, notify

_REASONS: dict[State, VipEventReason] = {State.INITIALIZE: "Initialize", State.BACKUP: "Backup", State.MASTER: "Active"}


class Events:
    """Keeps the last 20 events in `recent`, oldest first."""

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
