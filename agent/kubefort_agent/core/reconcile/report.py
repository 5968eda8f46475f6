"""What the agent reports to the coordinator: the latest status, and events in order."""

import asyncio
import contextlib
import platform
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Literal, NamedTuple, TypedDict, Unpack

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

from kubefort_agent.core.reconcile.converge import WHOLE_HOST, Outcome
from kubefort_agent.core.reconcile.grace import GracePeriods
from kubefort_agent.core.resources import restore_check
from kubefort_agent.system import boot, facts
from kubefort_agent.system.loop_thread import SharedEvent

MAX_EVENTS = 500
MAX_ERROR_CHARS = 2000
MAX_SUMMARY_CHARS = 200
MAX_LOGGED_DIFF_LINES = 10
SLOW_S = 60.0
"""Seconds for which a component that has exited without a known cause may just be slow to start."""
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


class _ReportedCrash(NamedTuple):
    """The last event about a component's exit. `cause` is None if it was unknown, and `at` is a monotonic time."""

    cause: str | None
    at: float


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
        # From the reconciler.
        self._spec: NodeSpec | None = None
        self._outcome = Outcome()
        self._comparing = Outcome()  # stands in for the outcome until the first pass over a generation has ended
        self._preflight_checks: tuple[Check, ...] | None = None
        self._applying: dict[str, Pending] = {}

        # From the watchers.
        self.last_conditions: tuple[Condition, ...] = ()
        self._published: Published = {}
        self._warnings: dict[str, tuple[Check, ...]] = {}

        # What has already caused an event.
        self._reported_error: Pending | None = None
        self._reported_crashes: dict[str, _ReportedCrash] = {}

    def begin(self, spec: NodeSpec) -> None:
        """Start a pass. For a new generation, discard the results of the previous one."""
        if self._spec is not None and self._spec.generation == spec.generation:
            return
        self._spec = spec
        self._preflight_checks = None
        comparing = Pending(WHOLE_HOST, reasons.COMPARING, f"comparing the host with generation {spec.generation}")
        self._comparing = Outcome(pending=[comparing])
        self._outcome = self._comparing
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
        fields_before = self._urgent_fields()
        self._spec = spec
        self._outcome = outcome
        self._preflight_checks = checks
        if self._urgent_fields() != fields_before:
            self.changed.set()
        error = outcome.error
        # Missing data has its own event.
        if error is not None and error != self._reported_error and error.reason != reasons.DATA_MISSING:
            self.event("Failed", error.message[:MAX_ERROR_CHARS], kind="Warning")
        self._reported_error = error

    def conditions(self, conditions: Sequence[Condition]) -> None:
        """Record probe results. An unhealthy condition keeps the time at which it first became unhealthy."""
        unhealthy_since = {condition.name: condition.since for condition in self.last_conditions if not condition.ok}
        dated_conditions: list[Condition] = []
        for condition in conditions:
            if condition.ok:
                dated_conditions.append(condition)
            else:
                since = unhealthy_since.get(condition.name) or time.time()
                dated_conditions.append(msgspec.structs.replace(condition, since=since))
        for condition in dated_conditions:
            self._report_crash(condition)
        if tuple(dated_conditions) != self.last_conditions:
            self.last_conditions = tuple(dated_conditions)
            self.changed.set()

    def _report_crash(self, condition: Condition) -> None:
        """Emit an event for each new cause of a component's exit, so that a crash loop produces only one.

        If the cause is unknown, wait SLOW_S first: the component may just be slow to start.
        """
        signature = explain(condition.name, condition.log)
        now = time.monotonic()
        if not condition.log:  # only a component that has exited has a log
            return
        if signature is None and time.time() - condition.since < SLOW_S:
            return
        cause = signature.summary if signature else None
        last_report = self._reported_crashes.get(condition.name)
        if last_report is not None and last_report.cause == cause and now - last_report.at <= REPORT_INTERVAL_S:
            return
        self._reported_crashes[condition.name] = _ReportedCrash(cause, now)
        message = f"{condition.name} exited: {cause or condition.log[-1]}"
        self.event("ComponentExited", message, diff=condition.log, kind="Warning")

    def publish(self, *, urgent: bool = True, **fields: Unpack[Published]) -> None:
        """Set fields of the status. A change is sent at once if it is `urgent`, and otherwise with the next status."""
        is_new = any(self._published.get(name) != value for name, value in fields.items())
        self._published.update(fields)
        if is_new and urgent:
            self.changed.set()

    def warn(self, topic: str, warnings: tuple[Check, ...]) -> None:
        """Replace the warnings on one topic. The status is sent at once only if their names change."""
        previous = self._warnings.get(topic, ())
        self._warnings[topic] = warnings
        if [warning.name for warning in warnings] != [warning.name for warning in previous]:
            self.changed.set()

    def applied(self, key: str, diff: tuple[str, ...], reason: str, drifted_at: float | None = None) -> None:
        """Emit an event with one of reasons.APPLIED. `drifted_at` is the Unix time of the drift, if it is known."""
        if reason == reasons.DRIFT_REPAIRED:
            message = f"{key}: restored"
            if drifted_at is not None:
                message += time.strftime(", changed at %H:%M:%S", time.localtime(drifted_at))
            self.event(reason, message, diff=diff, kind="Warning")
        elif reason == reasons.RESTORED_AT_START:
            self.event(reason, f"{key}: restored when the agent started", diff=diff)
        else:  # the diff of a planned change would read like damage, such as "is missing"
            _log.info("changed", resource=key, diff=list(diff[:MAX_LOGGED_DIFF_LINES]))
            self.event(reason, f"{key}: applied as planned")

    def event(
        self, reason: str, message: str, *, diff: tuple[str, ...] = (), kind: Literal["Normal", "Warning"] = "Normal"
    ) -> None:
        _log.info(reason, message=message, diff=list(diff[:MAX_LOGGED_DIFF_LINES]))
        self.events.append(Event(time.time(), self.host_name, reason, message, kind, diff[:MAX_LINES]))
        self.changed.set()

    @property
    def converged(self) -> bool:
        return self._spec is not None and self._outcome.in_sync and not self._applying

    def status(self) -> NodeStatus:
        """Return the current status."""
        spec = self._spec
        # The dictionaries are copied, because watchers change them from their threads.
        warnings: list[Check] = []
        for topic_warnings in self._warnings.copy().values():
            warnings += topic_warnings
        return NodeStatus(
            observed_generation=spec.generation if spec else 0,
            converged=self.converged,
            facts=facts.report(self._root, spec.node.address if spec else ""),
            conditions=self.last_conditions,
            pending=self._pending_lines(),
            preflight=self._preflight_checks,
            version=__version__,
            warnings=tuple(warnings),
            kubelet=self._kubelet_awaiting_adoption(),
            boot_id=self._boot_id,
            booted=self.reboot.booted,
            reboot_required=self.reboot.reasons(),
            restore_check=restore_check.passed(self._root) if spec and spec.restore_check else "",
            busy=self.grace.is_busy(),
            **self._published.copy(),
        )

    def _pending_lines(self) -> tuple[Pending, ...]:
        """Return the error, the resources being applied and the remaining differences, in at most MAX_LINES lines."""
        outcome = self._outcome
        lines: list[Pending] = []
        # The error comes first: a waiting operator sees only the first few lines, and the cause matters most.
        if outcome.error is not None:
            lines.append(outcome.error)
        lines += self._applying.values()
        # The placeholder outcome has only the line "comparing the host", which is outdated once a resource is applied.
        is_outdated_placeholder = outcome is self._comparing and bool(self._applying)
        if not is_outdated_placeholder:
            lines += outcome.pending
        if len(lines) <= MAX_LINES:
            return tuple(lines)
        shown = lines[: MAX_LINES - 1]
        message = f"and {len(lines) - len(shown)} more lines; run `kubefort-agent plan` on the host to see all"
        return (*shown, Pending(WHOLE_HOST, reasons.OUT_OF_SYNC, message))

    def _kubelet_awaiting_adoption(self) -> KubeletFiles | None:
        """Return the running kubelet's files if the host is adopted but not managed at the moment, otherwise None."""
        spec = self._spec
        if spec is not None and spec.adopted and (spec.stage == "enrolled" or is_paused(spec)):
            return self._read_kubelet_files(self._root, spec)
        return None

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
            activities = ", ".join(pending.message for pending in self._applying.values())
            return f"{prefix}: {activities}"[:MAX_SUMMARY_CHARS]
        if not self._outcome.in_sync:
            problem = self._outcome.error or self._outcome.pending[0]
            first_line = problem.message.splitlines()[0]
            return f"{prefix}: {first_line}"[:MAX_SUMMARY_CHARS]
        unhealthy = [condition.name for condition in self.last_conditions if condition.failed]
        if unhealthy:
            return f"{prefix}: unhealthy: {', '.join(unhealthy)}"
        return f"{prefix}: in sync"

    def _urgent_fields(self) -> object:
        """Return the results of a pass whose change must be sent at once, as a value to compare."""
        generation = self._spec.generation if self._spec else 0
        return generation, self._outcome.pending, self._outcome.error, self._preflight_checks, self.converged
