"""Recognize a power outage by the boot of the coordinator's own host.

The leader stores the boot ID of each host that can run a coordinator. If a coordinator finds that its own host has
another one, the host has booted while no coordinator was leading.
"""

from __future__ import annotations

from kubefort.model.document import Document
from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.table import Table
from kubefort_coordinator.features.power.memory import PowerMemory


class BootRecord(Document, frozen=True):
    """The boot in which a leader last saw a host."""

    host: str
    boot_id: str


BOOT_TABLE = Table("boot", BootRecord, key=lambda each: each.host)


def has_booted(records: Records, name: str, boot_id: str) -> bool:
    """Return whether a leader has seen the host, and last saw it in another boot."""
    known = BOOT_TABLE.get(records, name)
    return bool(known and boot_id and known.boot_id != boot_id)


def record_boot(coordinator: Coordinator, name: str) -> None:
    """Store the boot that a host has just reported, and note an outage if it is the coordinator's own host."""
    records = coordinator.records
    status = coordinator.sessions.session(name).status
    if status is None or not status.boot_id:
        return
    host = records.require_host(name)
    boot = BootRecord(name, status.boot_id)
    is_own = host.address == records.settings().address
    record = records.cluster()
    if is_own and record and record.cluster.fencing.enabled and has_booted(records, name, boot.boot_id):
        coordinator.memory(PowerMemory).outage_at = coordinator.monotonic()
    if (is_own or host.role == CONTROL_PLANE) and BOOT_TABLE.get(records, name) != boot:
        BOOT_TABLE.put(records, boot)
