"""Phases by which a host leaves the cluster."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

import msgspec
from kubefort.errors import Refused
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.operation import DrainSettings

from kubefort_coordinator.clients.etcd.quorum import remove_blocker, without_quorum
from kubefort_coordinator.cluster import cordon, snapshots
from kubefort_coordinator.cluster.etcd_members import member_health, member_of, transfer_leadership
from kubefort_coordinator.cluster.host_health import OFFLINE_AFTER_S, not_converged
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import reaches
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.phases.drain import POLL_INTERVAL_S
from kubefort_coordinator.phases.shift_traffic import HandOverVirtualIP
from kubefort_coordinator.state.records import HostRecord, LabelsAndTaints

FORCE = "let another control plane join first, or accept that: `kfctl reset {} --force`"


@dataclass(frozen=True)
class DrainHost(Phase):
    """Move the host's pods. Where it is gone, Kubernetes does so when the node is deleted."""

    settings: DrainSettings = field(default_factory=DrainSettings)
    force: bool = False
    name: ClassVar[str] = "drain-host"
    deadline: ClassVar[float] = 86400.0

    @property
    def title(self) -> str:
        return f"Move the pods of {self.host} to other nodes"

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.host(self.host)
        if (
            host is None
            or not host.joined
            or (self.force and coordinator.sessions.disconnected_for(self.host) > OFFLINE_AFTER_S)
        ):
            return DONE
        await cordon.hold(coordinator, self.host)
        wait = await cordon.evict_pods(coordinator, self.host, self.settings)
        return Wait(wait, POLL_INTERVAL_S) if wait else DONE


@dataclass(frozen=True)
class RemoveEtcdMember(Phase):
    """Take the host's etcd member out, where the rest then still holds the cluster; done when the rest does."""

    force: bool = False
    name: ClassVar[str] = "remove-etcd-member"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Take {self.host} out of etcd"

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.host(self.host)
        others = [each for each in coordinator.hosts.control_planes("etcd") if each.name != self.host]
        if host is None or (host.etcd is None and not (others and _may_have_member(coordinator, host))):
            return DONE
        if not others:
            left = [each.name for each in coordinator.hosts.members() if each.name != self.host]
            if left and not self.force:
                raise Refused(
                    f"{self.host} has the last member of etcd: without it the cluster is gone",
                    f"reset {', '.join(left)} first, or use --force",
                )
            return DONE
        async with coordinator.etcd(*others) as etcd:
            members = await etcd.members()
            own, seen = member_of(members, host), await member_health(etcd, members)
            if own is not None:
                blocker = remove_blocker(seen, own.id, self.force)
                if blocker:
                    hopeless = remove_blocker(seen, own.id, forced=True)
                    raise Refused(blocker, "mend the others: `kfctl doctor`" if hopeless else FORCE.format(self.host))
                # Its API server answers nobody without its member.
                outcome = await HandOverVirtualIP(self.host).run(coordinator)
                if isinstance(outcome, Wait) and not self.force:
                    return outcome
                await transfer_leadership(coordinator, etcd, own, seen)
                await etcd.remove(own.id)
                seen = await member_health(etcd, [member for member in await etcd.members() if member.id != own.id])
        lost = without_quorum(seen)
        return Wait(f"etcd to go on without {self.host} ({lost})", 1.0) if lost else DONE


def _may_have_member(coordinator: Coordinator, host: HostRecord) -> bool:
    """Whether etcd may list a member of a host that has none by its record: one of its earlier life, or a learner that
    a join added right before it ended."""
    return host.role == CONTROL_PLANE and coordinator.records.require_cluster().bootstrapped


@dataclass(frozen=True)
class ResetHost(Phase):
    """Remove everything of ours from the host; with `force`, one that is gone for good is forgotten as it is."""

    force: bool = False
    name: ClassVar[str] = "reset-host"

    @property
    def title(self) -> str:
        return f"Clear {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.host(self.host)
        if host is None:
            return DONE
        if (
            not self.force or coordinator.sessions.disconnected_for(self.host) <= OFFLINE_AFTER_S
        ):  # a dead host deletes nothing
            await snapshots.collect(coordinator, host)
        coordinator.publisher.update_host(self.host, stage="absent", paused_until=0.0)
        wait = not_converged(coordinator, self.host)
        session = coordinator.sessions.session(self.host)
        if wait and self.force and coordinator.sessions.disconnected_for(self.host) > OFFLINE_AFTER_S:
            return DONE
        if wait and not session.connections:
            wait += "; where it is gone for good: `kfctl reset --force`"
        return Wait(wait) if wait else DONE


@dataclass(frozen=True)
class DeleteNode(Phase):
    """Delete the Node object."""

    name: ClassVar[str] = "delete-node"

    @property
    def title(self) -> str:
        return f"Delete node {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if any(reaches(each, "control-plane") for each in coordinator.hosts.control_planes() if each.name != self.host):
            await coordinator.kubernetes().delete_node(self.host)
        return DONE


@dataclass(frozen=True)
class DeleteHost(Phase):
    """Forget the host and what it may show; with the last one, the cluster.

    Its labels and taints are for itself, should it come back, or for its `successor`.
    """

    successor: str = ""
    name: ClassVar[str] = "delete-host"

    @property
    def title(self) -> str:
        return f"Forget {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        with coordinator.publisher.transaction():
            host = coordinator.records.host(self.host)
            if host is not None:
                self._keep_marks(coordinator, host)
                coordinator.records.delete_host(self.host)
                coordinator.events.record(self.host, "HostRemoved", f"{self.host} was removed")
            if not coordinator.records.hosts():
                coordinator.records.delete_cluster()
        if coordinator.records.cluster() is None:
            coordinator.pki.retire_cluster()
        coordinator.sessions.forget(self.host)
        return DONE

    def _keep_marks(self, coordinator: Coordinator, host: HostRecord) -> None:
        record, heir = coordinator.records.cluster(), self.successor or self.host
        if record is None:
            return
        left = {name: marks for name, marks in record.node_metadata.items() if name != heir}
        record, marks = msgspec.structs.replace(record, node_metadata=left), LabelsAndTaints(host.labels, host.taints)
        coordinator.publisher.update_cluster(
            node_metadata=left if record.labels_and_taints_of(heir) == marks else {**left, heir: marks}
        )
