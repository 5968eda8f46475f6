"""Phases that remove a host from the cluster."""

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
from kubefort_coordinator.cluster.health.host_health import OFFLINE_AFTER_S, not_converged
from kubefort_coordinator.cluster.services.keys import mark_exposed
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import reaches
from kubefort_coordinator.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.phases.drain import POLL_INTERVAL_S
from kubefort_coordinator.phases.shift_traffic import HandOverVirtualIP
from kubefort_coordinator.state.records import HostRecord, LabelsAndTaints

FORCE = "join another control-plane host first, or run `kfctl reset {} --force` to accept the risk"
LAST_SPEC_S = 1.0
"""Seconds for which a forced reset waits for the host to confirm that it will clean up."""


@dataclass(frozen=True)
class DrainHost(Phase):
    """Evict the host's pods. If the host is offline, Kubernetes reschedules them once the node is deleted."""

    settings: DrainSettings = field(default_factory=DrainSettings)
    force: bool = False
    name: ClassVar[str] = "drain-host"
    deadline: ClassVar[float] = 86400.0

    @property
    def title(self) -> str:
        return f"Drain node {self.host}"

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
    """Remove the host's etcd member if the others keep quorum, and wait until they have it."""

    force: bool = False
    name: ClassVar[str] = "remove-etcd-member"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Remove the etcd member on {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.host(self.host)
        if host is not None and self.force:  # also after a drain or a resume
            coordinator.publisher.update_host(self.host, leaving=True)
        others = [each for each in coordinator.hosts.control_planes("etcd") if each.name != self.host]
        if host is None or (host.etcd is None and not (others and _may_have_member(coordinator, host))):
            return DONE
        if not others:
            remaining = [each.name for each in coordinator.hosts.members() if each.name != self.host]
            if remaining and not self.force:
                raise Refused(
                    f"cannot reset {self.host}: it runs the last etcd member, so the cluster would be lost",
                    f"reset {', '.join(remaining)} first, or pass --force",
                )
            return DONE
        async with coordinator.etcd(*others) as etcd:
            members = await etcd.members()
            own, health = member_of(members, host), await member_health(etcd, members)
            if own is not None:
                blocker = remove_blocker(health, own.id, self.force)
                if blocker:
                    loses_quorum = remove_blocker(health, own.id, forced=True)
                    repair = "repair the other etcd members first; run `kfctl doctor`"
                    raise Refused(blocker, repair if loses_quorum else FORCE.format(self.host))
                # The host's API server cannot serve requests without its etcd member.
                outcome = await HandOverVirtualIP(self.host).run(coordinator)
                if isinstance(outcome, Wait) and not self.force:
                    return outcome
                await transfer_leadership(coordinator, etcd, own, health)
                await etcd.remove(own.id)
                health = await member_health(etcd, [member for member in await etcd.members() if member.id != own.id])
        lost = without_quorum(health)
        return Wait(f"etcd to have quorum without {self.host} ({lost})", 1.0) if lost else DONE


def _may_have_member(coordinator: Coordinator, host: HostRecord) -> bool:
    """Return whether etcd may list a member for a host that has none in the stored state.

    That is a member from an earlier installation, or a learner that a join added just before it was interrupted.
    """
    return host.role == CONTROL_PLANE and coordinator.records.require_cluster().bootstrapped


@dataclass(frozen=True)
class ResetHost(Phase):
    """Remove everything that Kubefort installed on the host. With `force`, do not wait for the host."""

    force: bool = False
    name: ClassVar[str] = "reset-host"

    @property
    def title(self) -> str:
        return f"Reset host {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.host(self.host)
        if host is None:
            return DONE
        # Collect the host's snapshots before they are deleted. An offline host deletes nothing.
        if not self.force or coordinator.sessions.disconnected_for(self.host) <= OFFLINE_AFTER_S:
            await snapshots.collect(coordinator, host)
        coordinator.publisher.update_host(self.host, stage="absent", paused_until=0.0)
        if self.force:
            return self._revoke(coordinator)
        wait = not_converged(coordinator, self.host)
        if wait:
            wait += "; if the host is lost or does not respond, run `kfctl reset --force`"
        return Wait(wait) if wait else DONE

    def _revoke(self, coordinator: Coordinator) -> Outcome:
        """Revoke the host's key once it has stored its last spec, or after LAST_SPEC_S. It needs no key to clean up."""
        status = coordinator.sessions.session(self.host).status
        stored = status is not None and status.observed_generation == coordinator.publisher.generation(self.host)
        if coordinator.timers.elapsed("forced-reset", self.host, active=not stored) < LAST_SPEC_S and not stored:
            return Wait(f"{self.host} to receive the reset", 0.1)
        coordinator.timers.reset("forced-reset", self.host)
        coordinator.publisher.update_host(self.host, key_hashes=())
        if status is None or not stored:
            warning = "did not confirm the reset; run `kfctl reset --local` on it before you reuse it"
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
        if any(reaches(each, "control-plane") for each in coordinator.hosts.control_planes() if each.name != self.host):
            await coordinator.kubernetes().delete_node(self.host)
        return DONE


@dataclass(frozen=True)
class DeleteHost(Phase):
    """Delete the host and its credentials from the coordinator state. With the last host, delete the cluster too.

    The host's labels and taints are kept for its `successor`, or for the host itself in case it rejoins.
    """

    successor: str = ""
    name: ClassVar[str] = "delete-host"

    @property
    def title(self) -> str:
        return f"Remove {self.host} from the coordinator state"

    async def run(self, coordinator: Coordinator) -> Outcome:
        with coordinator.publisher.transaction():
            host = coordinator.records.host(self.host)
            if host is not None:
                self._keep_labels_and_taints(coordinator, host)
                coordinator.records.delete_host(self.host)
                if host.leaving:
                    mark_exposed(coordinator)
                coordinator.events.record(self.host, "HostRemoved", f"{self.host} was removed")
            if not coordinator.records.hosts():
                coordinator.records.delete_cluster()
        if coordinator.records.cluster() is None:
            coordinator.pki.retire_cluster()
        coordinator.sessions.forget(self.host)
        return DONE

    def _keep_labels_and_taints(self, coordinator: Coordinator, host: HostRecord) -> None:
        record, recipient = coordinator.records.cluster(), self.successor or self.host
        if record is None:
            return
        remaining = {name: metadata for name, metadata in record.node_metadata.items() if name != recipient}
        record, metadata = (
            msgspec.structs.replace(record, node_metadata=remaining),
            LabelsAndTaints(host.labels, host.taints),
        )
        coordinator.publisher.update_cluster(
            node_metadata=remaining
            if record.labels_and_taints_of(recipient) == metadata
            else {**remaining, recipient: metadata}
        )
