"""Follow a host that came back with another address, and finish every change of an address.

This is not an operation, because any operation, such as a reboot, may be waiting for the host.
"""

import contextlib
from functools import partial
from typing import NamedTuple

from kubefort.errors import Refused
from kubefort.kubeadm.names import COORDINATOR_ADDRESS
from kubefort.model.access import AuditEntry
from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core.clients.kubernetes.client import ApiError
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.core.util import mappings
from kubefort_coordinator.lifecycle.address_changes import host_addresses
from kubefort_coordinator.lifecycle.address_changes.phases import announce, has_dropped_previous_addresses
from kubefort_coordinator.lifecycle.replication.memory import ReplicationMemory

CONFIRM_S = 20.0
"""Seconds for which a new address must be seen, to rule out a network that is still being configured."""
FOLLOWED_PER_STEP = 10
"""Hosts whose address one step changes. Each takes time in proportion to the fleet, and after a power loss every host
may have a new address."""


class HostAddresses(Controller):
    name = "host-addresses"
    delay_s = interval_s = 5.0

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        self._address_on_node: dict[str, str] = {}

    async def check(self) -> None:
        await step(self._coordinator)
        self.start("nodes", partial(annotate_nodes, self._coordinator, self._address_on_node))

    def forget(self) -> None:
        for host in self._coordinator.hosts.members():
            self._coordinator.timers.reset("new-address", host.name)


class _NewAddress(NamedTuple):
    """A new address of a host, and for how long it has been seen."""

    host: HostRecord
    address: str
    seen_for_s: float


def _priority(change: _NewAddress) -> tuple[bool, float, str]:
    """Sort control-plane hosts first, and then the hosts that have waited longest."""
    is_worker = change.host.role != CONTROL_PLANE
    return is_worker, -change.seen_for_s, change.host.name


async def step(coordinator: Coordinator) -> None:
    """Record the new addresses that hosts have had for CONFIRM_S, and pass finished changes on to etcd and the API.

    Raises Unavailable if etcd or the API cannot be updated yet.
    """
    record = coordinator.records.cluster()
    if record is None or not record.bootstrapped or record.unconfirmed:
        return
    confirmed = []
    for host in coordinator.hosts.members():
        address = host_addresses.detect_new_address(coordinator, host)
        seen_for_s = coordinator.timers.elapsed("new-address", host.name, active=address is not None)
        if address is not None and seen_for_s >= CONFIRM_S:
            confirmed.append(_NewAddress(host, address, seen_for_s))
        elif host.left_behind and host_addresses.is_routable(coordinator, host):
            # The host missed a relocation of the cluster, but is back with its recorded address.
            coordinator.publisher.update_host(host.name, left_behind=False)
    confirmed.sort(key=_priority)
    for change in confirmed[:FOLLOWED_PER_STEP]:
        _follow(coordinator, coordinator.records.require_host(change.host.name), change.address)
    hosts = coordinator.records.hosts()
    if any(host.awaits_peer_url or has_dropped_previous_addresses(coordinator, host) for host in hosts):
        await announce(coordinator)


async def annotate_nodes(coordinator: Coordinator, address_on_node: dict[str, str]) -> None:
    """Put the coordinator's address on the Nodes of disconnected hosts, whose agents look for it there.

    The coordinator may have a new address, or run on a host that joined while the disconnected one was away.
    `address_on_node` remembers, by host name, what earlier calls have written. Raises Unavailable.
    """
    settings = coordinator.records.settings()
    address = _unrecorded_own_address(coordinator) or settings.address
    members = coordinator.hosts.members()
    mappings.keep_only({host.name for host in members}, address_on_node)
    for host in members:
        may_know_only_an_old_address = host.joined or settings.moved
        if not may_know_only_an_old_address:
            continue
        is_annotated = address_on_node.get(host.name) == address
        if not is_annotated and coordinator.sessions.is_overdue(host.name):
            patch = {"metadata": {"annotations": {COORDINATOR_ADDRESS: address}}}
            with contextlib.suppress(ApiError):  # the Node was deleted
                await coordinator.kubernetes().patch_node(host.name, patch)
            address_on_node[host.name] = address


def _unrecorded_own_address(coordinator: Coordinator) -> str | None:
    """Return the new address of the coordinator's host while the records still have the old one, otherwise None.

    If it was another host's address, it cannot be recorded until that host has connected and reported its own.
    """
    for host in coordinator.hosts.control_planes():
        if host_addresses.connects_locally(coordinator, host.name):
            return host_addresses.detect_new_address(coordinator, host)
    return None


def _follow(coordinator: Coordinator, host: HostRecord, address: str) -> None:
    """Record a host's new address, or raise a warning event if the cluster cannot use it."""
    coordinator.timers.reset("new-address", host.name)
    if coordinator.hosts.is_paused(host.name) or coordinator.terms.blocker(host.name):
        return
    try:
        moved = [host_addresses.with_address(coordinator, host, address)]
        cluster = host_addresses.settings_after(coordinator, moved)
        host_addresses.require_vip_nearby(coordinator, host)
        host_addresses.check(coordinator, moved, cluster)
    except Refused as error:
        coordinator.events.warn_rarely(host.name, "AddressRefused", error.message)
        if coordinator.store_kind == "etcd" and host_addresses.connects_locally(coordinator, host.name):
            # kfctl looks for the leader only at the recorded addresses, so another coordinator must lead.
            coordinator.memory(ReplicationMemory).resign.set()
        return
    host_addresses.move(coordinator, moved, cluster)
    details = {"host": host.name, "old": host.address, "new": address}
    entry = AuditEntry(coordinator.clock(), user="scheduler", action="SetAddress", outcome="succeeded", details=details)
    coordinator.audit.record(entry)
