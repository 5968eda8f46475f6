"""A phase by which an etcd member gives up its data, to begin anew."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import Refused

from kubefort_coordinator.clients.etcd.quorum import remove_blocker
from kubefort_coordinator.cluster import etcd_repair
from kubefort_coordinator.cluster.etcd_members import member_health, member_of, transfer_leadership
from kubefort_coordinator.cluster.host_health import not_converged
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.state.records import HostRecord


@dataclass(frozen=True)
class RetireEtcdMember(Phase):
    """The host's member stops for good; its agent puts the data aside when the host gets another one. Nothing is
    touched while the others have no quorum without it. `force`: also a member that is well.

    A learner is what an earlier try has made: it goes on, unless its data are lost as well.
    """

    force: bool = False
    name: ClassVar[str] = "retire-etcd-member"
    deadline: ClassVar[float] = 300.0
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Stop the etcd member of {self.host} for good"

    async def run(self, coordinator: Coordinator) -> Outcome:
        host = coordinator.records.require_host(self.host)
        if host.etcd is not None:
            blocker = await self._blocker(coordinator, host)
            if blocker is not None:
                return Wait(blocker, 1.0) if blocker else DONE
            cause = etcd_repair.damage(coordinator, host.name)
            why = f": {cause.summary}" if cause is not None else ""
            message = f"the etcd member of {host.name} begins anew, its data stay there in /var/lib/etcd{why}"
            coordinator.events.record(host.name, "EtcdMemberRetired", message, warning=True)
            coordinator.publisher.update_host(host.name, etcd=None)
        wait = not_converged(coordinator, host.name)
        return Wait(wait) if wait else DONE

    async def _blocker(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        """What is to be waited for before the member may go; "": it shall stay, None: it may go."""
        others = [each for each in coordinator.hosts.control_planes("etcd") if each.name != host.name]
        if not others:
            raise Refused(f"{host.name} has the only etcd member left", "mend the others first: `kfctl doctor`")
        async with coordinator.etcd(*others) as etcd:
            members = await etcd.members()
            own = member_of(members, host)
            if own is None:
                return None
            seen = await member_health(etcd, members)
            healthy = next(view.healthy for view in seen if view.id == own.id)
            lost = etcd_repair.damage(coordinator, host.name) is not None
            if (own.is_learner and not lost) or (healthy and not self.force):
                return ""
            blocker = remove_blocker(seen, own.id, forced=self.force)
            if blocker:
                return f"the other etcd members ({blocker})"
            await transfer_leadership(coordinator, etcd, own, seen)
        return None
