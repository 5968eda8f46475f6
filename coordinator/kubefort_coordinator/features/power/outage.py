"""Recognize a power outage by the boot of the coordinator's own host.

The leader stores the boot ID of each host that can run a coordinator. If a coordinator finds that its own host has
another one, the host has booted while no coordinator was leading.
"""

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


BOOT_TABLE = Table("boot", BootRecord, key=lambda boot: boot.host)


def has_booted(records: Records, name: str, boot_id: str) -> bool:
    """Return whether a leader has seen the host, and last saw it in another boot."""
    last_boot = BOOT_TABLE.get(records, name)
    if last_boot is None or not boot_id:
        return False
    return last_boot.boot_id != boot_id


def record_boot(coordinator: Coordinator, name: str) -> None:
    """Store the boot that a host has just reported, and note an outage if it is the coordinator's own host."""
    records = coordinator.records
    status = coordinator.sessions.session(name).status
    if status is None or not status.boot_id:
        return
    host = records.require_host(name)
    boot = BootRecord(name, status.boot_id)
    is_coordinator_host = host.address == records.settings().address
    record = records.cluster()
    is_fencing_enabled = record is not None and record.cluster.fencing.enabled
    if is_coordinator_host and is_fencing_enabled and has_booted(records, name, boot.boot_id):
        coordinator.memory(PowerMemory).outage_at = coordinator.monotonic()

    can_run_coordinator = is_coordinator_host or host.role == CONTROL_PLANE
    if can_run_coordinator and BOOT_TABLE.get(records, name) != boot:
        BOOT_TABLE.put(records, boot)
