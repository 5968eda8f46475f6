"""Free space in a full etcd without a leader: etcd grants no lease while it is full, so none can be elected.

Nothing is journalled and no lock is held. Every step can be repeated, and changes neither Kubernetes objects nor the
coordinator state. The coordinators take turns. Each defragments the member on its own host, because it knows the free
space only there, and any member whose coordinator is down. The last one clears the alarm.
If the current objects leave no headroom, the alarm stays until an operator runs `kfctl etcd defrag --quota`.
"""

import asyncio
import shutil
import time
from dataclasses import dataclass, field

from kubefort.errors import Unavailable
from kubefort.model.hosts.coordinators import Coordinators
from kubefort.system import file_status, log, paths
from kubefort.system.retry import within

from kubefort_coordinator.core.clients.etcd.client import EtcdClient
from kubefort_coordinator.core.engine.phase import Wait
from kubefort_coordinator.core.state.records import opening
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.lifecycle.etcd_repair import defragment_phases as steps
from kubefort_coordinator.lifecycle.replication.replica import Replica

LOG = log.get("election")
TURN_S = 20.0
"""Seconds between the attempts of two coordinators."""
PROBE_S = 3.0
REPEAT_S = 3600.0
"""Seconds after which members are defragmented again although no key has changed. A compaction may have been late."""


@dataclass
class FullEtcd:
    """Checks for the NOSPACE alarm while this coordinator cannot take part in an election."""

    _due: float | None = None
    """When the next attempt is due, in monotonic seconds, or None while etcd works."""
    _revision: int | None = None
    _revision_noted_at: float = 0.0
    _defragmented: set[int] = field(default_factory=set)
    """The IDs of the members that this coordinator has defragmented while etcd was at `_revision`."""

    def reset(self) -> None:
        """Note that etcd works."""
        self._due = None

    async def repair_if_due(self, replica: Replica) -> None:
        """Free space if an attempt is due and etcd is full. Raises KubefortError if etcd does not respond."""
        config = replica.initial_config
        record = opening.read_only(replica.store).cluster()
        if record is None or record.cluster.external_etcd:
            return
        if self._due is None:
            # The coordinators make their attempts in the order of their addresses.
            earlier_coordinators = [address for address in config.addresses if address < config.address]
            self._due = time.monotonic() + TURN_S * len(earlier_coordinators)
        if time.monotonic() < self._due:
            return
        try:
            async with EtcdClient(*replica.access()) as etcd:
                if await etcd.full_members():
                    self._note_revision(await etcd.revision())
                    repair = _free_space(etcd, opening.read_only(replica.store), config, self._defragmented)
                    event_message = await within(steps.DefragmentEtcd.deadline, repair)
                    if event_message:  # only a leader can record an event
                        await replica.in_thread(lambda: replica.leave_note(event_message))
        except TimeoutError as error:
            raise Unavailable("etcd is full, and defragmenting it timed out") from error
        finally:
            self._due = time.monotonic() + TURN_S * len(config.addresses)

    def _note_revision(self, revision: int) -> None:
        """Let members be defragmented again once keys have changed, or after REPEAT_S. Until then, it is futile."""
        now = time.monotonic()
        if revision != self._revision or now - self._revision_noted_at >= REPEAT_S:
            self._revision = revision
            self._revision_noted_at = now
            self._defragmented.clear()


async def _is_down(address: str) -> bool:
    """Return whether a host refuses connections to the one port that a follower serves. A firewall proves nothing."""
    try:
        _, writer = await within(PROBE_S, asyncio.open_connection(address, paths.METRICS_PORT))
    except (OSError, TimeoutError) as error:
        return isinstance(error, ConnectionRefusedError)
    writer.close()
    return False


async def _free_space(etcd: EtcdClient, records: Records, config: Coordinators, defragmented: set[int]) -> str | None:
    """Compact etcd, and defragment the members that no other coordinator will, except those already `defragmented`.

    If no member is left then, clear the alarm and return the message for the event EtcdNoSpace. Otherwise return None.
    """
    names_by_address = {host.address: host.name for host in records.control_plane_hosts()}
    this_host = names_by_address.pop(config.address, None)
    free_bytes = {}
    if this_host is not None and file_status.exists(paths.ETCD_DATA):
        usage = await asyncio.to_thread(shutil.disk_usage, paths.ETCD_DATA)
        free_bytes[this_host] = usage.free
    left_to_others = []
    for address, name in names_by_address.items():
        if address in config.addresses and not await _is_down(address):
            left_to_others.append(name)

    if not defragmented:
        LOG.warning("freeing space in etcd", reason=await steps.no_space_message(etcd))
    await etcd.compact(steps.TIMEOUT_S)
    while True:
        outcome = await steps.defragment_next(etcd, records, free_bytes, defragmented, left_to_others)
        if not isinstance(outcome, Wait):
            break
        LOG.info("defragmenting etcd", waiting_for=outcome.what)
        await asyncio.sleep(outcome.retry_after)
    only_members_of_others_remain = outcome is None
    if only_members_of_others_remain:
        LOG.warning("etcd stays full until the other coordinators have defragmented their members")
        return None
    # Without headroom, a new leader would soon lose its lease again, and every agent would reconnect each time.
    await steps.clear_alarm(etcd, records, with_headroom=True)
    return await steps.no_space_message(etcd)
