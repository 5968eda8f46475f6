"""The rebuild operation: recreate an etcd member whose data is lost or corrupt from the other members."""

from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import Refused
from kubefort.model.operations.etcd_operation import RebuildEtcdArguments
from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core.clients.etcd.quorum import remove_blocker
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, OperationType, Resumption, Risk, checked_by_phases
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.core.state.records.documents import HostRecord, OperationRecord
from kubefort_coordinator.lifecycle.etcd_repair import decision
from kubefort_coordinator.lifecycle.etcd_repair.defragment_phases import free_bytes, require_space, statuses
from kubefort_coordinator.lifecycle.hosts.etcd_members import (
    list_members,
    member_health,
    member_of,
    transfer_leadership,
)
from kubefort_coordinator.lifecycle.hosts.host_health import not_converged
from kubefort_coordinator.lifecycle.join.control_plane import JoinEtcd
from kubefort_coordinator.lifecycle.join.nodes import RegisterNodes


@dataclass(frozen=True)
class RetireEtcdMember(Phase):
    """Stop the host's member permanently, once the others have quorum without it.

    The agent moves the data aside when the host gets a new member. A healthy member is retired only with `force`.
    A learner comes from an earlier attempt and is kept, unless its data is lost too.
    """

    force: bool = False
    name: ClassVar[str] = "retire-etcd-member"
    deadline: ClassVar[float] = 300.0
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Stop the old etcd member on {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        may_be_retired = self.force or not decision.may_be_alive(coordinator, self.host)
        if may_be_retired:  # a member that is kept needs no space for a second copy
            await self._require_space(coordinator)
        host = coordinator.records.require_host(self.host)
        if host.etcd is not None:
            outcome = await self._prepare_retirement(coordinator, host)
            if outcome is not None:
                return outcome
            self._retire(coordinator)
        waiting_for = not_converged(coordinator, host.name)
        return Wait(waiting_for) if waiting_for else DONE

    def _retire(self, coordinator: Coordinator) -> None:
        """Record the event, and remove etcd from the host's spec, which makes its agent stop the member."""
        message = f"rebuilding the etcd member on {self.host} (its old data is kept in /var/lib/etcd)"
        if cause := decision.damage(coordinator, self.host):
            message += f": {cause.summary}"
        coordinator.events.record(self.host, "EtcdMemberRetired", message, warning=True)
        coordinator.publisher.update_host(self.host, etcd=None)

    async def _require_space(self, coordinator: Coordinator) -> None:
        """Raise KubefortError if the host lacks the space for a copy of the database next to its old data."""
        free = free_bytes(coordinator)
        if self.host not in free:
            return
        async with coordinator.etcd() as etcd:
            members = await list_members(etcd, coordinator.records)
            other_members = [member for member in members if member.name != self.host]
            sizes = [status.db_size for _, status in await statuses(etcd, other_members)]
        require_space("rebuild", self.host, max(sizes, default=0), free)

    async def _prepare_retirement(self, coordinator: Coordinator, host: HostRecord) -> Outcome | None:
        """Check that the member can be retired, and move the leadership away from it.

        Return None if it can be retired now. Otherwise return the outcome of the phase: Wait, or DONE to keep it.
        """
        other_hosts = [plane for plane in coordinator.hosts.control_planes("etcd") if plane.name != host.name]
        if not other_hosts:
            raise Refused(
                f"{host.name} has the only remaining etcd member", "repair the other members first; run `kfctl doctor`"
            )
        async with coordinator.etcd(*other_hosts) as etcd:
            members = await list_members(etcd, coordinator.records)
            member = member_of(members, host)
            if member is None:  # etcd has already removed it
                return None
            health = await member_health(etcd, members)
            is_healthy = next(state.healthy for state in health if state.id == member.id)
            is_data_intact = decision.damage(coordinator, host.name) is None
            if member.is_learner and is_data_intact:
                return DONE  # a learner with intact data only needs to be promoted, even with --force
            if not self.force and is_healthy:
                return DONE  # it has recovered, so keep it
            if not self.force and decision.may_be_alive(coordinator, host.name):
                return Wait(f"the etcd member on {host.name} to answer, because its agent reports no fault", 1.0)
            if blocker := remove_blocker(health, member.id, forced=self.force):
                return Wait(f"the other etcd members ({blocker})", 1.0)
            await transfer_leadership(coordinator, etcd, member, health)
        return None


def phases(arguments: RebuildEtcdArguments, _: Coordinator) -> tuple[Phase, ...]:
    host = arguments.host
    return (
        RetireEtcdMember(host, arguments.force),
        JoinEtcd(host),
        RegisterNodes(hosts=(host,), keep_taints=True, is_repair=True),
    )


def check(arguments: RebuildEtcdArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the host has no etcd member, the only member, or a healthy member (unless forced)."""
    coordinator.records.require_stacked_etcd()
    host = coordinator.records.require_host(arguments.host)
    if host.role != CONTROL_PLANE or not host.joined:
        raise Refused(
            f"{host.name} has no etcd member: it is not a control-plane host of this cluster",
            "run `kfctl nodes` to list the hosts",
        )
    coordinator.hosts.require_unpaused(host.name)
    if decision.waits_for_disk(coordinator, host.name):
        raise Refused(
            f"cannot rebuild the etcd member on {host.name}: the host waits for a disk",
            f"run `kfctl doctor` to see which; if its data is lost, run `kfctl accept-data {host.name}`",
        )
    health = decision.reported(coordinator)
    has_other_members = any(name != host.name for name in health)
    if not has_other_members:
        raise Refused(
            f"cannot rebuild the only etcd member, on {host.name}: there is no other member to copy the data from",
            f"check /var/lib/etcd on {host.name}; if the data is lost, run `kfctl restore --snapshot SNAPSHOT`",
        )
    if host.name in health and decision.may_be_alive(coordinator, host.name) and not arguments.force:
        state = "healthy" if health[host.name].healthy else "slow, but has not failed"
        raise Refused(
            f"the etcd member on {host.name} is {state}",
            f"run `kfctl etcd rebuild {host.name} --force` to rebuild it anyway",
        )


def resume_risk(stopped: OperationRecord, coordinator: Coordinator) -> Risk:
    """Refuse to retire a working member on an old --force. Without that flag, RetireEtcdMember keeps such a member."""
    if not stopped.arguments.get("force"):
        return "none"
    retire_phase, join_phase = stopped.state.phases[:2]
    is_between_members = retire_phase.status == "done" and join_phase.status != "done"
    if is_between_members:  # the old member is gone and the new one has yet to join, so nothing can be lost
        return "none"
    return "refused" if decision.may_be_alive(coordinator, stopped.hosts[0]) else "none"


def resumed_by_request(stopped: OperationRecord, coordinator: Coordinator) -> bool:
    """Return False if the new member has joined, and has lost its data too. Only a new rebuild replaces it."""
    join_phase = stopped.state.phases[1]
    has_joined = join_phase.status == "done"
    return not has_joined or decision.damage(coordinator, stopped.hosts[0]) is None


OPERATION_TYPE: OperationType[RebuildEtcdArguments] = OperationType(
    name="rebuild-etcd",
    arguments=RebuildEtcdArguments,
    title=lambda arguments: f"Rebuild the etcd member on {arguments.host}",
    phases=phases,
    hosts=lambda arguments: (arguments.host,),
    needs=concurrency.JOIN,
    admission=Admission(check=check),
    resumption=Resumption(by_same_request=resumed_by_request, risk=resume_risk, revalidate=checked_by_phases),
)
