"""Follow a host that came back with another address, and finish every change of an address.

This is not an operation, because any operation, such as a reboot, may be waiting for the host.
"""

from __future__ import annotations

import contextlib
from functools import partial

from kubefort.errors import Refused
from kubefort.kubeadm.names import COORDINATOR_ADDRESS
from kubefort.model.access import AuditEntry
from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core.clients.kubernetes.client import ApiError
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.address_changes import host_addresses
from kubefort_coordinator.features.address_changes.phases import announce, has_left

CONFIRM_S = 20.0
"""Seconds for which the evidence must last, to rule out a network that is still being configured."""
FOLLOWED_PER_STEP = 10
"""Each takes time in proportion to the fleet, and after a power loss every host may have a new address."""


class HostAddresses(Controller):
    name = "host-addresses"
    delay_s = interval_s = 5.0

    def __init__(self, coordinator: Coordinator, runner: Runner) -> None:
        super().__init__(coordinator, runner)
        self._told: dict[str, str] = {}

    async def check(self) -> None:
        await step(self._coordinator)
        self.start("nodes", partial(tell_nodes, self._coordinator, self._told))

    def forget(self) -> None:
        for host in self._coordinator.hosts.members():
            self._coordinator.timers.reset("new-address", host.name)


async def step(coordinator: Coordinator) -> None:
    """Follow each host whose new address is evident. Raises Unavailable if etcd or the API cannot be told yet."""
    record = coordinator.records.cluster()
    if record is None or not record.bootstrapped or record.unconfirmed:
        return
    due = []
    for host in coordinator.hosts.members():
        address = host_addresses.evident(coordinator, host)
        if (waited := coordinator.timers.elapsed("new-address", host.name, active=bool(address))) >= CONFIRM_S:
            due.append((host.role != CONTROL_PLANE, -waited, host.name, address))
        elif host.left_behind and host_addresses.is_routable(coordinator, host):
            coordinator.publisher.update_host(host.name, left_behind=False)
    for *_, name, address in sorted(due)[:FOLLOWED_PER_STEP]:
        _follow(coordinator, coordinator.records.require_host(name), address)
    if any(has_left(coordinator, host) for host in coordinator.records.hosts()):
        await announce(coordinator)


async def tell_nodes(coordinator: Coordinator, told: dict[str, str]) -> None:
    """Put the coordinator's address on the Nodes of disconnected hosts, whose agents look for it there.

    The coordinator may have a new address, or run on a host that joined while the other was away.
    `told` remembers host → the address on its Node. Raises Unavailable.
    """
    settings = coordinator.records.settings()
    for host in (member for member in coordinator.hosts.members() if member.joined or settings.moved):
        if told.get(host.name) != settings.address and coordinator.sessions.is_overdue(host.name):
            patch = {"metadata": {"annotations": {COORDINATOR_ADDRESS: settings.address}}}
            with contextlib.suppress(ApiError):  # the Node was deleted
                await coordinator.kubernetes().patch_node(host.name, patch)
            told[host.name] = settings.address


def _follow(coordinator: Coordinator, host: HostRecord, address: str) -> None:
    coordinator.timers.reset("new-address", host.name)
    if coordinator.hosts.is_paused(host.name) or coordinator.terms.blocker(host.name):
        return
    try:
        moved = [host_addresses.at(coordinator, host, address)]
        cluster = host_addresses.settings_after(coordinator, moved)
        host_addresses.require_vip_nearby(coordinator, host)
        host_addresses.check(coordinator, moved, cluster)
    except Refused as error:
        coordinator.events.warn_rarely(host.name, "AddressRefused", error.message)
        return
    host_addresses.move(coordinator, moved, cluster)
    details = {"host": host.name, "old": host.address, "new": address}
    coordinator.audit.record(AuditEntry(coordinator.clock(), "scheduler", "SetAddress", "succeeded", "", details))
