"""What the agent reports to the coordinator: the latest status, and events in order."""

from __future__ import annotations

import asyncio
import contextlib
import platform
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Literal, TypedDict, Unpack

import msgspec
from kubefort import __version__
from kubefort.model.hosts import reasons
from kubefort.model.hosts.disks import MissingData
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import (
    MAX_LINES,
    BgpStatus,
    CertificateState,
    Check,
    Condition,
    Event,
    KubeletFiles,
    NodeStatus,
    Pending,
    RuntimeStatus,
    ServiceAddressStatus,
    ShutdownStatus,
)
from kubefort.model.reports.crash_signatures import explain
from kubefort.system import log

from kubefort_agent.core.reconcile.converge import Outcome
from kubefort_agent.core.reconcile.grace import GracePeriods
from kubefort_agent.core.resources import restore_check
from kubefort_agent.system import boot, facts
from kubefort_agent.system.loop_thread import SharedEvent

MAX_EVENTS = 500
SLOW_S = 60.0
REPORT_INTERVAL_S = 3600.0
"""Seconds after which a crash with the same cause is reported again."""

_log = log.get("report")


def is_paused(spec: NodeSpec) -> bool:
    """Return whether the operator has paused reconciliation of this host."""
    return spec.paused_until > time.time()


class Published(TypedDict, total=False):
    """The fields of the NodeStatus that features fill."""

    bgp: BgpStatus | None
    certificates: tuple[CertificateState, ...]
    checks: tuple[Check, ...] | None
    doubtful_since: float
    etcd_free_mib: int | None
    missing_data: tuple[MissingData, ...]
    runtime: RuntimeStatus | None
    service_addresses: ServiceAddressStatus | None
    service_networks: tuple[str, ...] | None
    shutdown: ShutdownStatus
    vip: dict[str, object]
    vip_unknown: bool


