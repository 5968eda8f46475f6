"""Fence, power on or power cycle missing hosts, if `fencing.enabled` is set. `decision` has the rules."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field
from functools import partial
from math import inf

from kubefort.errors import KubefortError, Unavailable
from kubefort.model.access import AuditEntry
from kubefort.model.operations.power_record import FenceArguments, PowerArguments
from kubefort.model.reports.power_refusal import PowerRefusal
from kubefort.system import log
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.power import evidence
from kubefort_coordinator.features.power.decision import FENCE_WAIT_S, SETTLE_S, Action, MissingHostEvidence, decide
from kubefort_coordinator.features.power.evidence import Census, Checks
from kubefort_coordinator.features.power.guards import FENCE, POWER
from kubefort_coordinator.features.power.memory import Absence, PowerMemory

LOG = log.get("fencing")

POLL_INTERVAL_S = 1.0
SLOW_POLL_INTERVAL_S = 5.0
CHECK_INTERVAL_S = 12.0
"""Seconds between two rounds of probes and BMC readings. A live kubelet renews its lease before the first is due."""
AT_ONCE = 8
"""The most hosts that are examined at the same time. At most twice as many are being switched."""
RETRY_S = 60.0
MAX_RETRY_S = 3600.0
BOOTS_KEPT = 5


@dataclass
class _Watch:
    """The last checks of a host, when they ended, and when to look at the host again, in monotonic seconds."""

    absence: Absence
    checks: Checks = field(default_factory=Checks)
    checked: float = -inf
    due: float = -inf


class MissingHosts(Controller):
    """Watches the disconnected hosts that have a BMC. While there are none, it looks at no host."""

    name = "power"
    interval_s = POLL_INTERVAL_S

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        self._seen = -1
        self._is_watching = False
        self._unseen: set[str] | None = None
        self._watches: dict[str, _Watch] = {}
        coordinator.timers.elapsed("serving", "")

    async def check(self) -> None:
        """Examine the hosts that are due. Each has its own task, so that a silent BMC delays no other host."""
        self._seen = self._coordinator.changed.count
        self._is_watching, due = self._due()
        self.keep_only(self._watches)
        if names := [name for name in due if name not in self.tasks][: AT_ONCE - len(self.tasks)]:
            hosts = evidence.census(self._coordinator)
            for name in names:
                self.start(name, partial(self._examine, name, hosts))

    async def idle(self) -> None:
        if not self._is_watching:
            await self._coordinator.changed.wait(self._seen)

    def forget(self) -> None:
        """Discard the probes and readings. An examination that is under way then ends without acting."""
        self._watches.clear()

    def _due(self) -> tuple[bool, list[str]]:
        """Return whether any host is watched, and a few hosts to examine, first those that have waited longest."""
        coordinator = self._coordinator
        absent = self._absent()
        for name in self._watches.keys() - absent.keys():
            self._withdraw_failure(name)
        for known in (
            self._watches,
            coordinator.memory(PowerMemory).absences,
            coordinator.memory(PowerMemory).fence_refusals,
        ):
            for name in known.keys() - absent.keys():
                del known[name]
        if not absent:
            return False, []
        running = coordinator.records.running()
        switching = {name for each in running if each.state.kind in (POWER, FENCE) for name in each.hosts}
        for name in filter(coordinator.sessions.is_overdue, absent):
            absence = evidence.absence_of(coordinator, name)
            watch = self._watches.get(name)
            if watch is None or watch.absence is not absence or name in switching:
                self._watches[name] = _Watch(absence)
                coordinator.memory(PowerMemory).fence_refusals.pop(name, None)
        due = list[str]()
        now = coordinator.monotonic()
        for name, watch in sorted(self._watches.items(), key=lambda each: each[1].due):
            if watch.due > now or len(due) + len(switching) >= 2 * AT_ONCE:
                break
            if name in switching:
                continue
            if refusal := evidence.excuse(coordinator, absent[name]):
                self._watches[name] = _Watch(watch.absence, due=now + SLOW_POLL_INTERVAL_S)
                self._refuse(name, refusal)
            else:
                due.append(name)
        return True, due

    def _absent(self) -> dict[str, HostRecord]:
        """Return the disconnected hosts to watch. Only the first call looks at all hosts."""
        records = self._coordinator.records
        sessions = self._coordinator.sessions
        record = records.cluster()
        if record is None or not record.bootstrapped or not record.cluster.fencing.enabled:
            return {}
        unseen = (host.name for host in records.hosts()) if self._unseen is None else self._unseen
        self._unseen = {name for name in unseen if records.host(name) and not sessions.session(name).reports}
        hosts = filter(None, map(records.host, self._unseen | sessions.troubled))
        return {host.name: host for host in hosts if host.bmc and host.joined and not self._is_connected(host.name)}

    def _is_connected(self, name: str) -> bool:
        return bool(self._coordinator.sessions.session(name).connections)

    def _withdraw_failure(self, name: str) -> None:
        """Stop reporting a failed attempt on a host that is back. Its event stays."""
        last = evidence.latest(self._coordinator, name, POWER, FENCE)
        if last and last.arguments.get("unattended") and last.state.status == "failed" and self._is_connected(name):
            with contextlib.suppress(Unavailable):  # this coordinator is losing its lease
                self._runner.abort(last.state.id)

    async def _examine(self, name: str, hosts: Census) -> None:
        coordinator = self._coordinator
        watch = self._watches.get(name)
        if watch is None or (host := coordinator.records.host(name)) is None:
            return
        watch.due = coordinator.monotonic()
        try:
            found = await self._collect(host, hosts, watch)
            # An operator or the host itself may have acted in the meantime.
            if self._watches.get(name) is not watch or coordinator.records.host(name) != host:
                return
            if self._is_connected(name) or evidence.excuse(coordinator, host):
                return
            decision = decide(found)
            refusal = decision if isinstance(decision, PowerRefusal) else self._act(host, decision, found, hosts)
            if refusal is not None:
                self._refuse(name, refusal)
                if refusal.reason not in ("NoEvidence", "JustElected") or found.missing_s > FENCE_WAIT_S:
                    watch.due = coordinator.monotonic() + SLOW_POLL_INTERVAL_S
        except KubefortError as error:
            watch.due = coordinator.monotonic() + SLOW_POLL_INTERVAL_S
            LOG.warning("cannot examine a missing host", host=name, error=error.message)
        except Exception:
            watch.checks = Checks()
            watch.checked = -inf
            watch.due = coordinator.monotonic() + RETRY_S
            raise

    async def _collect(self, host: HostRecord, hosts: Census, watch: _Watch) -> MissingHostEvidence:
        """Ask only for what can change the decision, so that an outage of many hosts costs about one call a second."""
        coordinator = self._coordinator
        found = evidence.weigh(coordinator, host, hosts, "", watch.checks)
        too_many = len(found.missing) > found.max_missing
        interval = max(CHECK_INTERVAL_S, len(found.missing))
        if not too_many:
            ready = await evidence.read_node(coordinator, host.name)
            found = evidence.weigh(coordinator, host, hosts, ready, watch.checks)
        quiet_s = found.lease_still_s if found.ready else found.missing_s
        if quiet_s < CHECK_INTERVAL_S:
            watch.checks = Checks()
            watch.checked = -inf
        elif coordinator.monotonic() - watch.checked >= interval:
            watch.checks = await evidence.check(coordinator, host, bmc_only=too_many)
            watch.checked = coordinator.monotonic()
        return evidence.weigh(coordinator, host, hosts, found.ready, watch.checks)

    def _act(self, host: HostRecord, action: Action, found: MissingHostEvidence, hosts: Census) -> PowerRefusal | None:
        coordinator = self._coordinator
        name = host.name
        if action == "hold":
            held = replace(host.power, held_off=True, off_at=host.power.off_at or coordinator.clock())
            coordinator.publisher.update_host(name, power=held)
            return evidence.held_off(name)
        if refusal := self._after_failure(name):
            return refusal
        absence = evidence.absence_of(coordinator, name)
        absence.attempts = absence.attempts + 1
        absence.attempted_at = coordinator.monotonic()
        fences = action in ("fence", "fence-and-hold")
        kind, arguments = (
            (FENCE, FenceArguments(name, unattended=True, power_on=action == "fence"))
            if fences
            else (POWER, PowerArguments(name, "cycle" if action == "cycle" else "on", unattended=True))
        )
        try:
            state = self._runner.begin(kind, arguments, replace_failed=True, requested_by="scheduler")
        except KubefortError as error:
            return PowerRefusal("AttemptFailed", error.message, error.hint)
        record = coordinator.records.require_host(name).power
        powered_on_at = record.powered_on_at if found.spent else 0.0
        record = replace(record, powered_on_at=powered_on_at, running_boots=hosts.boots[:BOOTS_KEPT])
        coordinator.publisher.update_host(name, power=record)
        absence.bmc_returned = False
        absence.power = None
        self._watches[name] = _Watch(absence)
        coordinator.memory(PowerMemory).fence_refusals.pop(name, None)
        why = "its BMC says that it is off" if found.is_off else "its reboot hangs"
        why = f"its agent, its kubelet and the probes are silent ({found.witnesses})" if fences else why
        coordinator.events.record(name, "HostLost", f"started {state.id} ({state.title}): {why}", warning=True)
        details = {"kind": kind, "operation": state.id, "title": state.title}
        entry = AuditEntry(coordinator.clock(), "scheduler", "StartOperation", "succeeded", "", details)
        coordinator.audit.record(entry)
        return None

    def _after_failure(self, name: str) -> PowerRefusal | None:
        """Wait longer after each attempt that failed. What an operator has stopped stays stopped."""
        coordinator = self._coordinator
        absence = evidence.absence_of(coordinator, name)
        last = evidence.latest(coordinator, name, POWER, FENCE)
        vanished = evidence.vanished_at(coordinator, name)
        is_marked = coordinator.records.require_host(name).power.off_at  # until the host is seen again
        state = last.state if last and (last.state.ended > vanished if vanished else is_marked) else None
        if state and state.status in ("aborted", "paused"):
            hint = f"run `kfctl node power on {name}`, or `kfctl node fence {name}`"
            return PowerRefusal("InOperation", f"operation {state.id} ({state.title}) was {state.status}", hint)
        if state and state.status == "succeeded" and state.id != absence.succeeded:
            absence.attempts = 0
            absence.succeeded = state.id
        pause = min(MAX_RETRY_S, RETRY_S * 2 ** min(absence.attempts - 1, 10)) if absence.attempts else 0.0
        if coordinator.monotonic() - absence.attempted_at >= pause:
            return None
        if state and state.status == "failed":
            return PowerRefusal("AttemptFailed", f"operation {state.id} failed: {state.error}", state.hint)
        return coordinator.memory(PowerMemory).fence_refusals.get(name) or PowerRefusal(
            "AttemptFailed", "the last attempt failed"
        )

    def _refuse(self, name: str, refusal: PowerRefusal) -> None:
        """Keep the refusal for the views. Record each reason once, but none that an ordinary restart or fence has."""
        coordinator = self._coordinator
        absence = evidence.absence_of(self._coordinator, name)
        coordinator.memory(PowerMemory).fence_refusals[name] = refusal
        quiet_s = FENCE_WAIT_S if refusal.reason in ("NoEvidence", "JustElected") else SETTLE_S
        if refusal.reason not in absence.reported and coordinator.monotonic() - absence.since >= quiet_s:
            expected = refusal.reason in ("SwitchedOff", "Paused", "InOperation", "Rebooting", "Booting")
            message = f"{name} is missing and is left as it is ({refusal.reason}): {refusal.message}"
            with contextlib.suppress(Unavailable):  # this coordinator is losing its lease
                coordinator.events.record(name, "FencingRefused", message, warning=not expected)
            absence.reported.add(refusal.reason)
