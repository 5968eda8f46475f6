"""Phases that start the initial control plane, and add control-plane hosts to it as etcd learners."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import msgspec
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.kubeadm.addresses import endpoint
from kubefort.model.hosts.spec import EtcdMembership
from kubefort.model.operations.etcd_operation import JOIN_PHASE
from kubefort.model.text import format_names

from kubefort_coordinator.core.clients.etcd.client import EtcdClient, EtcdClusterMember, NotInSync
from kubefort_coordinator.core.clients.etcd.quorum import add_blocker, remove_blocker
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import node_of
from kubefort_coordinator.core.desired.version_overrides import etcd_sort_key
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.hosts.etcd_members import (
    etcd_source,
    list_members,
    member_health,
    member_of,
    peer_url,
)
from kubefort_coordinator.lifecycle.hosts.host_health import not_converged

POLL_INTERVAL_S = 0.3


@dataclass(frozen=True)
class StartFirstControlPlane(Phase):
    """Start the first API server, and etcd on this host and on `others`. The initial members must start together.

    The phase is done when etcd responds, which takes a quorum; the API server starts in the meantime. The other hosts
    may still be pulling images, so the deadline is the same as that of PrepareHosts.
    """

    others: tuple[str, ...] = ()

    name: ClassVar[str] = "start-first-control-plane"
    deadline: ClassVar[float] = 1800.0

    @property
    def title(self) -> str:
        if self.others:
            return f"Start the control plane on {self.host} and etcd on {format_names(self.others)}"
        return f"Start the control plane on {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        cluster = coordinator.records.require_cluster().cluster
        first_host = coordinator.records.require_host(self.host)
        other_hosts = [coordinator.records.require_host(name) for name in self.others]
        hosts = [first_host, *other_hosts]
        membership = EtcdMembership(tuple((host.name, peer_url(host)) for host in hosts), "new")
        with coordinator.publisher.transaction():
            address = endpoint(cluster, node_of(cluster, first_host))
            coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(cluster, endpoint=address))
            for host in hosts:
                if host.etcd is None and not cluster.external_etcd:
                    coordinator.publisher.update_host(host.name, etcd=membership)
            for host in other_hosts:
                coordinator.publisher.advance_stage(host.name, "etcd")
            coordinator.publisher.advance_stage(first_host.name, "control-plane")
        async with coordinator.etcd(first_host) as etcd:
            try:
                await etcd.members()
            except Unavailable as error:
                return Wait(f"etcd on {first_host.name} to respond ({error.message})", POLL_INTERVAL_S)
        return DONE


@dataclass(frozen=True)
class JoinEtcd(Phase):
    """Add an etcd member as a learner, start it, and promote it when it is in sync."""

    name: ClassVar[str] = JOIN_PHASE
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Add {self.host} to the etcd cluster"

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.require_host(self.host)
        peers = [plane for plane in coordinator.hosts.control_planes("etcd") if plane.name != host.name]
        if not peers:
            if coordinator.records.require_cluster().bootstrapped:
                return Wait("the lost etcd data to be restored (run `kfctl restore`)")
            raise KubefortError("no control-plane host runs etcd yet", "re-run `kfctl init` to finish the bootstrap")

        async with coordinator.etcd(*peers) as etcd:
            members = await list_members(etcd, coordinator.records)
            member = member_of(members, host)
            # This runs repeatedly, and skips the steps that are done. `host.etcd` is None until the host has been given
            # its membership, so a member that exists before then may be left over from an earlier installation.
            if member is not None and host.etcd is None and await _is_stale(etcd, members, member):
                await etcd.remove(member.id)
                coordinator.events.record(host.name, "EtcdMemberRemoved", f"removed the stale etcd member {host.name}")
                members = await list_members(etcd, coordinator.records)
                member = None

            if member is None:
                if blocker := add_blocker(await member_health(etcd, members)):
                    return Wait(f"etcd to be ready for a new member ({blocker})", 1.0)
                member = await etcd.add_learner([peer_url(host)])
                members = await list_members(etcd, coordinator.records)

            if host.etcd is None:
                membership = _membership_for(coordinator, host, member, members)
                overrides = _overrides_for_new_member(coordinator, host, peers)
                coordinator.publisher.update_host(host.name, etcd=membership, overrides=overrides)
            coordinator.publisher.advance_stage(host.name, "etcd")
            return await self._promote(coordinator, etcd, member)

    async def _promote(self, coordinator: Coordinator, etcd: EtcdClient, member: EtcdClusterMember) -> Outcome:
        """Make a learner a voting member, once it has started and is in sync."""
        if not member.is_learner:
            return DONE
        if not member.started:
            return Wait(not_converged(coordinator, self.host) or f"etcd on {self.host} to start", POLL_INTERVAL_S)
        try:
            await etcd.promote(member.id)
        except NotInSync as error:
            return Wait(f"etcd on {self.host} to be in sync ({error.message})", POLL_INTERVAL_S)
        return DONE


def _membership_for(
    coordinator: Coordinator, host: HostRecord, new_member: EtcdClusterMember, members: Sequence[EtcdClusterMember]
) -> EtcdMembership:
    """Return the settings with which a host's new member starts for the first time."""
    initial_cluster: list[tuple[str, str]] = []
    for member in members:
        if member.id != new_member.id:
            initial_cluster.extend((member.name, url) for url in member.peer_urls)
    initial_cluster.append((host.name, peer_url(host)))

    # EtcdMembership lists the cluster's first host first.
    first_host = coordinator.records.require_cluster().first
    of_first_host = [(name, url) for name, url in initial_cluster if name == first_host]
    of_other_hosts = [(name, url) for name, url in initial_cluster if name != first_host]
    return EtcdMembership(tuple(of_first_host + of_other_hosts), "existing", token=f"{new_member.id:x}")


