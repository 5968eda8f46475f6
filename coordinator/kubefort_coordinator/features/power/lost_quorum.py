"""Power on control-plane hosts without a leader: while most of them are off, etcd can elect none.

A replica that is only cut off must not undo what a leader does, such as a fence. So this acts only if the BMCs
confirm that too few members have power for any leader to exist. Nothing is journalled, and nothing is switched off.

An operator switches hung members off before a restore. So a host is powered on only after a loss of power: its BMC was
unreachable, or this host has booted since the last leader, and the BMC has not shown the host on since.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from kubefort.errors import KubefortError
from kubefort.model.hosts.coordinators import Coordinators
from kubefort.model.settings.power import PowerReading
from kubefort.system import files, log

from kubefort_coordinator.core.clients.etcd.quorum import quorum
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.pki.keystore import Pki
from kubefort_coordinator.core.state import audit
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.core.state.store import Store
from kubefort_coordinator.core.state.store.sqlite import copy_database
from kubefort_coordinator.features.backups import backup_file
from kubefort_coordinator.features.power import guards, outage, switch
from kubefort_coordinator.features.power.bmc.call import PowerError
from kubefort_coordinator.features.power.evidence import switched_off

LOG = log.get("election")
INTERVAL_S = 20.0
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
NO_OUTAGE = "no-outage"
"""A file that exists while etcd lacks its quorum for another reason than an outage, so that a reboot proves none."""


class ReplicaAccess(Protocol):
    """What this module needs of features.replication.replica.Replica."""

    @property
    def store(self) -> Store: ...
    @property
    def config(self) -> Coordinators: ...
    @property
    def in_thread(self) -> Callable[[Callable[[], None]], Awaitable[None]]: ...
    def require_no_competing_leader(self, timeout: float) -> None: ...
    def catch_up_without_quorum(self) -> None: ...


@dataclass
class LostQuorum:
    """Reads the BMCs of the etcd members while this coordinator cannot take part in an election."""

    directory: Path
    _due: float | None = None
    _has_worked: bool = False
    _lost_power: dict[str, bool] = field(default_factory=dict)  # host → whether that would explain why it is off
    _kept_off: set[str] = field(default_factory=set)  # the hosts that were seen off without such a reason
    _next_login: dict[str, float] = field(default_factory=dict)

    def reset(self) -> None:
        """Note that etcd works."""
        if self._due is not None or not self._has_worked:
            with contextlib.suppress(OSError):
                (self.directory / NO_OUTAGE).unlink()
        self._due = None
        self._has_worked = True
        self._lost_power = {}
        self._kept_off = set()

    async def power_on_if_due(self, replica: ReplicaAccess) -> None:
        """Power on the members that are off, if an attempt is due. The replica must be closed afterwards."""
        self._due = self._due or time.monotonic() + INTERVAL_S
        if time.monotonic() < self._due:
            return
        try:
            if off := await self._off_majority(replica):
                # Another coordinator may have taken over, or an operator's last "off" may have reached only etcd.
                await replica.in_thread(lambda: replica.require_no_competing_leader(1.0))
                await replica.in_thread(replica.catch_up_without_quorum)
                records = Records(replica.store)
                hosts = [member for member in _members(records) if member.name in off and self._may_start(member)]
                await asyncio.gather(*(self._power_on(records, host) for host in hosts))
        finally:
            self._due = time.monotonic() + INTERVAL_S

    async def _off_majority(self, replica: ReplicaAccess) -> set[str]:
        """Return the members that are off, if the rest cannot have quorum."""
        records = Records(replica.store)
        members = _members(records)
        pki = Pki(self.directory)
        others = [member for member in members if member.address != replica.config.address]
        if members and not self._lost_power:
            own = next((member.name for member in members if member not in others), "")
            self._lost_power = dict.fromkeys((each.name for each in others), self._is_outage(records, own))
        others = [each for each in others if self._next_login.get(each.name, 0.0) <= time.monotonic()]
        off = set()
        readings = await asyncio.gather(*(switch.ask_without_leader(records, pki, each, "read") for each in others))
        for host, reading in zip(others, readings, strict=True):
            if reading.failure == "unreachable":
                self._lost_power[host.name] = host.name not in self._kept_off
            elif reading.failure == "login":
                self._next_login[host.name] = time.monotonic() + switch.LOGIN_RETRY_S
            elif reading.host_state == "off":
                off.add(host.name)
                self._kept_off |= set() if self._lost_power.get(host.name) else {host.name}
            elif reading.host_state == "on":
                self._lost_power[host.name] = False
                self._kept_off.discard(host.name)
        if members and not any(map(self._may_start, members)) and not (self.directory / NO_OUTAGE).exists():
            with contextlib.suppress(OSError, KubefortError):
                await asyncio.to_thread(files.write, self.directory / NO_OUTAGE, "", 0o600)
        return off if len(members) - len(off) < quorum(len(members)) else set()

    def _is_outage(self, records: Records, own: str) -> bool:
        """Return whether etcd worked until this coordinator's host went down."""
        if self._has_worked or (self.directory / NO_OUTAGE).exists() or not BOOT_ID.exists():
            return False
        return outage.has_booted(records, own, BOOT_ID.read_text().strip())

    def _may_start(self, host: HostRecord) -> bool:
        record = host.power
        if switched_off(host, time.time()) or record.held_off or host.leaving or host.reboot.step == "updating":
            return False
        has_pods = record.fence is not None and not record.fence.pods_gone
        return not has_pods and self._lost_power.get(host.name, False)

    async def _power_on(self, records: Records, host: HostRecord) -> None:
        try:
            with audit.local_command(self.directory, "PowerOn", host=host.name):
                reading = await switch.ask_without_leader(records, Pki(self.directory), host, "on")
                if reading.failure:
                    raise PowerError(reading.failure, reading.message)
        except KubefortError as error:
            LOG.warning("cannot power on a control-plane host", host=host.name, error=error.message)
        else:
            self._lost_power[host.name] = False
            LOG.warning("powered on a control-plane host, because etcd has no quorum without it", host=host.name)


def _members(records: Records) -> list[HostRecord]:
    """Return the hosts of the etcd members, or nothing if the coordinator must not act unattended."""
    record = records.cluster()
    if record is None or record.unconfirmed or not record.cluster.fencing.enabled:
        return []
    return [host for host in records.control_plane_hosts() if host.etcd is not None]


async def local_power(state_dir: Path, name: str, *, on: bool, force: bool) -> PowerReading:
    """Return what a host's BMC reports, and then power the host on if `on` is set. Uses a copy of the state."""
    with (
        backup_file.opened(state_dir, copy_database(backup_file.database(state_dir))) as store,
        contextlib.closing(Coordinator(state_dir, store)) as coordinator,
    ):
        host = coordinator.records.require_host(name)
        if not on:
            return await guards.require_reading(coordinator, host, "status")
        if host.power.fence and not host.power.fence.pods_gone and not force:
            raise guards.still_fencing(name, "its pods cannot be listed without a leader")
        with audit.local_command(state_dir, "PowerOn", host=name):
            return await switch.switch(coordinator, host, on=True)
