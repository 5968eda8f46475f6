"""The phases that take a host out of the cluster: its pods, its etcd member, its files, its Node and its record."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar

import msgspec
from kubefort.errors import Refused
from kubefort.kubeadm.addresses import split_endpoint
from kubefort.model.operations.operation import DrainSettings
from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.clients.etcd.quorum import (
    MemberHealth,
    remove_blocker,
    without_quorum,
)
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import reaches
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.core.state.records.documents import HostRecord, LabelsAndTaints
from kubefort_coordinator.lifecycle.hosts import stored_files
from kubefort_coordinator.lifecycle.hosts.etcd_members import (
    list_members,
    member_health,
    member_of,
    transfer_leadership,
)
from kubefort_coordinator.lifecycle.hosts.host_health import OFFLINE_AFTER_S, not_converged
from kubefort_coordinator.lifecycle.objects import writes
from kubefort_coordinator.lifecycle.rollout import detach
from kubefort_coordinator.lifecycle.rollout.cordon import forget_drain
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON
from kubefort_coordinator.lifecycle.rollout.drain import POLL_INTERVAL_S
from kubefort_coordinator.lifecycle.rollout.evict import Eviction
from kubefort_coordinator.lifecycle.rollout.shift_traffic import HandOverVirtualIP

FORCE_HINT = (
    "join another control-plane host first, or run `kfctl node remove {} --force --no-drain` to accept the risk"
)
LAST_SPEC_S = 1.0
"""Seconds for which a forced reset waits for the host to confirm that it will clean up."""
LABELS_KEPT = 5000
"""The number of removed hosts whose labels and taints are kept: enough for all nodes of the largest cluster."""


def _require_removable(host: str, member_id: int, health: Sequence[MemberHealth], *, force: bool) -> None:
    """Raise Refused if etcd must not lose this member now. Even `force` does not allow a loss of quorum."""
    blocker = remove_blocker(health, member_id, forced=force)
    if not blocker:
        return
    would_lose_quorum = bool(remove_blocker(health, member_id, forced=True))
    if would_lose_quorum:
        raise Refused(blocker, "repair the other etcd members first; run `kfctl doctor`")
    raise Refused(blocker, FORCE_HINT.format(host))


def other_etcd_hosts(coordinator: Coordinator, name: str) -> list[HostRecord]:
    return [host for host in coordinator.hosts.control_planes("etcd") if host.name != name]


def is_offline(coordinator: Coordinator, name: str) -> bool:
    return coordinator.sessions.disconnected_for(name) > OFFLINE_AFTER_S


@dataclass(frozen=True)
class DrainHost(Phase):
    """Evict the host's pods, and wait until their volumes are detached.

    If the host is offline, Kubernetes reschedules the pods once the node is deleted.
    """

    settings: DrainSettings = field(default_factory=DrainSettings)
    force: bool = False
    name: ClassVar[str] = "drain-host"
    deadline: ClassVar[float] = 86400.0

    @property
    def title(self) -> str:
        return f"Drain node {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.host(self.host)
        if host is None or not host.joined:
            return DONE
        if self.force and is_offline(coordinator, self.host):
            return DONE
        if CORDON.of(host) is None:
            # The drain has not begun. Evict nothing for a removal that etcd would not allow.
            await self._require_member_removable(coordinator, host)
        eviction = Eviction(coordinator, self.host, self.settings, ends_pods=True)
        wait = await eviction.with_deadline(self._drain_step(coordinator, eviction))
        return Wait(wait, POLL_INTERVAL_S) if wait else DONE

    async def _require_member_removable(self, coordinator: Coordinator, host: HostRecord) -> None:
        other_hosts = other_etcd_hosts(coordinator, self.host)
        if host.etcd is None or not other_hosts:
            return
        async with coordinator.etcd(*other_hosts) as etcd:
            members = await list_members(etcd, coordinator.records)
            if member := member_of(members, host):
                _require_removable(self.host, member.id, await member_health(etcd, members), force=self.force)

    async def _drain_step(self, coordinator: Coordinator, eviction: Eviction) -> str | None:
        """Advance the drain, and return what it waits for: a feature, the pods to go, or their volumes to detach."""
        if not self.force:
            wait = await feature.prepare(coordinator, hooks.PlannedDrain((self.host,), self.settings))
            if wait:
                return wait
        if wait := await eviction.step():
            return wait
        return await detach.await_volumes(coordinator, self.host, self.settings)


@dataclass(frozen=True)
class RemoveEtcdMember(Phase):
    """Remove the host's etcd member if the others keep quorum, and wait until they have it."""

    force: bool = False
    name: ClassVar[str] = "remove-etcd-member"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Remove the etcd member on {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.host(self.host)
        if host is None:
            return DONE
        if self.force:
            # Take the host's access away. It still has it after a drain, and has it back after a resume.
            coordinator.publisher.update_host(self.host, leaving=True)

        other_hosts = other_etcd_hosts(coordinator, self.host)
        if not other_hosts:
            # No other host has an etcd member, and etcd cannot remove its last one.
            if host.etcd is not None and not self.force:
                self._require_last_host(coordinator)
            return DONE
        if host.etcd is None and not _may_have_member(coordinator, host):
            return DONE
        return await self._remove_member(coordinator, host, other_hosts)

    def _require_last_host(self, coordinator: Coordinator) -> None:
        """Raise Refused if other hosts still depend on this host, which runs the last etcd member."""
        remaining = [member.name for member in coordinator.hosts.members() if member.name != self.host]
        if remaining:
            raise Refused(
                f"cannot reset {self.host}: it runs the last etcd member, so the cluster would be lost",
                f"reset {', '.join(remaining)} first, or pass --force",
            )

    async def _remove_member(
        self, coordinator: Coordinator, host: HostRecord, other_hosts: list[HostRecord]
    ) -> Outcome:
        """Remove the host's member if etcd still lists it, and wait until the remaining members have quorum."""
        async with coordinator.etcd(*other_hosts) as etcd:
            members = await list_members(etcd, coordinator.records)
            leaving = member_of(members, host)
            health = await member_health(etcd, members)
            if leaving is not None:
                _require_removable(self.host, leaving.id, health, force=self.force)
                # The host's API server cannot serve requests without its etcd member.
                handover = await HandOverVirtualIP(self.host).run(coordinator)
                if isinstance(handover, Wait) and not self.force:
                    return handover
                await transfer_leadership(coordinator, etcd, leaving, health)
                await etcd.remove(leaving.id)
                members = await list_members(etcd, coordinator.records)
                health = await member_health(etcd, [member for member in members if member.id != leaving.id])
        if quorum_problem := without_quorum(health):
            return Wait(f"etcd to have quorum without {self.host} ({quorum_problem})", 1.0)
        return DONE


def _may_have_member(coordinator: Coordinator, host: HostRecord) -> bool:
    """Return whether etcd may list a member for a host that has none in the stored state.

    That is a member from an earlier installation, or a learner that a join added just before it was interrupted.
    """
    return host.role == CONTROL_PLANE and coordinator.records.require_cluster().bootstrapped


@dataclass(frozen=True)
class ResetHost(Phase):
    """Remove everything that Kubefort installed on the host. With `force`, do not wait for the host.

    With `leaving`, the host loses its access first, as a control-plane host does in a forced RemoveEtcdMember.
    """

    force: bool = False
    leaving: bool = False
    name: ClassVar[str] = "reset-host"

    @property
    def title(self) -> str:
        return f"Reset host {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.host(self.host)
        if host is None:
            return DONE
        if self.leaving and not host.leaving:
            # Take the host's access away. It still has it after a drain, and has it back after a resume.
            coordinator.publisher.update_host(self.host, leaving=True)
        # A forced reset of an offline host does not wait for the features to prepare it.
        is_given_up = self.force and is_offline(coordinator, self.host)
        if not is_given_up:
            wait = await feature.prepare(coordinator, hooks.Wipe(self.host))
            if wait:
                return Wait(wait)

        # The stage "absent" tells the agent to remove everything. End any pause, so that it does.
        coordinator.publisher.update_host(self.host, stage="absent", paused_until=0.0)
        if self.force:
            return self._revoke_key(coordinator)
        if wait := not_converged(coordinator, self.host):
            return Wait(f"{wait}; if the host is lost or does not respond, run `kfctl node remove --force --no-drain`")
        return DONE

    def _revoke_key(self, coordinator: Coordinator) -> Outcome:
        """Revoke the host's key once it has stored its last spec, or after LAST_SPEC_S. It needs no key to clean up."""
        status = coordinator.sessions.session(self.host).status
        has_last_spec = status is not None and status.observed_generation == coordinator.publisher.generation(self.host)
        if not has_last_spec and coordinator.timers.elapsed("forced-reset", self.host) < LAST_SPEC_S:
            return Wait(f"{self.host} to receive the reset", 0.1)
        coordinator.timers.reset("forced-reset", self.host)
        coordinator.publisher.update_host(self.host, key_hashes=())

        if status is None or not has_last_spec:
            warning = "did not confirm the reset; run `kfctl reset` on it before you reuse it"
        elif not status.converged:
            warning = "finishes its cleanup in the background"
        else:
            return DONE
        return Done(f"1 warning:\n  {self.host} {warning}")


@dataclass(frozen=True)
class DeleteNode(Phase):
    """Delete the Node object."""

    name: ClassVar[str] = "delete-node"

    @property
    def title(self) -> str:
        return f"Delete node {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        other_hosts = [host for host in coordinator.hosts.control_planes() if host.name != self.host]
        has_api_server = any(reaches(host, "control-plane") for host in other_hosts)
        if has_api_server:
            await node_deletion(self.host).send(coordinator.kubernetes())
        return DONE


@dataclass(frozen=True)
class DeleteHost(Phase):
    """Delete the host and its credentials from the coordinator state. With the last host, delete the cluster too.

    The host's labels and taints are kept for its `successor`, or for the host itself in case it rejoins.
    Its pool reserves both names.
    """

    successor: str | None = None
    name: ClassVar[str] = "delete-host"

    @property
    def title(self) -> str:
        return f"Remove {self.host} from the coordinator state"

    async def run(self, coordinator: Coordinator) -> Outcome:
        with coordinator.publisher.transaction():
            host = coordinator.records.host(self.host)
            if host is not None:
                self._delete_record(coordinator, host)
            if not coordinator.records.hosts():
                coordinator.records.delete_cluster()

        if coordinator.records.cluster() is None:
            coordinator.pki.retire_cluster()
        elif host is not None and host.bmc:
            # This deletes the password of the host's BMC.
            stored_files.prune(coordinator)
        feature.notice(coordinator, hooks.HostRemoved(self.host))
        coordinator.sessions.forget(self.host)
        coordinator.timers.reset_all(self.host)
        forget_drain(coordinator, self.host)
        return DONE

    def _delete_record(self, coordinator: Coordinator, host: HostRecord) -> None:
        self._keep_labels_and_taints(coordinator, host)
        if self.successor:
            _forget_declared_address(coordinator, self.successor)
        if is_endpoint(host, coordinator):
            coordinator.publisher.update_cluster(removed_endpoint=host.address)
        coordinator.records.delete_host(self.host)
        if host.leaving:
            feature.notice(coordinator, hooks.HostRevoked(self.host))
        coordinator.events.record(self.host, "HostRemoved", f"{self.host} was removed")

    def _keep_labels_and_taints(self, coordinator: Coordinator, host: HostRecord) -> None:
        """Store the host's labels, taints and pool for the next join, unless that would get the same ones anyway."""
        record = coordinator.records.cluster()
        if record is None:
            return
        recipient = self.successor or self.host
        # A host that has joined has its labels in its own record.
        node_metadata = {
            name: metadata
            for name, metadata in record.node_metadata.items()
            if name != recipient and coordinator.records.host(name) is None
        }
        defaults = msgspec.structs.replace(record, node_metadata={})
        # cluster.yaml may still list a replaced host in its pool, so that name is reserved as well as the successor's.
        kept = {self.host: msgspec.structs.replace(defaults.labels_and_taints_of(self.host), pool=host.pool_name)}
        kept[recipient] = LabelsAndTaints(host.labels, host.taints, host.untainted, pool=host.pool_name)
        for name, metadata in kept.items():
            if metadata == defaults.labels_and_taints_of(name):
                continue
            if len(node_metadata) >= LABELS_KEPT:
                oldest = min(node_metadata, key=lambda kept_name: node_metadata[kept_name].removed)
                del node_metadata[oldest]
            node_metadata[name] = msgspec.structs.replace(metadata, removed=coordinator.clock())
        coordinator.publisher.update_cluster(node_metadata=node_metadata)


def _forget_declared_address(coordinator: Coordinator, name: str) -> None:
    """Let a new machine join with its own address, and not with the one that the bootstrap had for its name."""
    expected = []
    for entry in coordinator.records.require_cluster().expected:
        expected.append(msgspec.structs.replace(entry, address="") if entry.name == name else entry)
    coordinator.publisher.update_cluster(expected=tuple(expected))


def node_deletion(name: str) -> writes.Write:
    return writes.Write(writes.target_of("Node", name), lambda api: api.delete_node(name))


def is_endpoint(host: HostRecord, coordinator: Coordinator) -> bool:
    """Return whether other hosts use this host's address as the API endpoint."""
    record = coordinator.records.cluster()
    if record is None or not record.cluster.endpoint:
        return False
    endpoint_address, _ = split_endpoint(record.cluster.endpoint)
    if endpoint_address != host.address:
        return False
    return any(member.name != host.name for member in coordinator.hosts.members())