def _overrides_for_new_member(
    coordinator: Coordinator, host: HostRecord, peers: Sequence[HostRecord]
) -> dict[str, str]:
    """Return the version overrides with which a host can join the etcd members on `peers`.

    etcd rejects a member whose minor version is older than that of all others, so such a host gets the oldest peer's.
    """

    def etcd_minor_version(record: HostRecord) -> tuple[int, ...]:
        bundle = coordinator.bundles.get(etcd_source(coordinator, record))
        return etcd_sort_key(bundle.etcd_version)[:2]

    if all(etcd_source(coordinator, peer) == etcd_source(coordinator, host) for peer in peers):
        return host.overrides
    oldest_peer = min(peers, key=etcd_minor_version)
    if etcd_minor_version(host) < etcd_minor_version(oldest_peer):
        return host.overrides | {"etcd": etcd_source(coordinator, oldest_peer)}
    return host.overrides


async def _is_stale(etcd: EtcdClient, members: Sequence[EtcdClusterMember], member: EtcdClusterMember) -> bool:
    """Return whether a member is left over from an earlier installation of its host.

    Such a member has lost its data, so it does not respond and must not start again. Raises Refused if it is stale but
    cannot be removed safely.
    """
    cluster_health = await member_health(etcd, members)
    state = next(health for health in cluster_health if health.id == member.id)
    if state.healthy or not state.started:
        return False
    blocker = remove_blocker(cluster_health, member.id)
    if blocker:
        raise Refused(
            f"cannot remove the stale etcd member {state.name}: {blocker}",
            "run `kfctl doctor` and repair the other members first",
        )
    return True


@dataclass(frozen=True)
class StartControlPlane(Phase):
    """Start the API server, controller manager and scheduler on an additional host, without waiting for them."""

    name: ClassVar[str] = "start-control-plane"

    @property
    def title(self) -> str:
        return f"Start the control plane on {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        coordinator.publisher.advance_stage(self.host, "control-plane")
        return DONE


@dataclass(frozen=True)
class WaitForApiServer(Phase):
    """Wait until the API server on a host is ready."""

    name: ClassVar[str] = "wait-for-api-server"

    @property
    def title(self) -> str:
        return f"Wait for the API server on {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        ready, reason = await coordinator.kubernetes(self.host).ready()
        if ready:
            return DONE
        reason = reason or not_converged(coordinator, self.host) or ""
        return Wait(f"the API server on {self.host} to be ready ({reason})", POLL_INTERVAL_S)
