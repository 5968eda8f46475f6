"""The only way to a host's BMC. A machine is switched only after the same session has shown whose it is."""

import asyncio
import contextlib

from kubefort.errors import KubefortError
from kubefort.model.settings.power import PowerFailure, PowerReading, parse_address, uuid_forms
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.pki.keystore import Pki
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.power.bmc.call import Action, BmcRequest, PowerError, call
from kubefort_coordinator.features.power.memory import PowerMemory

HINTS: dict[PowerFailure, str] = {
    "no-bmc": "set the host's `bmc` in cluster.yaml, and run `kfctl apply`",
    "unreachable": "check the host's `bmc.address`, and that every coordinator can reach it",
    "timeout": "check the load of the coordinator's host and of the BMC, and try again",
    "login": "check the host's `bmc.username` and `bmc.passwordFile`, and that the user may switch the power",
    "certificate": "set the host's `bmc.caFile` or `bmc.certificateSHA256`, and run `kfctl apply`",
    "bad-answer": "check the host's `bmc.address`, and the log of the BMC",
    "identity": "check the host's `bmc.address`; if it is right, set `bmc.systemUUID` to the UUID that the BMC "
    "reports; if it reports none, set `bmc.requireUUID: false`",
}
"""What to do about each failure."""
LOGIN_RETRY_S = 900.0
"""Seconds before a refused login is repeated unattended. Many BMCs lock an account after a few."""


async def read(coordinator: Coordinator, host: HostRecord) -> PowerReading:
    """Ask the host's BMC. Never raises: a failure is in the reading. Only its `host_state` is about the host."""
    return await _ask(coordinator, host, "read")


def last_reading(coordinator: Coordinator, host: HostRecord) -> PowerReading | None:
    """Return the newest reading of the host's current BMC since it was last switched, from memory."""
    readings = coordinator.memory(PowerMemory).readings
    if host.name not in readings:
        return None
    bmc, reading = readings[host.name]
    return reading if bmc == host.bmc else None


def refused_login(coordinator: Coordinator, host: HostRecord) -> PowerReading | None:
    """Return the newest reading if the BMC refused these credentials less than LOGIN_RETRY_S ago."""
    reading = last_reading(coordinator, host)
    if reading is None or reading.failure != "login":
        return None
    age_s = coordinator.clock() - reading.time
    return reading if 0 <= age_s < LOGIN_RETRY_S else None


async def switch(coordinator: Coordinator, host: HostRecord, *, on: bool) -> PowerReading:
    """Tell the BMC to power the host on, or to cut its power, and return the reading from just before.

    A machine that is already in that state is left alone. Only a later `read` shows that the BMC obeyed. Raises
    PowerError, also if the machine is another host's or, for "off", if that is unknown and `requireUUID` is set.
    """
    action: Action = "on" if on else "off"
    reading = await _ask(coordinator, host, action)
    if reading.failure:
        message = f"cannot power {action} {host.name}: {reading.message}"
        raise PowerError(reading.failure, message, HINTS[reading.failure])
    return reading


async def _ask(coordinator: Coordinator, host: HostRecord, action: Action) -> PowerReading:
    """Make one call to the host's BMC, after any other call to it has ended.

    A read is kept for `last_reading`. Switching discards the kept reading, which it makes outdated.
    """
    bmc = host.bmc
    address = parse_address(bmc.address) if bmc else None
    if bmc is None or address is None:
        return PowerReading(failure="no-bmc", message="the host has no BMC", time=coordinator.clock())

    memory = coordinator.memory(PowerMemory)
    # Switching does not queue behind the reads of other BMCs.
    read_slot = memory.reads if action == "read" else contextlib.nullcontext()
    bmc_lock = memory.locks.setdefault((address.host, address.port), asyncio.Lock())
    async with read_slot, bmc_lock:
        if action != "read":
            # What the records say about this switch must survive a crash before the power changes.
            await coordinator.records.store.durable()
            memory.readings.pop(host.name, None)
        asked_at = coordinator.clock()
        reading = await ask_without_leader(coordinator.records, coordinator.pki, host, action)
        reading = replace(reading, time=asked_at)
        if reading.message:
            reading = replace(reading, message=f"BMC {bmc.address}: {reading.message}")
        if action == "read":
            memory.readings[host.name] = (bmc, reading)
        return reading


async def ask_without_leader(records: Records, pki: Pki, host: HostRecord, action: Action) -> PowerReading:
    """Make one call, and return what the BMC reported before it switched. A leader uses `read` and `switch`."""
    bmc = host.bmc
    if bmc is None:
        return PowerReading(failure="no-bmc", message="the host has no BMC")
    try:
        password = pki.stored_file(bmc.password_file).rstrip(b"\r\n")
        ca = pki.stored_file(bmc.ca_file) if bmc.ca_file else b""
    except KubefortError, OSError:
        return PowerReading(failure="login", message="the coordinator does not have its password or CA file")
    host_uuids = uuid_forms(host.facts.product_uuid)
    other_uuids = {record.facts.product_uuid.lower() for record in records.hosts() if record.name != host.name}
    has_unique_uuid = bool(host_uuids) and host_uuids.isdisjoint(other_uuids)
    if has_unique_uuid and not bmc.system_uuid:
        return await call(BmcRequest(bmc, password, ca, uuid=host.facts.product_uuid, action=action))
    # The host's own UUID is not used. Those of the other hosts can still show that the BMC is a wrong one.
    return await call(BmcRequest(bmc, password, ca, action=action, others=tuple(other_uuids - host_uuids)))


def record_uuid(coordinator: Coordinator, name: str) -> None:
    """Store the system UUID that a host with a BMC now reports: its disks may have moved to another machine."""
    host = coordinator.records.require_host(name)
    status = coordinator.sessions.session(name).status
    if host.bmc is None or status is None:
        return
    uuid = status.facts.product_uuid
    if uuid and uuid != host.facts.product_uuid:
        coordinator.publisher.update_host(name, facts=replace(host.facts, product_uuid=uuid))
        coordinator.memory(PowerMemory).readings.pop(name, None)
