"""What views show about power: why a host is away, and whether the BMCs work. Nothing here switches a host."""

import asyncio
from collections import deque
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from kubefort import findings
from kubefort.model.operations.power_record import PowerRecord
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import Absence, HostPower
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.settings.power import PowerFailure, PowerReading, PowerState
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.core.util import background
from kubefort_coordinator.features.power import switch
from kubefort_coordinator.features.power.memory import PowerMemory
from kubefort_coordinator.features.power.records import POWER_RECORD
from kubefort_coordinator.lifecycle.backups.records import LEFT_OUT

AT_ONCE = 8
"""The most BMCs that `Readings`, or all checks together, read at a time. Each takes a process."""
TICK_S = 3.0
MISSING_S = 5.0
"""A host is polled once it has been disconnected for MISSING_S, so that the restart of an agent costs nothing."""
POLLED_HOSTS = 40
POLL_S = 15.0
POLL_S_PER_HOST = 2.0
MAX_AGE_S = 120.0
"""An older reading is not shown."""
REBOOT_S = 900.0
"""A host that has not returned from a reboot in this time is unreachable again."""
CHECK_S = 15.0
CHECK_REUSE_S = 10.0
"""`kfctl doctor` does not read a BMC again whose last reading is newer than this."""
MAX_DETAILS = 3


def _recent_reading(coordinator: Coordinator, host: HostRecord, max_age_s: float) -> PowerReading | None:
    """Return a recent reading. A refused login counts for longer, so that no view gets the account locked."""
    reading = switch.last_reading(coordinator, host)
    is_recent = reading is not None and 0 <= coordinator.clock() - reading.time <= max_age_s
    return reading if is_recent else switch.refused_login(coordinator, host)


def _reading_since_disconnect(coordinator: Coordinator, host: HostRecord, max_age_s: float) -> PowerReading | None:
    reading = _recent_reading(coordinator, host, max_age_s)
    return reading if reading and reading.time >= coordinator.sessions.session(host.name).last_seen else None


def of_host(coordinator: Coordinator, host: HostRecord) -> HostPower | None:
    """Return what is known about a host that is fenced, or that has a BMC and is disconnected. Otherwise None."""
    record = POWER_RECORD.of(host)
    if host.bmc is None and record.fence is None:
        return None
    if left_out := LEFT_OUT.of(host):
        record = replace(record, before_restore=True, superseded=left_out.superseded)
    if coordinator.sessions.session(host.name).connections:
        return HostPower(record=record) if record.fence else None
    reading = _reading_since_disconnect(coordinator, host, MAX_AGE_S) or PowerReading()
    absence = _reason_for_absence(record, reading.host_state, coordinator.clock())
    has_bmc = host.bmc is not None
    refusal = coordinator.memory(PowerMemory).fence_refusals.get(host.name)
    return HostPower(absence, has_bmc, reading, record, refusal)


def _reason_for_absence(record: PowerRecord, state: PowerState, now: float) -> Absence | None:
    if record.held_off and state != "on":
        return "HeldOff"
    if record.fence is not None:
        return "Fenced"
    if state == "off":
        return "Off"
    if record.announced == "reboot" and now - record.announced_at < REBOOT_S:
        return "Rebooting"
    return None


def due(coordinator: Coordinator) -> list[HostRecord]:
    """Return the missing hosts whose BMC is to be read now, first those that were read longest ago."""
    disconnected_for = coordinator.sessions.disconnected_for
    missing = [host for host in coordinator.records.hosts() if host.bmc and disconnected_for(host.name) > MISSING_S]
    # Only some hosts are polled: first the control-plane hosts, and then those that were lost most recently.
    missing.sort(key=lambda host: (host.role != CONTROL_PLANE, disconnected_for(host.name)))
    polled = missing[:POLLED_HOSTS]
    interval_s = max(POLL_S, POLL_S_PER_HOST * len(polled))

    due_hosts = []
    for host in polled:
        if switch.refused_login(coordinator, host):
            continue
        if _reading_since_disconnect(coordinator, host, interval_s) is None:
            due_hosts.append(host)
    return _oldest_first(coordinator, due_hosts)


def _oldest_first(coordinator: Coordinator, hosts: Sequence[HostRecord]) -> list[HostRecord]:
    """Sort hosts by the time of their last reading. Those without one come first."""

    def last_read_at(host: HostRecord) -> float:
        reading = switch.last_reading(coordinator, host)
        return reading.time if reading else 0.0

    return sorted(hosts, key=last_read_at)


class Readings(Controller):
    """Keeps the readings of missing hosts fresh. If it fails, they expire after MAX_AGE_S."""

    name = "power-readings"
    delay_s = interval_s = TICK_S

    async def check(self) -> None:
        hosts = due(self._coordinator)
        self.keep_only([host.name for host in hosts])
        for host in hosts:
            if len(self.tasks) < AT_ONCE:
                self.start(host.name, partial(switch.read, self._coordinator, host))

    async def idle(self) -> None:
        coordinator = self._coordinator
        if all(host.bmc is None for host in coordinator.records.hosts()) and not self._reported_keys:
            await coordinator.changed.wait(coordinator.changed.count)


