"""Phases that start the initial control plane, and add control-plane hosts to it as etcd learners."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import msgspec
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.kubeadm.addresses import endpoint
from kubefort.model.hosts.spec import EtcdMembership
from kubefort.model.operations.etcd_operation import JOIN_PHASE
from kubefort.model.text import format_names

from kubefort_coordinator.core.checks.etcd_members import etcd_source, list_members, member_health, member_of, peer_url
from kubefort_coordinator.core.checks.host_health import not_converged
from kubefort_coordinator.core.clients.etcd.client import EtcdClient, EtcdClusterMember, NotInSync
from kubefort_coordinator.core.clients.etcd.quorum import add_blocker, remove_blocker
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import node_of
from kubefort_coordinator.core.desired.version_overrides import etcd_sort_key
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.core.state.records.documents import HostRecord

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
        more = f" and etcd on {format_names(self.others)}" if self.others else ""
        return f"Start the control plane on {self.host}{more}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        cluster = coordinator.records.require_cluster().cluster
        first, *others = hosts = [coordinator.records.require_host(name) for name in (self.host, *self.others)]
        membership = EtcdMembership(tuple((host.name, peer_url(host)) for host in hosts), "new")
        with coordinator.publisher.transaction():
            address = endpoint(cluster, node_of(cluster, first))
            coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(cluster, endpoint=address))
            for host in hosts:
                if host.etcd is None and not cluster.external_etcd:
                    coordinator.publisher.update_host(host.name, etcd=membership)
            for host in others:
                coordinator.publisher.advance_stage(host.name, "etcd")
            coordinator.publisher.advance_stage(first.name, "control-plane")
        async with coordinator.etcd(first) as etcd:
            try:
                await etcd.members()
            except Unavailable as error:
                return Wait(f"etcd on {first.name} to respond ({error.message})", POLL_INTERVAL_S)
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
        others = [plane for plane in coordinator.hosts.control_planes("etcd") if plane.name != host.name]
        if not others and coordinator.records.require_cluster().bootstrapped:
            return Wait("the lost etcd data to be restored (run `kfctl restore`)")
        if not others:
            raise KubefortError("no control-plane host runs etcd yet", "re-run `kfctl init` to finish the bootstrap")
        async with coordinator.etcd(*others) as etcd:
            members = await list_members(etcd, coordinator.records)
            own = member_of(members, host)
            if own is not None and host.etcd is None and await _is_stale(etcd, members, own):
                await etcd.remove(own.id)
                coordinator.events.record(host.name, "EtcdMemberRemoved", f"removed the stale etcd member {host.name}")
                members = await list_members(etcd, coordinator.records)
                own = None
            if own is None:
                blocker = add_blocker(await member_health(etcd, members))
                if blocker:
                    return Wait(f"etcd to be ready for a new member ({blocker})", 1.0)
                own = await etcd.add_learner([peer_url(host)])
                members = await list_members(etcd, coordinator.records)
            if host.etcd is None:
                named = [(member.name, url) for member in members for url in member.peer_urls if member.id != own.id]
                first = coordinator.records.require_cluster().first
                initial = sorted((*named, (host.name, peer_url(host))), key=lambda each: each[0] != first)
                membership = EtcdMembership(tuple(initial), "existing", f"{own.id:x}")
                overrides = _overrides(coordinator, host, others)
                coordinator.publisher.update_host(host.name, etcd=membership, overrides=overrides)
            coordinator.publisher.advance_stage(host.name, "etcd")
            if not own.is_learner:
                return DONE
            if not own.started:
                return Wait(not_converged(coordinator, host.name) or f"etcd on {host.name} to start", POLL_INTERVAL_S)
            try:
                await etcd.promote(own.id)
            except NotInSync as error:
                return Wait(f"etcd on {host.name} to be in sync ({error.message})", POLL_INTERVAL_S)
        return DONE


def _overrides(coordinator: Coordinator, host: HostRecord, others: Sequence[HostRecord]) -> dict[str, str]:
    """Return the overrides of a new member. etcd rejects one with an older minor version than all the `others`."""

    def minor(each: HostRecord) -> tuple[int, ...]:
        return etcd_sort_key(coordinator.bundles.get(etcd_source(coordinator, each)).etcd_version)[:2]

    if all(etcd_source(coordinator, each) == etcd_source(coordinator, host) for each in others):
        return host.overrides
    oldest = min(others, key=minor)
    return host.overrides | ({"etcd": etcd_source(coordinator, oldest)} if minor(oldest) > minor(host) else {})


async def _is_stale(etcd: EtcdClient, members: Sequence[EtcdClusterMember], own: EtcdClusterMember) -> bool:
    """Return whether a member is left over from an earlier installation of its host.

    Such a member has lost its data, so it does not respond and must not start again. Raises Refused if it is stale but
    cannot be removed safely.
    """
    health = await member_health(etcd, members)
    view = next(each for each in health if each.id == own.id)
    if view.healthy or not view.started:
        return False
    blocker = remove_blocker(health, own.id)
    if blocker:
        raise Refused(
            f"cannot remove the stale etcd member {view.name}: {blocker}",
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
        ready, why = await coordinator.kubernetes(self.host).ready()
        if ready:
            return DONE
        return Wait(
            f"the API server on {self.host} to be ready ({why or not_converged(coordinator, self.host)})",
            POLL_INTERVAL_S,
        )
