"""Poll kubefort-vip, include its status in the NodeStatus, and emit an event whenever the holder changes."""

import time
from collections.abc import Mapping, Sequence
from typing import Literal

import msgspec
from kubefort.kubeadm.run_modes import VIP
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.network.vip import VipEvent

from kubefort_agent.core.reconcile.grace import GracePeriods
from kubefort_agent.core.watchers.watcher import HostWatcher, Scope
from kubefort_agent.vip import client

INTERVAL_S = 2.0
MOVING_INTERVAL_S = 0.5
QUIET_INTERVAL_S = 10.0
"""Once a healthy status has stayed the same for QUIET_AFTER_S. The agent checks at once if an address comes or goes."""
QUIET_AFTER_S = 30.0

_STATES = ("Initialize", "Backup", "Active")
# A change in these fields is reported at once. Counters wait for the next periodic status.
_SIGNIFICANT = (
    "state",
    "holder",
    "addresses",
    "vrid",
    "other_vrids",
    "interval_ms",
    "reason",
    "priority",
    "effective_priority",
    "auth_mode",
    "auth_send_key_id",
    "auth_key_ids",
    "draining",
    "preference",
    "warnings",
)


async def read_status(grace: GracePeriods) -> dict[str, object] | None:
    """Return the status of kubefort-vip: {} if it has failed, and None if it may only be slow."""
    try:
        status = await client.status()
        timed_out = False
    except TimeoutError:
        status = {}
        timed_out = True
    return None if grace.is_unknown(VIP, ok=bool(status), timed_out=timed_out) else status


class VipWatcher(HostWatcher):
    name = "virtual-ip"
    interval_s = INTERVAL_S
    deadline_s = 30.0
    follows_changes = True
    follows_spec = True

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._started = time.time()
        self._reported_fields: tuple[object, ...] = ()
        # None until the first status has been read.
        self._seen_events: tuple[VipEvent, ...] | None = None
        self._is_holder = False
        self._changed_at = self._clock()
        self._previous_spec: NodeSpec | None = None

    def is_needed(self, spec: NodeSpec) -> bool:
        return spec.holds_vips

    def forget(self) -> None:
        spec = self._spec()
        self._reported_fields = ()
        self._report.publish(vip={}, vip_unknown=bool(spec and spec.holds_vips))

    async def check(self) -> None:
        spec = self._spec()
        is_moving = spec is not None and bool(spec.vip_holder or spec.vip_leaving)
        self.interval_s = MOVING_INTERVAL_S if is_moving else INTERVAL_S
        if spec is None or not spec.holds_vips:
            self._seen_events = None
            self.forget()
            return
        status = await read_status(self._report.grace)
        if status is None:
            self.forget()
            return
        # The status is sent at once only if a field in _SIGNIFICANT has changed, see below.
        self._report.publish(vip=status, vip_unknown=False, urgent=False)
        self._report_events(status, spec.vips[0].address.partition("/")[0])
        significant = tuple(status.get(name) for name in _SIGNIFICANT)
        has_changed = significant != self._reported_fields
        if has_changed:
            self._reported_fields = significant
            self._report.changed.set()

        are_components_healthy = all(condition.ok for condition in self._report.last_conditions)
        if has_changed or not status or not are_components_healthy or spec is not self._previous_spec:
            self._changed_at = self._clock()
        self._previous_spec = spec
        # With BGP, no address shows a change.
        if spec.runs_vrrp and not is_moving and self._clock() - self._changed_at >= QUIET_AFTER_S:
            self.interval_s = QUIET_INTERVAL_S

    def _report_events(self, status: Mapping[str, object], address: str) -> None:
        """Report the events in kubefort-vip's status that have not been seen yet."""
        try:
            events = msgspec.convert(status.get("events"), tuple[VipEvent, ...])
        except msgspec.ValidationError:  # kubefort-vip does not respond, or runs another version
            return
        if self._seen_events is None:
            # The previous agent process already reported the events from before this one started.
            self._seen_events = tuple(event for event in events if event.time < self._started - 1)
            earlier_states = [event.reason for event in self._seen_events if event.reason in _STATES]
            if earlier_states:
                self._is_holder = earlier_states[-1] == "Active"
            else:
                # The current status tells what was before only if nothing has happened since.
                has_later_events = len(events) > len(self._seen_events)
                self._is_holder = bool(status.get("holder")) and not has_later_events
        for event in new_events(self._seen_events, events):
            self._report_event(event, address)
        self._seen_events = events

    def _report_event(self, event: VipEvent, address: str) -> None:
        if event.reason == "Active":
            if not self._is_holder:
                self._report.event("VipAcquired", f"acquired the virtual IP {address} ({event.message})")
            self._is_holder = True
        elif event.reason in ("Backup", "Initialize"):
            if self._is_holder:
                self._report.event("VipReleased", f"released the virtual IP {address} ({event.message})")
            self._is_holder = False
        elif event.reason in ("Healthy", "Unhealthy"):
            kind: Literal["Normal", "Warning"] = "Warning" if event.reason == "Unhealthy" else "Normal"
            self._report.event("VipHealth", f"virtual IP {address}: {event.message}", kind=kind)


def new_events[T](before: Sequence[T], after: Sequence[T]) -> Sequence[T]:
    """Return the items of `after` that follow `before`. Both are tails of one list, unless the process restarted."""
    for overlap in range(min(len(before), len(after)), 0, -1):
        if list(before[-overlap:]) == list(after[:overlap]):
            return after[overlap:]
    return after
