"""Make what is stored inside the cluster follow the new addresses of hosts; see `host_addresses`."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

import msgspec
from kubefort.errors import Unavailable
from kubefort.kubeadm.addresses import canonical, split_endpoint
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names

from kubefort_coordinator.core.checks import host_health
from kubefort_coordinator.core.checks.etcd_members import member_of, peer_url
from kubefort_coordinator.core.clients.kubernetes.client import readiness
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, BatchPhase, Done, Outcome, Phase, Wait, wait_concurrently
from kubefort_coordinator.core.phases.objects import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.core.phases.restart import now
from kubefort_coordinator.core.state.records.documents import HostRecord


def has_left(coordinator: Coordinator, host: HostRecord) -> bool:
    """Return whether a host has previous addresses, and reports that none of them is assigned any more."""
    facts = coordinator.sessions.facts_of(host.name)
    return (
        bool(host.previous_addresses) and facts is not None and set(facts.addresses).isdisjoint(host.previous_addresses)
    )


async def announce(coordinator: Coordinator) -> None:
    """Give etcd the new peer URLs and the API objects a moved endpoint, and forget the addresses that hosts have left.

    Raises Unavailable while etcd has no quorum.
    """
    moved = [host for host in coordinator.records.hosts() if host.previous_addresses]
    record = coordinator.records.require_cluster()
    if any(host.etcd is not None for host in moved):
        async with coordinator.etcd() as etcd:
            members = await etcd.members()
            for host in moved:
                if (member := member_of(members, host)) is not None and member.peer_urls != (peer_url(host),):
                    await etcd.set_peer_url(member.id, peer_url(host))
    if canonical(split_endpoint(record.cluster.endpoint)[0]) in [host.address for host in moved]:
        if record.upgrade is not None and not record.upgrade.done:
            return  # only the upgrade knows which version of the objects is due
        await ApplyObjects(is_repair=True).run(coordinator)
        await ApplyCoreComponents(is_repair=True).run(coordinator)
    for host in moved:
        current = coordinator.records.host(host.name)
        if current is not None and current.address == host.address and has_left(coordinator, current):
            _forget(coordinator, current)


def _forget(coordinator: Coordinator, host: HostRecord) -> None:
    """Drop the previous addresses, and restart a kubelet that may have connected from one.

    It would otherwise wait on the dead connection until its node is NotReady.
    """
    own = tuple(address for address in host.facts.addresses if address not in host.previous_addresses)
    restarts = host.restarts if own == host.facts.addresses else {**host.restarts, "kubelet": now(coordinator)}
    facts = msgspec.structs.replace(host.facts, addresses=own)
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
        if blocker := next(filter(None, map(coordinator.terms.blocker, self.hosts)), ""):
            return Wait(blocker)
        try:
            await announce(coordinator)
        except Unavailable as error:
            waits = (host_health.not_converged(coordinator, name) for name in self.hosts)
            return Wait(next(filter(None, waits), error.message), 1.0)
        return DONE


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
        outcome = await wait_concurrently(self.hosts, lambda name: _not_arrived(coordinator, name), self.finished, 1.0)
        hosts = map(coordinator.records.require_host, self.hosts)
        kept = [host for host in hosts if host.previous_addresses and not has_left(coordinator, host)]
        notes = (
            f"{', '.join(host.previous_addresses)} still on {host.name}, which you can now remove" for host in kept
        )
        return Done("\n".join(notes)) if isinstance(outcome, Done) else outcome


async def _not_arrived(coordinator: Coordinator, name: str) -> str:
    host = coordinator.records.require_host(name)
    wait = host_health.health_blocker(coordinator, name)
    if not wait and host.role == CONTROL_PLANE:
        wait = await host_health.started_blocker(coordinator, name, "kube-apiserver" if host.etcd is None else "etcd")
    if wait:
        return wait
    node = await coordinator.kubernetes().get("Node", name) or {}
    if host.address not in [each.get("address") for each in (node.get("status") or {}).get("addresses") or ()]:
        return f"node {name} to report the address {host.address}"
    ready, why = readiness(node)
    if not ready:
        return f"node {name} to be Ready ({why})"
    return coordinator.routes.not_confirmed(name) or ""