class BmcCheck:
    """Checks for `kfctl doctor` that BMCs answer, and belong to their hosts."""

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(AT_ONCE)

    async def problems(self, coordinator: Coordinator, names: Collection[str]) -> list[Finding]:
        """Read the BMCs of these hosts for at most CHECK_S seconds, starting with those that were read longest ago."""
        hosts = [host for host in coordinator.records.hosts() if host.bmc is not None and host.name in names]
        queue = deque(_oldest_first(coordinator, hosts))

        async def read_from_queue() -> None:
            while queue:
                async with self._slots:
                    # The queue may have run empty during the wait for a slot.
                    if not queue:
                        return
                    host = queue.popleft()
                    if _recent_reading(coordinator, host, CHECK_REUSE_S) is None:
                        await switch.read(coordinator, host)

        try:
            if hosts:
                workers = [background.start(read_from_queue()) for _ in range(AT_ONCE)]
                # A read that takes longer is not cancelled, so that the next check has its result.
                await asyncio.wait(workers, timeout=CHECK_S)
        finally:
            queue.clear()
        return [*_reading_findings(coordinator, hosts), *_settings_findings(coordinator)]


class _BmcFault(NamedTuple):
    """What is wrong with a BMC. `failure` is set only for BMC_FAILED."""

    finding_type: findings.FindingType
    failure: PowerFailure = ""


def _fault_of(reading: PowerReading | None) -> _BmcFault | None:
    """Return what a reading, or the lack of one, shows to be wrong with a BMC, or None if all is in order."""
    if reading is None:
        return _BmcFault(findings.BMC_NOT_CHECKED)
    if reading.failure:
        return _BmcFault(findings.BMC_FAILED, reading.failure)
    if reading.trusted:
        return None
    if reading.identity == "differs":
        return _BmcFault(findings.BMC_MISMATCH)
    return _BmcFault(findings.BMC_UNVERIFIED)


def _reading_findings(coordinator: Coordinator, hosts: Sequence[HostRecord]) -> Iterator[Finding]:
    """Yield one finding for each group of hosts whose BMCs have the same fault."""
    messages_by_fault: dict[_BmcFault, dict[str, str]] = {}
    for host in hosts:
        reading = _recent_reading(coordinator, host, MAX_AGE_S)
        fault = _fault_of(reading)
        if fault is not None:
            messages = messages_by_fault.setdefault(fault, {})
            messages[host.name] = reading.message if reading else ""
    for fault, messages in messages_by_fault.items():
        yield _bmc_finding(fault.finding_type, fault.failure, messages)


def _bmc_finding(finding_type: findings.FindingType, failure: PowerFailure, messages: dict[str, str]) -> Finding:
    """Return the finding for hosts whose BMCs have the same fault. `messages` has the error text of each host."""
    names = tuple(messages)
    message = finding_type.summary
    if finding_type is findings.BMC_NOT_CHECKED:
        message += f" within {CHECK_S:.0f} s"
    if len(names) > 1:
        message = f"{format_names(names)}: {message}"
    detail = "\n".join(f"{name}: {messages[name]}" for name in names[:MAX_DETAILS] if messages[name])

    suggested_fixes = finding_type.fixes
    if finding_type is findings.BMC_UNVERIFIED:
        suggested_fixes = fixes.hinted(switch.HINTS["identity"])
    elif finding_type is findings.BMC_FAILED:
        suggested_fixes = fixes.hinted(switch.HINTS[failure])
    if failure == "login":
        suggested_fixes += (fixes.inspect("kfctl", "node", "power", "status", names[0], shows="logs in again now"),)
    severity = "warning" if failure == "timeout" else finding_type.severity
    return finding_type.report(message, detail, fixes=suggested_fixes, hosts=names, severity=severity, subject=failure)


def _settings_findings(coordinator: Coordinator) -> Iterator[Finding]:
    """Report what unattended fencing cannot do in this cluster."""
    record = coordinator.records.cluster()
    if record is None or not record.cluster.fencing.enabled:
        return
    if names := tuple(host.name for host in coordinator.hosts.members() if host.bmc is None):
        message = f"fencing is enabled, but {len(names)} host(s) have no BMC"
        detail = f"{format_names(names)} cannot be fenced or powered on unattended"
        yield findings.BMC_MISSING.report(message, detail, fixes=fixes.hinted(switch.HINTS["no-bmc"]), hosts=names)
    if coordinator.store_kind != "etcd":
        message = f"nothing can fence or power on the only coordinator's host, {coordinator.records.settings().address}"
        detail = "while that host is off, no other host is fenced or powered on either"
        yield findings.COORDINATOR_NOT_POWERED.report(message, detail)
