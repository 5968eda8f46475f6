"""The rebuild operation: recreate an etcd member whose data is lost or corrupt from the other members."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import Refused
from kubefort.model.operations.etcd_operation import RebuildEtcdArguments
from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core.checks.etcd_members import list_members, member_health, member_of, transfer_leadership
from kubefort_coordinator.core.checks.host_health import not_converged
from kubefort_coordinator.core.clients.etcd.quorum import remove_blocker
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, OperationType, Resumption, Risk, checked_by_phases
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.core.phases.control_plane import JoinEtcd
from kubefort_coordinator.core.phases.nodes import RegisterNodes
from kubefort_coordinator.core.state.records.documents import HostRecord, OperationRecord
from kubefort_coordinator.features.etcd_repair import decision
from kubefort_coordinator.features.etcd_repair.defragment_phases import free_bytes, require_space, statuses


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
        if self.force or not decision.may_be_alive(coordinator, self.host):
            await self._require_space(coordinator)
        host = coordinator.records.require_host(self.host)
        if host.etcd is not None:
            blocker = await self._blocker(coordinator, host)
            if blocker is not None:
                return Wait(blocker, 1.0) if blocker else DONE
            cause = decision.damage(coordinator, host.name)
            why = f": {cause.summary}" if cause is not None else ""
            message = f"rebuilding the etcd member on {host.name} (its old data is kept in /var/lib/etcd){why}"
            coordinator.events.record(host.name, "EtcdMemberRetired", message, warning=True)
            coordinator.publisher.update_host(host.name, etcd=None)
        wait = not_converged(coordinator, host.name)
        return Wait(wait) if wait else DONE

    async def _require_space(self, coordinator: Coordinator) -> None:
        """Raise KubefortError if the host lacks the space for the others' database. Its old data is kept."""
        if self.host in (free := free_bytes(coordinator)):
            async with coordinator.etcd() as etcd:
                others = [
                    member for member in await list_members(etcd, coordinator.records) if member.name != self.host
                ]
                size = max((status.db_size for _, status in await statuses(etcd, others)), default=0)
            require_space("rebuild", self.host, size, free)

    async def _blocker(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        """Return what to wait for before retiring the member: None to retire it now, "" to keep it."""
        others = [plane for plane in coordinator.hosts.control_planes("etcd") if plane.name != host.name]
        if not others:
            raise Refused(
                f"{host.name} has the only remaining etcd member", "repair the other members first; run `kfctl doctor`"
            )
        async with coordinator.etcd(*others) as etcd:
            members = await list_members(etcd, coordinator.records)
            own = member_of(members, host)
            if own is None:
                return None
            health = await member_health(etcd, members)
            healthy = next(view.healthy for view in health if view.id == own.id)
            lost = decision.damage(coordinator, host.name) is not None
            if (own.is_learner and not lost) or (healthy and not self.force):
                return ""
            if not self.force and decision.may_be_alive(coordinator, host.name):
                return f"the etcd member on {host.name} to answer, because its agent reports no fault"
            blocker = remove_blocker(health, own.id, forced=self.force)
            if blocker:
                return f"the other etcd members ({blocker})"
            await transfer_leadership(coordinator, etcd, own, health)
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
    others = decision.reported(coordinator)
    own = others.pop(host.name, None)
    if not others:
        raise Refused(
            f"cannot rebuild the only etcd member, on {host.name}: there is no other member to copy the data from",
            f"check /var/lib/etcd on {host.name}; if the data is lost, run `kfctl restore --snapshot SNAPSHOT`",
        )
    if own is not None and decision.may_be_alive(coordinator, host.name) and not arguments.force:
        raise Refused(
            f"the etcd member on {host.name} is {'healthy' if own.healthy else 'slow, but has not failed'}",
            f"run `kfctl etcd rebuild {host.name} --force` to rebuild it anyway",
        )


def resume_risk(stopped: OperationRecord, coordinator: Coordinator) -> Risk:
    """Refuse to retire a working member on an old --force. Without that flag, RetireEtcdMember keeps such a member."""
    retired, joined = (phase.status == "done" for phase in stopped.state.phases[:2])
    is_forced = stopped.arguments.get("force") and (joined or not retired)
    return "refused" if is_forced and decision.may_be_alive(coordinator, stopped.hosts[0]) else "none"


def resumed_by_request(stopped: OperationRecord, coordinator: Coordinator) -> bool:
    """Return False if the new member has joined, and has lost its data too. Only a new rebuild replaces it."""
    return stopped.state.phases[1].status != "done" or decision.damage(coordinator, stopped.hosts[0]) is None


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
