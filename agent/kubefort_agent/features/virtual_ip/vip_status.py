"""Poll kubefort-vip, include its status in the NodeStatus, and emit an event whenever the holder changes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Literal, TypeVar

import msgspec
from kubefort.errors import KubefortError
from kubefort.kubeadm.run_modes import VIP
from kubefort.model import vip_services
from kubefort.model.spec import NodeSpec
from kubefort.model.vip import SOCKET_PATH, VipEvent, VipRequest
from kubefort.system import log

from kubefort_agent.core.reconcile.grace import GracePeriods
from kubefort_agent.core.reconcile.report import Report
from kubefort_agent.system import boot
from kubefort_agent.vip import client

T = TypeVar("T")

INTERVAL_S = 2.0
MOVING_INTERVAL_S = 0.5
SHUTDOWN_HOLD_S = 600.0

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
        status, timed_out = await client.status(), False
    except TimeoutError:
        status, timed_out = {}, True
    return None if grace.is_unknown(VIP, ok=bool(status), timed_out=timed_out) else status


async def leave_before_shutdown(spec: Callable[[], NodeSpec | None], run_dir: Path = SOCKET_PATH.parent) -> None:
    """Make the routers prefer other hosts as soon as a shutdown begins. Runs until cancelled.

    The kubelet stops the pods, and the API server's, before systemd stops kubefort-vip.
    """
    while True:
        try:
            await boot.wait_for_shutdown()
            await client.leave_services(run_dir / vip_services.SOCKET_PATH.name, SHUTDOWN_HOLD_S)
            if (current := spec()) is not None and current.vips and not current.runs_vrrp:
                await client.ask(VipRequest(command="move", hold_s=SHUTDOWN_HOLD_S), run_dir / SOCKET_PATH.name)
        except KubefortError as error:
            log.get("vip").warning("cannot lower the BGP preference before a shutdown", error=error.message)
            await asyncio.sleep(SHUTDOWN_HOLD_S)


def _announces(spec: NodeSpec) -> bool:
    return any(each.mode == "bgp" for each in spec.vips) or any(each.bgp for each in spec.service_addresses)


class VipWatch:
    def __init__(self, report: Report, spec: Callable[[], NodeSpec | None]) -> None:
        self._report, self._spec, self._started = report, spec, time.time()
        self._reported: tuple[object, ...] = ()
        self._events: tuple[VipEvent, ...] | None = None
        self._held = False

    async def run(self) -> None:
        """Poll until cancelled."""
        leaving: asyncio.Task[None] | None = None
        try:
            while True:
                spec = self._spec()
                if spec is not None and _announces(spec):
                    leaving = leaving or asyncio.create_task(leave_before_shutdown(self._spec))
                elif leaving is not None:
                    leaving.cancel()
                    leaving = None
                await self.check(spec)
                moving = spec is not None and (spec.vip_holder or spec.vip_leaving)
                await asyncio.sleep(MOVING_INTERVAL_S if moving else INTERVAL_S)
        finally:
            if leaving is not None:
                leaving.cancel()

    async def check(self, spec: NodeSpec | None) -> None:
        """Poll once and report the status and new events."""
        if spec is None or not spec.vips or not spec.reaches("node"):
            self._report.vip({})
            self._reported, self._events = (), None
            return
        status = await read_status(self._report.grace)
        self._report.vip(status)
        if status is None:
            self._reported = ()
            self._report.changed.set()
            return
        self._report_events(status, spec.vips[0].address.partition("/")[0])
        significant = tuple(status.get(name) for name in _SIGNIFICANT)
        if significant != self._reported:
            self._reported = significant
            self._report.changed.set()

    def _report_events(self, status: Mapping[str, object], address: str) -> None:
        try:
            events = msgspec.convert(status.get("events"), tuple[VipEvent, ...])
        except msgspec.ValidationError:  # kubefort-vip does not respond, or runs another version
            return
        if self._events is None:
            # The previous agent process already reported the events from before this one started.
            old = tuple(event for event in events if event.time < self._started - 1)
            states = [event.reason for event in old if event.reason in _STATES]
            self._held = states[-1] == "Active" if states else bool(status.get("holder")) and not events[len(old) :]
            self._events = old
        for event in new_events(self._events, events):
            if event.reason == "Active" and not self._held:
                self._report.event("VipAcquired", f"acquired the virtual IP {address} ({event.message})")
            elif event.reason in ("Backup", "Initialize") and self._held:
                self._report.event("VipReleased", f"released the virtual IP {address} ({event.message})")
            elif event.reason in ("Healthy", "Unhealthy"):
                kind: Literal["Normal", "Warning"] = "Warning" if event.reason == "Unhealthy" else "Normal"
                self._report.event("VipHealth", f"virtual IP {address}: {event.message}", kind=kind)
            if event.reason in _STATES:
                self._held = event.reason == "Active"
        self._events = events


def new_events(before: Sequence[T], after: Sequence[T]) -> Sequence[T]:
    """Return the items of `after` that follow `before`. Both are tails of one list, unless the process restarted."""
    for size in range(min(len(before), len(after)), 0, -1):
        if list(before[-size:]) == list(after[:size]):
            return after[size:]
    return after
