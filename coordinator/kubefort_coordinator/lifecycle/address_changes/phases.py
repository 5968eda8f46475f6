"""Make what is stored inside the cluster follow the new addresses of hosts; see `host_addresses`."""

import asyncio
from dataclasses import dataclass, field
from typing import ClassVar

import msgspec
from kubefort.errors import Unavailable
from kubefort.kubeadm.addresses import canonical, split_endpoint
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names

from kubefort_coordinator.core.clients.kubernetes.client import readiness
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait, wait_concurrently
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.address_changes import peer_urls
from kubefort_coordinator.lifecycle.hosts import host_health
from kubefort_coordinator.lifecycle.objects.phases import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.lifecycle.rollout.batch_phase import BatchPhase
from kubefort_coordinator.lifecycle.rollout.restart import now


def has_dropped_previous_addresses(coordinator: Coordinator, host: HostRecord) -> bool:
    """Return whether a host has previous addresses, and reports that none of them is assigned any more."""
    facts = coordinator.sessions.facts_of(host.name)
    if facts is None or not host.previous_addresses:
        return False
    return set(facts.addresses).isdisjoint(host.previous_addresses)


@dataclass
class _AnnounceMemory:
    """The controller and an operation may both call `announce`. Its checks hold only if they take turns."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


async def announce(coordinator: Coordinator) -> str | None:
    """Update etcd's peer URLs and the endpoint in the API objects, then forget the addresses that hosts have dropped.

    Members that have taken each other's addresses need several calls. Until the last one, return text that completes
    "waiting for ...". Raises Unavailable while etcd has no quorum.
    """
    async with coordinator.memory(_AnnounceMemory).lock:
        moved = [host for host in coordinator.records.hosts() if host.previous_addresses or host.awaits_peer_url]
        if any(host.awaits_peer_url for host in moved):
            if blocker := await peer_urls.exchange_blocker(coordinator):
                return blocker
        step = peer_urls.PeerUrlStep()
        if any(host.etcd is not None for host in moved):
            step = await peer_urls.take_step(coordinator)

        record = coordinator.records.require_cluster()
        endpoint_address = canonical(split_endpoint(record.cluster.endpoint)[0])
        if any(host.address == endpoint_address for host in moved):
            if record.upgrade is not None and not record.upgrade.done:
                return None  # only the upgrade knows which version of the objects is due
            await ApplyObjects(is_repair=True).run(coordinator)
            await ApplyCoreComponents(is_repair=True).run(coordinator)
        _record_step(coordinator, moved, step)
    return f"etcd to list {format_names(sorted(step.waiting))} at the new address" if step.waiting else None


def _record_step(coordinator: Coordinator, moved: list[HostRecord], step: peer_urls.PeerUrlStep) -> None:
    """Forget what etcd no longer needs. `moved` has the records from before the step."""
    taken_addresses = {host.address for host in moved if host.awaits_peer_url}
    has_restarted_a_member = False
    for host in moved:
        # The host may have been removed, or have moved again, during the step.
        current = coordinator.records.host(host.name)
        if current is None or current.address != host.address:
            continue
        if current.awaits_peer_url and host.name not in step.waiting:
            coordinator.publisher.update_host(host.name, awaits_peer_url=False)
        if host.name in step.listed_at_previous or not has_dropped_previous_addresses(coordinator, current):
            continue
        hands_over_address = not taken_addresses.isdisjoint(current.previous_addresses)
        if hands_over_address and has_restarted_a_member:
            continue  # one member at a time
        _forget_previous_addresses(coordinator, current, restart_etcd=hands_over_address)
        has_restarted_a_member = has_restarted_a_member or hands_over_address


def _forget_previous_addresses(coordinator: Coordinator, host: HostRecord, *, restart_etcd: bool) -> None:
    """Drop the previous addresses, and restart a kubelet that may have connected from one.

    It would otherwise wait on the dead connection until its node is NotReady.

    `restart_etcd` closes the redirected connections to the member. Its peers keep them in a pool, by address, and
    would use them for the member that has this address next.
    """
    remaining = tuple(address for address in host.facts.addresses if address not in host.previous_addresses)
    restarts = dict(host.restarts)
    if remaining != host.facts.addresses:
        restarts["kubelet"] = now(coordinator)
    if restart_etcd:
        restarts["etcd"] = now(coordinator)
    facts = msgspec.structs.replace(host.facts, addresses=remaining)
    coordinator.publisher.update_host(host.name, previous_addresses=(), facts=facts, restarts=restarts)


@dataclass(frozen=True)
class AnnounceAddresses(Phase):
    """Run `announce` until it succeeds. `hosts` are the hosts that it may be waiting for."""

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "announce-addresses"
    deadline: ClassVar[float] = 3600.0  # a person may have to sign certificates

    @property
    def title(self) -> str:
        return f"Restart the control plane on {format_names(self.hosts)} and update the etcd membership"

    async def run(self, coordinator: Coordinator) -> Outcome:
        for name in self.hosts:
            if blocker := coordinator.terms.blocker(name):
                return Wait(blocker)
        try:
            blocker = await announce(coordinator)
        except Unavailable as error:
            # Report what a host is still doing, if anything, in place of the error.
            for name in self.hosts:
                if host_wait := host_health.not_converged(coordinator, name):
                    return Wait(host_wait, 1.0)
            return Wait(error.message, 1.0)
        return Wait(blocker, 1.0) if blocker else DONE


@dataclass(frozen=True)
class WaitForAddresses(BatchPhase):
    """Wait until hosts are healthy, their nodes have the new addresses, and the other hosts have routes to them."""

    finished: set[str] = field(default_factory=set, init=False, compare=False, repr=False)
    name: ClassVar[str] = "wait-for-addresses"
    deadline: ClassVar[float] = AnnounceAddresses.deadline

    @property
    def title(self) -> str:
        return f"Wait for {format_names(self.hosts)} to be healthy at the new address"

    async def run(self, coordinator: Coordinator) -> Outcome:
        outcome = await wait_concurrently(
            self.hosts, lambda name: _new_address_blocker(coordinator, name), self.finished, retry_after=1.0
        )
        notes = []
        for name in self.hosts:
            host = coordinator.records.require_host(name)
            if host.previous_addresses and not has_dropped_previous_addresses(coordinator, host):
                notes.append(f"{', '.join(host.previous_addresses)} still on {host.name}, which you can now remove")
        return Done("\n".join(notes)) if isinstance(outcome, Done) else outcome


async def _new_address_blocker(coordinator: Coordinator, name: str) -> str | None:
    """Return text that completes "waiting for ...", or None once the host works at its new address."""
    host = coordinator.records.require_host(name)
    if blocker := host_health.health_blocker(coordinator, name):
        return blocker
    if host.role == CONTROL_PLANE:
        component = "kube-apiserver" if host.etcd is None else "etcd"
        if blocker := await host_health.started_blocker(coordinator, name, component):
            return blocker

    node = await coordinator.kubernetes().get("Node", name) or {}
    status = node.get("status") or {}
    node_addresses = [entry.get("address") for entry in status.get("addresses") or ()]
    if host.address not in node_addresses:
        return f"node {name} to report the address {host.address}"
    is_ready, reason = readiness(node)
    if not is_ready:
        return f"node {name} to be Ready ({reason})"
    return coordinator.routes.not_confirmed(name)
