"""Fence, power on or power cycle missing hosts, if `fencing.enabled` is set. `decision` has the rules."""

import contextlib
from dataclasses import dataclass, field
from functools import partial
from math import inf

from kubefort.errors import KubefortError, Unavailable
from kubefort.model.access import AuditEntry
from kubefort.model.operations.operation import OperationState
from kubefort.model.operations.power_record import FenceArguments, PowerArguments
from kubefort.model.reports.power_refusal import PowerRefusal
from kubefort.system import log
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.power import evidence
from kubefort_coordinator.features.power.decision import (
    FENCE_WAIT_S,
    INCOMPLETE_EVIDENCE,
    SETTLE_S,
    Action,
    MissingHostEvidence,
    decide,
)
from kubefort_coordinator.features.power.evidence import Census, SlowChecks
from kubefort_coordinator.features.power.guards import FENCE, POWER
from kubefort_coordinator.features.power.memory import Absence, PowerMemory
from kubefort_coordinator.features.power.records import POWER_RECORD

LOG = log.get("fencing")

POLL_INTERVAL_S = 1.0
SLOW_POLL_INTERVAL_S = 5.0
CHECK_INTERVAL_S = 12.0
"""Seconds between two rounds of probes and BMC readings. A live kubelet renews its lease before the first is due."""
AT_ONCE = 8
"""The most hosts that are examined at the same time. At most twice as many are being switched."""
RETRY_S = 60.0
MAX_RETRY_S = 3600.0
MAX_DOUBLINGS = 10
BOOTS_KEPT = 5
"""How many boot IDs of other hosts are stored with a power-on; see PowerRecord.running_boots."""
EXPECTED_ABSENCES = ("SwitchedOff", "Paused", "InOperation", "Rebooting", "Booting")
"""The reasons for a refusal that need no warning."""


@dataclass
class _Watch:
    """The state of the examinations of one missing host. Times are in monotonic seconds.

    Attributes:
        checks: The results of the last slow checks.
        checked_at: When those ended, or None if there are none.
        due_at: When to examine the host again. The default is at once, before all others.
    """

    absence: Absence
    checks: SlowChecks = field(default_factory=SlowChecks)
    checked_at: float | None = None
    due_at: float = -inf

    def discard_checks(self) -> None:
        self.checks = SlowChecks()
        self.checked_at = None