class StatusReporter:
    """Collects status and events, which queue while disconnected. Watchers call it from their threads.

    Args:
        read_kubelet_files: Reads the files of the kubelet that kubeadm set up, for a host that is being adopted.

    Attributes:
        changed: Is set when there is news to send.
        waits_for_disk: Whether a disk is missing, or may be.
    """

    def __init__(
        self,
        host_name: str,
        root: Path = Path("/"),
        read_kubelet_files: Callable[[Path, NodeSpec], KubeletFiles | None] = lambda root, spec: None,
    ) -> None:
        self.host_name = host_name
        self.changed = SharedEvent()
        self.waits_for_disk = False
        self.events: deque[Event] = deque(maxlen=MAX_EVENTS)
        self.reboot = boot.RebootCheck(root, platform.release())
        self.grace = GracePeriods(root)
        self._read_kubelet_files = read_kubelet_files
        self._boot_id = boot.boot_id(root)
        self._root = root
        self._spec: NodeSpec | None = None
        self._outcome = Outcome()
        self._checks: tuple[Check, ...] | None = None
        self.last_conditions: tuple[Condition, ...] = ()
        self._published: Published = {}
        self._warnings: dict[str, tuple[Check, ...]] = {}
        self._reported_error: Pending | None = None
        self._crashes: dict[str, tuple[str, float]] = {}
        self._applying: dict[str, Pending] = {}
        self._comparing = Outcome()

    def begin(self, spec: NodeSpec) -> None:
        """Start a pass. For a new generation, discard the results of the previous one."""
        if self._spec is not None and self._spec.generation == spec.generation:
            return
        self._spec = spec
        self._checks = None
        comparing = Pending("", reasons.COMPARING, f"comparing the host with generation {spec.generation}")
        self._outcome = self._comparing = Outcome(pending=[comparing])
        self.changed.set()

    @contextlib.asynccontextmanager
    async def in_progress(self, resource: str, soon: float = 2.0) -> AsyncIterator[None]:
        """Report that a resource is being applied, if that takes longer than `soon` seconds."""
        timer = asyncio.get_running_loop().call_later(soon, self._report_applying, resource)
        try:
            yield
        finally:
            timer.cancel()
            if resource in self._applying:
                del self._applying[resource]
                self.changed.set()

    def _report_applying(self, resource: str) -> None:
        self._applying[resource] = Pending(resource, reasons.APPLYING, f"applying {resource}")
        self.changed.set()

    def download_progressed(self) -> None:
        """Withdraw the error of an interrupted download, which would otherwise last until the retry has finished."""
        if self._outcome.interrupted:
            self._outcome = self._comparing
            self.changed.set()

    def record_outcome(self, spec: NodeSpec, outcome: Outcome, checks: tuple[Check, ...] | None) -> None:
        """Record the outcome of a pass, and emit an event for a new error."""
        old = self._summary()
        self._spec = spec
        self._outcome = outcome
        self._checks = checks
        if self._summary() != old:
            self.changed.set()
        if outcome.error and outcome.error != self._reported_error and outcome.error.reason != reasons.DATA_MISSING:
            self.event("Failed", outcome.error.message[:2000], kind="Warning")
        self._reported_error = outcome.error

    def conditions(self, conditions: Sequence[Condition]) -> None:
        """Record probe results. An unhealthy condition keeps the time at which it first became unhealthy."""
        since = {condition.name: condition.since for condition in self.last_conditions if not condition.ok}
        found = tuple(
            each if each.ok else msgspec.structs.replace(each, since=since.get(each.name) or time.time())
            for each in conditions
        )
        for condition in found:
            self._crashed(condition)
        if found != self.last_conditions:
            self.last_conditions = found
            self.changed.set()

    def _crashed(self, condition: Condition) -> None:
        """Emit an event for each new cause of a component's exit, so that a crash loop produces only one.

        If the cause is unknown, wait SLOW_S first: the component may just be slow to start.
        """
        cause = explain(condition.name, condition.log)
        now = time.monotonic()
        if not condition.log or (cause is None and time.time() - condition.since < SLOW_S):
            return
        known = cause.summary if cause else ""
        reported = self._crashes.get(condition.name)
        if reported is None or reported[0] != known or now - reported[1] > REPORT_INTERVAL_S:
            self._crashes[condition.name] = (known, now)
            self.event(
                "ComponentExited",
                f"{condition.name} exited: {known or condition.log[-1]}",
                diff=condition.log,
                kind="Warning",
            )

    def publish(self, *, urgent: bool = True, **fields: Unpack[Published]) -> None:
        """Set fields of the status. A change is sent at once if it is `urgent`, and otherwise with the next status."""
        is_new = any(self._published.get(name) != value for name, value in fields.items())
        self._published.update(fields)
        if is_new and urgent:
            self.changed.set()

    def warn(self, topic: str, warnings: tuple[Check, ...]) -> None:
        """Replace the warnings on one topic. The status is sent at once only if their names change."""
        before = self._warnings.get(topic, ())
        self._warnings[topic] = warnings
        if [warning.name for warning in warnings] != [each.name for each in before]:
            self.changed.set()

    def applied(self, key: str, diff: tuple[str, ...], reason: str, touched: float = 0.0) -> None:
        """Emit an event with one of reasons.APPLIED. `touched` is the Unix time of the drift, or 0 if unknown."""
        if reason == reasons.DRIFT_REPAIRED:
            when = time.strftime(", changed at %H:%M:%S", time.localtime(touched)) if touched else ""
            self.event(reason, f"{key}: restored{when}", diff=diff, kind="Warning")
        elif reason == reasons.RESTORED_AT_START:
            self.event(reason, f"{key}: restored when the agent started", diff=diff)
        else:  # the diff of a planned change would read like damage, such as "is missing"
            _log.info("changed", resource=key, diff=list(diff[:10]))
            self.event(reason, f"{key}: applied as planned")

    def event(
        self, reason: str, message: str, *, diff: tuple[str, ...] = (), kind: Literal["Normal", "Warning"] = "Normal"
    ) -> None:
        _log.info(reason, message=message, diff=list(diff[:10]))
        self.events.append(Event(time.time(), self.host_name, reason, message, kind, diff[:MAX_LINES]))
        self.changed.set()

    @property
    def converged(self) -> bool:
        return self._spec is not None and self._outcome.in_sync and not self._applying

    def status(self) -> NodeStatus:
        """Return the current status."""
        spec = self._spec
        outcome = self._outcome
        remaining = () if self._applying and outcome is self._comparing else outcome.pending
        # The error comes first: a waiting operator sees only the first few lines, and the cause matters most.
        pending = (*((outcome.error,) if outcome.error else ()), *self._applying.values(), *remaining)
        waits = spec is not None and spec.adopted and (spec.stage == "enrolled" or is_paused(spec))
        if len(pending) > MAX_LINES:
            more = f"and {len(pending) - MAX_LINES + 1} more lines; run `kubefort-agent plan` on the host to see all"
            pending = (*pending[: MAX_LINES - 1], Pending("", reasons.OUT_OF_SYNC, more))
        return NodeStatus(
            observed_generation=spec.generation if spec else 0,
            converged=self.converged,
            facts=facts.report(self._root, spec.node.address if spec else ""),
            conditions=self.last_conditions,
            pending=pending,
            preflight=self._checks,
            version=__version__,
            warnings=tuple(warning for warnings in self._warnings.copy().values() for warning in warnings),
            kubelet=self._read_kubelet_files(self._root, spec) if spec and waits else None,
            boot_id=self._boot_id,
            booted=self.reboot.booted,
            reboot_required=self.reboot.reasons(),
            restore_check=restore_check.passed(self._root) if spec and spec.restore_check else "",
            busy=self.grace.is_busy(),
            **self._published.copy(),
        )

    def summary(self) -> str:
        """Return the one-line status that `systemctl status` shows."""
        if "shutdown" in self._published:
            return "shutting down with the cluster"
        if self._spec is None:
            return "waiting for the first spec"
        prefix = f"generation {self._spec.generation}, stage {self._spec.stage}"
        if is_paused(self._spec):
            until = time.strftime("%Y-%m-%d %H:%M", time.localtime(self._spec.paused_until))
            return f"{prefix}: paused until {until}, pending differences: {len(self._outcome.pending)}"
        if self._applying:
            return f"{prefix}: {', '.join(each.message for each in self._applying.values())}"[:200]
        if not self._outcome.in_sync:
            return f"{prefix}: {(self._outcome.error or self._outcome.pending[0]).message.splitlines()[0]}"[:200]
        bad = [condition.name for condition in self.last_conditions if condition.failed]
        return f"{prefix}: unhealthy: {', '.join(bad)}" if bad else f"{prefix}: in sync"

    def _summary(self) -> object:
        generation = self._spec.generation if self._spec else 0
        return generation, self._outcome.pending, self._outcome.error, self._checks, self.converged
