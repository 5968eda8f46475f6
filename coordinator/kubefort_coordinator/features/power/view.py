"""What views show about power: why a host is away, and whether the BMCs work. Nothing here switches a host."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Sequence
from functools import partial

from kubefort import findings
from kubefort.model.operations.power_record import PowerRecord
from kubefort.model.reports import fixes
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import Absence, HostPower
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.settings.power import PowerFailure, PowerReading, PowerState
from kubefort.model.text import format_names

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.core.util import background
from kubefort_coordinator.features.power import switch
from kubefort_coordinator.features.power.memory import PowerMemory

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


def _reading(coordinator: Coordinator, host: HostRecord, max_age_s: float) -> PowerReading | None:
    """Return a recent reading. A refused login counts for longer, so that no view gets the account locked."""
    reading = switch.last_reading(coordinator, host)
    is_recent = reading is not None and 0 <= coordinator.clock() - reading.time <= max_age_s
    return reading if is_recent else switch.refused_login(coordinator, host)


def _since_disconnect(coordinator: Coordinator, host: HostRecord, max_age_s: float) -> PowerReading | None:
    reading = _reading(coordinator, host, max_age_s)
    return reading if reading and reading.time >= coordinator.sessions.session(host.name).last_seen else None


def of_host(coordinator: Coordinator, host: HostRecord) -> HostPower | None:
    """Return what is known about a host that is fenced, or that has a BMC and is disconnected. Otherwise None."""
    if host.bmc is None and host.power.fence is None:
        return None
    if coordinator.sessions.session(host.name).connections:
        return HostPower(record=host.power) if host.power.fence else None
    reading = _since_disconnect(coordinator, host, MAX_AGE_S) or PowerReading()
    return HostPower(
        _absence(host.power, reading.host_state, coordinator.clock()),
        host.bmc is not None,
        reading,
        host.power,
        coordinator.memory(PowerMemory).fence_refusals.get(host.name),
    )


def _absence(record: PowerRecord, state: PowerState, now: float) -> Absence | None:
    if record.held_off and state != "on":
        return "HeldOff"
    if record.fence is not None:
        return "Fenced"
    if state == "off":
        return "Off"
    return "Rebooting" if record.announced == "reboot" and now - record.announced_at < REBOOT_S else None


def due(coordinator: Coordinator) -> list[HostRecord]:
    """Return the missing hosts whose BMC is to be read now. Control-plane hosts and the latest losses are polled."""
    away = coordinator.sessions.disconnected_for
    missing = [host for host in coordinator.records.hosts() if host.bmc is not None and away(host.name) > MISSING_S]
    polled = sorted(missing, key=lambda host: (host.role != CONTROL_PLANE, away(host.name)))[:POLLED_HOSTS]
    interval = max(POLL_S, POLL_S_PER_HOST * len(polled))

    def is_due(host: HostRecord) -> bool:
        return not switch.refused_login(coordinator, host) and _since_disconnect(coordinator, host, interval) is None

    return _oldest_first(coordinator, list(filter(is_due, polled)))


def _oldest_first(coordinator: Coordinator, hosts: Sequence[HostRecord]) -> list[HostRecord]:
    return sorted(hosts, key=lambda host: last.time if (last := switch.last_reading(coordinator, host)) else 0.0)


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


class BmcCheck:
    """Checks for `kfctl doctor` that BMCs answer, and belong to their hosts."""

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(AT_ONCE)

    async def problems(self, coordinator: Coordinator, names: Collection[str]) -> list[Finding]:
        """Read the BMCs of these hosts for at most CHECK_S seconds, starting with those that were read longest ago."""
        hosts = [host for host in coordinator.records.hosts() if host.bmc is not None and host.name in names]
        remaining = _oldest_first(coordinator, hosts)[::-1]

        async def work() -> None:
            while remaining:
                async with self._slots:
                    if remaining and _reading(coordinator, host := remaining.pop(), CHECK_REUSE_S) is None:
                        await switch.read(coordinator, host)

        try:
            if hosts:  # a read that takes longer is not cancelled, so that the next check has its result
                await asyncio.wait([background.start(work()) for _ in range(AT_ONCE)], timeout=CHECK_S)
        finally:
            remaining.clear()
        return [*_of_readings(coordinator, hosts), *_of_settings(coordinator)]


def _of_readings(coordinator: Coordinator, hosts: Sequence[HostRecord]) -> Iterator[Finding]:
    groups: dict[tuple[findings.FindingType, PowerFailure], dict[str, str]] = {}
    for host in hosts:
        key: tuple[findings.FindingType, PowerFailure]
        if (reading := _reading(coordinator, host, MAX_AGE_S)) is None:
            key = findings.BMC_NOT_CHECKED, ""
        elif reading.failure:
            key = findings.BMC_FAILED, reading.failure
        elif not reading.trusted:
            key = findings.BMC_MISMATCH if reading.identity == "differs" else findings.BMC_UNVERIFIED, ""
        else:
            continue
        groups.setdefault(key, {})[host.name] = reading.message if reading else ""
    for (declared, failure), messages in groups.items():
        yield _bmc_finding(declared, failure, messages)


def _bmc_finding(declared: findings.FindingType, failure: PowerFailure, messages: dict[str, str]) -> Finding:
    """Return the finding for hosts whose BMCs have the same fault. `messages` has the error text of each host."""
    names = tuple(messages)
    message = declared.summary
    if declared is findings.BMC_NOT_CHECKED:
        message += f" within {CHECK_S:.0f} s"
    if len(names) > 1:
        message = f"{format_names(names)}: {message}"
    detail = "\n".join(f"{name}: {messages[name]}" for name in names[:3] if messages[name])

    todo = declared.fixes
    if declared is findings.BMC_UNVERIFIED:
        todo = fixes.hinted(switch.HINTS["identity"])
    elif declared is findings.BMC_FAILED:
        todo = fixes.hinted(switch.HINTS[failure])
    if failure == "login":
        todo += (fixes.inspect("kfctl", "node", "power", "status", names[0], shows="logs in again now"),)
    severity = "warning" if failure == "timeout" else declared.severity
    return declared.report(message, detail, fixes=todo, hosts=names, severity=severity, subject=failure)


def _of_settings(coordinator: Coordinator) -> Iterator[Finding]:
    """Report what unattended fencing cannot do in this cluster."""
    record = coordinator.records.cluster()
    if record is None or not record.cluster.fencing.enabled:
        return
    if names := tuple(host.name for host in coordinator.hosts.members() if host.bmc is None):
        what = f"fencing is enabled, but {len(names)} host(s) have no BMC"
        why = f"{format_names(names)} cannot be fenced or powered on unattended"
        yield findings.BMC_MISSING.report(what, why, fixes=fixes.hinted(switch.HINTS["no-bmc"]), hosts=names)
    if coordinator.store_kind != "etcd":
        what = f"nothing can fence or power on the only coordinator's host, {coordinator.records.settings().address}"
        why = "while that host is off, no other host is fenced or powered on either"
        yield findings.COORDINATOR_NOT_POWERED.report(what, why)