class MissingHosts(Controller):
    """Watches the disconnected hosts that have a BMC. While there are none, it looks at no host."""

    name = "power"
    interval_s = POLL_INTERVAL_S

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        self._change_count = -1
        self._is_watching = False
        self._never_reported: set[str] | None = None
        self._watches: dict[str, _Watch] = {}
        # This first call of `elapsed` starts the timer from which MissingHostEvidence.leading_s is read.
        coordinator.timers.elapsed("serving", "")

    async def check(self) -> None:
        """Examine the hosts that are due. Each has its own task, so that a silent BMC delays no other host."""
        self._change_count = self._coordinator.changed.count
        absent = self._absent_hosts()
        self._forget_all_except(absent)
        due: list[str] = []
        if absent:
            switching = self._hosts_being_switched()
            self._start_watches(absent, switching)
            due = self._choose_due_hosts(absent, switching)
        self._is_watching = bool(absent)

        self.keep_only(self._watches)
        waiting = [name for name in due if name not in self.tasks]
        free_slots = AT_ONCE - len(self.tasks)
        starting = waiting[:free_slots]
        if starting:
            hosts = evidence.census(self._coordinator)
            for name in starting:
                self.start(name, partial(self._examine, name, hosts))

    async def idle(self) -> None:
        if not self._is_watching:
            await self._coordinator.changed.wait(self._change_count)

    def forget(self) -> None:
        """Discard the probes and readings. An examination that is under way then ends without acting."""
        self._watches.clear()

    def _forget_all_except(self, absent: dict[str, HostRecord]) -> None:
        """Discard what is known about the hosts that are no longer absent."""
        memory = self._coordinator.memory(PowerMemory)
        for name in self._watches.keys() - absent.keys():
            self._withdraw_failure(name)
        for by_host in (self._watches, memory.absences, memory.fence_refusals):
            for name in by_host.keys() - absent.keys():
                del by_host[name]

    def _hosts_being_switched(self) -> set[str]:
        """Return the hosts of the running power and fence operations."""
        names: set[str] = set()
        for operation in self._coordinator.records.running():
            if operation.state.kind in (POWER, FENCE):
                names.update(operation.hosts)
        return names

    def _start_watches(self, absent: dict[str, HostRecord], switching: set[str]) -> None:
        """Start over with each overdue host whose absence is new, or whose checks a power operation makes outdated."""
        coordinator = self._coordinator
        for name in absent:
            if not coordinator.sessions.is_overdue(name):
                continue
            absence = evidence.absence_of(coordinator, name)
            watch = self._watches.get(name)
            is_new_absence = watch is None or watch.absence is not absence
            if is_new_absence or name in switching:
                self._restart_watch(name, absence)

    def _restart_watch(self, name: str, absence: Absence) -> None:
        self._watches[name] = _Watch(absence)
        self._coordinator.memory(PowerMemory).fence_refusals.pop(name, None)

    def _choose_due_hosts(self, absent: dict[str, HostRecord], switching: set[str]) -> list[str]:
        """Return a few hosts to examine, first those that have waited longest. Postpone the hosts that are exempt."""
        now = self._coordinator.monotonic()
        # Each examination may start an operation, so the hosts that are being switched count against the limit.
        max_switched = 2 * AT_ONCE
        max_due = max_switched - len(switching)
        due: list[str] = []
        for name in sorted(self._watches, key=lambda name: self._watches[name].due_at):
            watch = self._watches[name]
            if watch.due_at > now or len(due) >= max_due:
                break
            if name in switching:
                continue
            if refusal := evidence.exemption(self._coordinator, absent[name]):
                self._watches[name] = _Watch(watch.absence, due_at=now + SLOW_POLL_INTERVAL_S)
                self._record_refusal(name, refusal)
            else:
                due.append(name)
        return due

    def _absent_hosts(self) -> dict[str, HostRecord]:
        """Return the disconnected hosts that have joined and have a BMC, by name, or none if fencing is disabled."""
        records = self._coordinator.records
        sessions = self._coordinator.sessions
        record = records.cluster()
        if record is None or not record.bootstrapped or not record.cluster.fencing.enabled:
            return {}

        # Only the first call looks at all hosts. Afterwards, an absent host has either never reported, or is in
        # `sessions.troubled`, which has the hosts that have disconnected since their last healthy status.
        if self._never_reported is None:
            self._never_reported = {host.name for host in records.hosts()}
        self._never_reported = {
            name for name in self._never_reported if records.host(name) and not sessions.session(name).reports
        }

        absent = {}
        for name in self._never_reported | sessions.troubled:
            host = records.host(name)
            if host is not None and host.bmc and host.joined and not self._is_connected(name):
                absent[name] = host
        return absent

    def _is_connected(self, name: str) -> bool:
        return bool(self._coordinator.sessions.session(name).connections)

    def _withdraw_failure(self, name: str) -> None:
        """Stop reporting a failed attempt on a host that is back. Its event stays."""
        operation = evidence.latest_operation(self._coordinator, name, POWER, FENCE)
        if operation is None or not operation.arguments.get("unattended"):
            return
        if operation.state.status == "failed" and self._is_connected(name):
            # Unavailable means that this coordinator is losing its lease.
            with contextlib.suppress(Unavailable):
                self._runner.abort(operation.state.id)

    async def _examine(self, name: str, hosts: Census) -> None:
        """Collect the evidence about a missing host, and act on it. An error postpones the next examination."""
        coordinator = self._coordinator
        watch = self._watches.get(name)
        host = coordinator.records.host(name)
        if watch is None or host is None:
            return
        watch.due_at = coordinator.monotonic()  # due again at the next poll, after the hosts that have waited longer
        try:
            facts = await self._collect(host, hosts, watch)
            if self._is_still_applicable(host, watch):
                self._decide_and_act(host, facts, hosts, watch)
        except KubefortError as error:
            watch.due_at = coordinator.monotonic() + SLOW_POLL_INTERVAL_S
            LOG.warning("cannot examine a missing host", host=name, error=error.message)
        except Exception:
            watch.discard_checks()
            watch.due_at = coordinator.monotonic() + RETRY_S
            raise

    def _is_still_applicable(self, host: HostRecord, watch: _Watch) -> bool:
        """Return whether neither an operator nor the host itself has acted while the evidence was collected."""
        coordinator = self._coordinator
        if self._watches.get(host.name) is not watch or coordinator.records.host(host.name) != host:
            return False
        return not self._is_connected(host.name) and evidence.exemption(coordinator, host) is None

    def _decide_and_act(self, host: HostRecord, facts: MissingHostEvidence, hosts: Census, watch: _Watch) -> None:
        """Carry out the decision about a host, or record the refusal."""
        decision = decide(facts)
        refusal = decision if isinstance(decision, PowerRefusal) else self._act(host, decision, facts, hosts)
        if refusal is None:
            return
        self._record_refusal(host.name, refusal)
        # Keep polling quickly only while the evidence for an early fence may still arrive.
        expects_evidence = refusal.reason in INCOMPLETE_EVIDENCE and facts.missing_s <= FENCE_WAIT_S
        if not expects_evidence:
            watch.due_at = self._coordinator.monotonic() + SLOW_POLL_INTERVAL_S

    async def _collect(self, host: HostRecord, hosts: Census, watch: _Watch) -> MissingHostEvidence:
        """Return the evidence about a host, after repeating the slow checks if they are due.

        This asks only for what can change the decision, so that an outage of many hosts costs about one call a second.
        """
        coordinator = self._coordinator
        # `weigh` makes no request. It is repeated to take in the result of each one: the node, then the slow checks.
        facts = evidence.weigh(coordinator, host, hosts, ready=None, checks=watch.checks)
        # With too many missing hosts none is fenced, so only the BMC matters.
        too_many_missing = len(facts.missing) > facts.max_missing
        # The interval grows by one second for each missing host.
        check_interval_s = max(CHECK_INTERVAL_S, len(facts.missing))
        ready = None  # the status of the node's Ready condition, or None if the node and its lease were not read
        if not too_many_missing:
            ready = await evidence.read_node(coordinator, host.name)
            facts = evidence.weigh(coordinator, host, hosts, ready, watch.checks)

        # The lease tells best for how long the host has been silent, if it could be read.
        silent_s = facts.lease_still_s if ready else facts.missing_s
        checks_are_due = watch.checked_at is None or coordinator.monotonic() - watch.checked_at >= check_interval_s
        if silent_s < CHECK_INTERVAL_S:
            watch.discard_checks()
        elif checks_are_due:
            watch.checks = await evidence.check(coordinator, host, bmc_only=too_many_missing)
            watch.checked_at = coordinator.monotonic()
        return evidence.weigh(coordinator, host, hosts, ready, watch.checks)

    def _act(self, host: HostRecord, action: Action, facts: MissingHostEvidence, hosts: Census) -> PowerRefusal | None:
        """Start the operation for an action. Return None if it has started, or else why the host is left as it is."""
        coordinator = self._coordinator
        name = host.name
        if action == "hold":
            off_at = POWER_RECORD.of(host).off_at or coordinator.clock()
            coordinator.publisher.update_part(
                name, POWER_RECORD, replace(POWER_RECORD.of(host), held_off=True, off_at=off_at)
            )
            return evidence.held_off(name)
        if refusal := self._retry_refusal(name):
            return refusal

        absence = evidence.absence_of(coordinator, name)
        absence.attempts += 1
        absence.attempted_at = coordinator.monotonic()
        try:
            state = self._begin_operation(name, action)
        except KubefortError as error:
            return PowerRefusal("AttemptFailed", error.message, error.hint)

        record = POWER_RECORD.of(coordinator.records.require_host(name))
        if not facts.power_on_used:
            # An earlier power-on no longer counts against the host.
            record = replace(record, powered_on_at=0.0)
        coordinator.publisher.update_part(name, POWER_RECORD, replace(record, running_boots=hosts.boots[:BOOTS_KEPT]))
        # The operation changes the power, so the earlier readings and probes no longer apply.
        absence.bmc_returned = False
        absence.power = None
        self._restart_watch(name, absence)
        self._report_start(state, facts)
        return None

    def _begin_operation(self, name: str, action: Action) -> OperationState:
        """Start the unattended fence, power cycle or power-on of a host."""
        arguments: FenceArguments | PowerArguments
        if action in ("fence", "fence-and-hold"):
            kind = FENCE
            arguments = FenceArguments(name, unattended=True, power_on=action == "fence")
        else:
            kind = POWER
            arguments = PowerArguments(name, "cycle" if action == "cycle" else "on", unattended=True)
        return self._runner.begin(kind, arguments, replace_failed=True, requested_by="scheduler")

    def _report_start(self, state: OperationState, facts: MissingHostEvidence) -> None:
        """Record an event and an audit entry for an unattended operation that has started."""
        coordinator = self._coordinator
        if state.kind == FENCE:
            reason = f"its agent, its kubelet and the probes are silent ({facts.witnesses})"
        elif facts.is_off:
            reason = "its BMC says that it is off"
        else:
            reason = "its reboot hangs"
        coordinator.events.record(facts.host, "HostLost", f"started {state.id} ({state.title}): {reason}", warning=True)
        details = {"kind": state.kind, "operation": state.id, "title": state.title}
        coordinator.audit.record(
            AuditEntry(coordinator.clock(), "scheduler", "StartOperation", "succeeded", "", details)
        )

    def _retry_refusal(self, name: str) -> PowerRefusal | None:
        """Return why no further operation starts on the host now, or None.

        The delay doubles after each attempt that failed. This resets the count of attempts when it first sees
        that one has succeeded. What an operator has stopped stays stopped.
        """
        coordinator = self._coordinator
        absence = evidence.absence_of(coordinator, name)
        last_operation = self._last_operation_of_absence(name)
        if last_operation and last_operation.status in ("aborted", "paused"):
            hint = f"run `kfctl node power on {name}`, or `kfctl node fence {name}`"
            return PowerRefusal(
                "InOperation",
                f"operation {last_operation.id} ({last_operation.title}) was {last_operation.status}",
                hint,
            )
        if last_operation and last_operation.status == "succeeded" and last_operation.id != absence.last_success_id:
            absence.attempts = 0
            absence.last_success_id = last_operation.id

        if absence.attempts == 0 or absence.attempted_at is None:
            return None
        doublings = min(absence.attempts - 1, MAX_DOUBLINGS)
        delay_s = min(MAX_RETRY_S, RETRY_S * 2**doublings)
        if coordinator.monotonic() - absence.attempted_at >= delay_s:
            return None

        if last_operation and last_operation.status == "failed":
            return PowerRefusal(
                "AttemptFailed", f"operation {last_operation.id} failed: {last_operation.error}", last_operation.hint
            )
        last_refusal = coordinator.memory(PowerMemory).fence_refusals.get(name)
        return last_refusal or PowerRefusal("AttemptFailed", "the last attempt failed")

    def _last_operation_of_absence(self, name: str) -> OperationState | None:
        """Return the host's last power or fence operation, unless the host has been seen since that ended."""
        coordinator = self._coordinator
        operation = evidence.latest_operation(coordinator, name, POWER, FENCE)
        if operation is None:
            return None
        vanished = evidence.vanished_at(coordinator, name)
        if vanished:
            is_during_absence = operation.state.ended > vanished
        else:
            # It is not known when the host vanished, but `off_at` stays set until the host is seen again.
            is_during_absence = bool(POWER_RECORD.of(coordinator.records.require_host(name)).off_at)
        return operation.state if is_during_absence else None

    def _record_refusal(self, name: str, refusal: PowerRefusal) -> None:
        """Keep the refusal for the views, and record an event the first time that its reason lasts."""
        coordinator = self._coordinator
        absence = evidence.absence_of(coordinator, name)
        coordinator.memory(PowerMemory).fence_refusals[name] = refusal

        # An ordinary restart or fence also causes refusals at first. Those get no event.
        grace_s = FENCE_WAIT_S if refusal.reason in INCOMPLETE_EVIDENCE else SETTLE_S
        if refusal.reason in absence.reported or coordinator.monotonic() - absence.since < grace_s:
            return
        message = f"{name} is missing and is left as it is ({refusal.reason}): {refusal.message}"
        # Unavailable means that this coordinator is losing its lease.
        with contextlib.suppress(Unavailable):
            coordinator.events.record(name, "FencingRefused", message, warning=refusal.reason not in EXPECTED_ABSENCES)
        absence.reported.add(refusal.reason)
