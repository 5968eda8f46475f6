"""Power on control-plane hosts without a leader: while most of them are off, etcd can elect none.

A replica that is only cut off must not undo what a leader does, such as a fence. So this acts only if the BMCs
confirm that too few members have power for any leader to exist. Nothing is journalled, and nothing is switched off.

An operator switches hung members off before a restore. So a host is powered on only after a loss of power: its BMC was
unreachable, or this host has booted since the last leader, and the BMC has not shown the host on since.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.model.settings.power import PowerReading
from kubefort.system import file_status, files, log

from kubefort_coordinator.core.clients.etcd.quorum import quorum
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.hooks import Absence, ReplicaAccess
from kubefort_coordinator.core.pki.keystore import Pki
from kubefort_coordinator.core.state import audit
from kubefort_coordinator.core.state.records import opening
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.core.state.store.sqlite import copy_database
from kubefort_coordinator.features.power import guards, outage, switch
from kubefort_coordinator.features.power.bmc.call import PowerError
from kubefort_coordinator.features.power.evidence import switched_off
from kubefort_coordinator.features.power.records import POWER_RECORD
from kubefort_coordinator.lifecycle.backups import backup_file

LOG = log.get("election")
INTERVAL_S = 20.0
LEADER_CHECK_TIMEOUT_S = 1.0
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
NO_OUTAGE = "no-outage"
"""A file that exists while etcd lacks its quorum for another reason than an outage, so that a reboot proves none."""


@dataclass
class LostQuorum:
    """Reads the BMCs of the etcd members while this coordinator cannot take part in an election.

    Attributes:
        _next_attempt_at: When to read the BMCs next, in monotonic seconds, or None while etcd works.
        _has_worked: Whether etcd has worked since this coordinator started.
        _lost_power: Host → whether a loss of power would explain why it is off.
        _kept_off: The hosts that were seen off without such a reason. An operator may have switched them off.
        _next_login: Host → when its BMC, which refused the login, may be asked again, in monotonic seconds.
    """

    directory: Path
    absence: Callable[[HostRecord], Absence]
    _next_attempt_at: float | None = None
    _has_worked: bool = False
    _lost_power: dict[str, bool] = field(default_factory=dict)
    _kept_off: set[str] = field(default_factory=set)
    _next_login: dict[str, float] = field(default_factory=dict)

    def reset(self) -> None:
        """Note that etcd works."""
        if self._next_attempt_at is not None or not self._has_worked:
            with contextlib.suppress(OSError):
                (self.directory / NO_OUTAGE).unlink()
        self._next_attempt_at = None
        self._has_worked = True
        self._lost_power = {}
        self._kept_off = set()

    async def run_if_due(self, replica: ReplicaAccess) -> None:
        """Power on the members that are off, if an attempt is due. The replica must be closed afterwards."""
        if self._next_attempt_at is None:
            self._next_attempt_at = time.monotonic() + INTERVAL_S
        if time.monotonic() < self._next_attempt_at:
            return
        try:
            off_hosts = await self._hosts_off_without_quorum(replica)
            if not off_hosts:
                return
            # Another coordinator may have taken over, or an operator's last "off" may have reached only etcd.
            await replica.in_thread(lambda: replica.require_no_competing_leader(LEADER_CHECK_TIMEOUT_S))
            await replica.in_thread(replica.catch_up_without_quorum)
            records = opening.read_only(replica.store)
            hosts = [host for host in _member_hosts(records) if host.name in off_hosts and self._may_start(host)]
            await asyncio.gather(*(self._power_on(records, host) for host in hosts))
        finally:
            self._next_attempt_at = time.monotonic() + INTERVAL_S

    async def _hosts_off_without_quorum(self, replica: ReplicaAccess) -> set[str]:
        """Read the BMCs. Return the etcd hosts that are off, or none if enough are left for a quorum.

        The first attempt assumes that the other hosts have lost power if this host has. The readings then correct
        `_lost_power`. If no host may be powered on, this writes the NO_OUTAGE file.
        """
        records = opening.read_only(replica.store)
        members = _member_hosts(records)
        other_hosts = [host for host in members if host.address != replica.config.address]
        is_first_attempt = not self._lost_power
        if members and is_first_attempt:
            local_hosts = [host for host in members if host.address == replica.config.address]
            is_outage = bool(local_hosts) and self._is_outage(records, local_hosts[0].name)
            self._lost_power = {host.name: is_outage for host in other_hosts}

        off_hosts = await self._read_bmcs(records, other_hosts)
        if members and not any(self._may_start(host) for host in members):
            await self._note_no_outage()

        can_have_quorum = len(members) - len(off_hosts) >= quorum(len(members))
        return set() if can_have_quorum else off_hosts

    async def _read_bmcs(self, records: Records, hosts: list[HostRecord]) -> set[str]:
        """Return the hosts that are off, and note for each host whether it has lost power."""
        pki = Pki(self.directory)
        now = time.monotonic()
        hosts_to_ask = [host for host in hosts if self._next_login.get(host.name, now) <= now]
        readings = await asyncio.gather(
            *(switch.ask_without_leader(records, pki, host, "read") for host in hosts_to_ask)
        )

        off_hosts = set()
        for host, reading in zip(hosts_to_ask, readings, strict=True):
            if reading.failure == "unreachable":
                # The BMC has no power either. That does not explain a host that was already off.
                self._lost_power[host.name] = host.name not in self._kept_off
            elif reading.failure == "login":
                self._next_login[host.name] = time.monotonic() + switch.LOGIN_RETRY_S
            elif reading.host_state == "off":
                off_hosts.add(host.name)
                if not self._lost_power.get(host.name):
                    self._kept_off.add(host.name)
            elif reading.host_state == "on":
                self._lost_power[host.name] = False
                self._kept_off.discard(host.name)
        return off_hosts

    async def _note_no_outage(self) -> None:
        """Create the NO_OUTAGE file if possible."""
        path = self.directory / NO_OUTAGE
        if not file_status.exists(path):
            with contextlib.suppress(OSError, KubefortError):
                await asyncio.to_thread(files.write, path, "", 0o600)

    def _is_outage(self, records: Records, local_host: str) -> bool:
        """Return whether etcd worked until this coordinator's host went down."""
        if self._has_worked or file_status.exists(self.directory / NO_OUTAGE) or not file_status.exists(BOOT_ID):
            return False
        return outage.has_booted(records, local_host, BOOT_ID.read_text().strip())

    def _may_start(self, host: HostRecord) -> bool:
        """Return whether the host has lost power, and nothing in its record says to leave it off."""
        record = POWER_RECORD.of(host)
        if switched_off(host, since=time.time()) or record.held_off:
            return False
        if host.leaving or self.absence(host).reboot_step == "updating":
            return False
        has_old_pods = record.fence is not None and not record.fence.pods_gone
        return not has_old_pods and self._lost_power.get(host.name, False)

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


def _member_hosts(records: Records) -> list[HostRecord]:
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
        fence = POWER_RECORD.of(host).fence
        if fence and not fence.pods_gone and not force:
            raise guards.still_fencing(name, "its pods cannot be listed without a leader")
        with audit.local_command(state_dir, "PowerOn", host=name):
            return await switch.switch(coordinator, host, on=True)
