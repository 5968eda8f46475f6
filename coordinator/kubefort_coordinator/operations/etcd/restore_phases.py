"""Phases by which a cluster gets etcd's data back: from a snapshot, or from the one member that is left."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import msgspec
from kubefort.errors import Refused, Unavailable
from kubefort.kubeadm.addresses import endpoint, split_endpoint
from kubefort.model.spec import EtcdMembership, EtcdRestore

from kubefort_coordinator.cluster.etcd_members import peer_url
from kubefort_coordinator.cluster.host_health import not_converged
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import node_of
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase, Wait, wait_for_all
from kubefort_coordinator.phases.control_plane import POLL_INTERVAL_S
from kubefort_coordinator.phases.restart import now

SILENT_S = 20.0
"""For so long etcd must have answered nobody: longer than an election, or a member's restart."""


@dataclass(frozen=True)
class RequireLostQuorum(Phase):
    """The quorum guard turned round: an etcd that works is not replaced. `hosts`: who takes part."""

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "require-lost-quorum"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return "Make sure that etcd has lost its quorum"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if not coordinator.hosts.control_planes("etcd"):
            return DONE
        token = coordinator.records.require_cluster().etcd_token
        try:
            async with coordinator.etcd() as etcd:
                members = await etcd.members()
        except Unavailable as error:
            well = [host.name for host in coordinator.hosts.control_planes() if _serves(coordinator, host.name)]
            if coordinator.timers.elapsed("etcd-unreachable", token, active=not well) >= SILENT_S:
                self._require_hosts(coordinator)
                return DONE
            why = f"{', '.join(well)} says that the API server is well" if well else error.message
            return Wait(f"etcd to answer, or not to for {SILENT_S:.0f} s ({why})", 1.0)
        raise Refused(
            f"etcd has a quorum ({len(members)} members): a restore would take away all that was written since",
            "mend what is wrong with `kfctl doctor`; to go back nevertheless, say --discard-current-data",
        )

    def _require_hosts(self, coordinator: Coordinator) -> None:
        """A rack may die host by host: a restore would wait for those that followed."""
        gone = [name for name in self.hosts if coordinator.sessions.session(name).connections <= 0]
        if gone:
            raise Refused(
                f"{', '.join(gone)} went away since the restore began; nothing was stopped",
                "type `kfctl etcd restore` again: it goes on with the hosts that are left",
            )


def _serves(coordinator: Coordinator, name: str) -> bool:
    """Whether a host's API server is ready, which it is not without a quorum of etcd."""
    session = coordinator.sessions.session(name)
    condition = session.status.condition("kube-apiserver") if session.status and session.connections > 0 else None
    return condition is not None and condition.ok


@dataclass(frozen=True)
class StopControlPlanes(Phase):
    """No API server and no etcd member of the former cluster runs any more; pods on the hosts go on.

    A host that is not among `hosts` stops when it is connected again.
    """

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "stop-control-planes"

    @property
    def title(self) -> str:
        return f"Stop etcd and the API servers on {', '.join(self.hosts)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        former = coordinator.hosts.control_planes("etcd") if record.restored != record.etcd_token else ()
        with coordinator.publisher.transaction():
            for host in former:
                if host.etcd is not None and host.etcd.token != record.etcd_token:
                    coordinator.publisher.update_host(host.name, etcd=None)
        stopped = [name for name in self.hosts if coordinator.records.require_host(name).etcd is None]
        return wait_for_all([not_converged(coordinator, name) for name in stopped], POLL_INTERVAL_S)


@dataclass(frozen=True)
class RestoreEtcd(Phase):
    """A new cluster of one member, with data from a snapshot ("": those that the host has). The old ones stay aside."""

    snapshot: str = ""
    name: ClassVar[str] = "restore-etcd"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Restore etcd on {self.host} from {self.snapshot or 'the data that it has'}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record, host = coordinator.records.require_cluster(), coordinator.records.require_host(self.host)
        if host.etcd is None:
            source = coordinator.records.require_snapshot(self.snapshot).data if self.snapshot else None
            members = ((host.name, peer_url(host)),)
            membership = EtcdMembership(members, "new", record.etcd_token, EtcdRestore(source))
            with coordinator.publisher.transaction():
                self._lead_clients_here(coordinator)
                coordinator.publisher.update_host(host.name, etcd=membership)
                coordinator.publisher.advance_stage(host.name, "control-plane")
            return Wait(f"{host.name} to take that up", POLL_INTERVAL_S)
        async with coordinator.etcd(host) as etcd:
            try:
                await etcd.members()
            except Unavailable as error:
                return Wait(
                    not_converged(coordinator, host.name) or f"etcd of {host.name} ({error.message})", POLL_INTERVAL_S
                )
        if record.restored != record.etcd_token:
            with coordinator.publisher.transaction():
                coordinator.publisher.update_host(host.name, etcd=msgspec.structs.replace(host.etcd, restore=None))
                coordinator.publisher.update_cluster(restored=record.etcd_token, first=host.name, revision=0)
                for each in coordinator.records.hosts():  # a kubelet registers its node only when it starts
                    coordinator.publisher.update_host(
                        each.name, restarts={**each.restarts, "kubelet": now(coordinator)}
                    )
        return DONE

    def _lead_clients_here(self, coordinator: Coordinator) -> None:
        """Where clients reach the API at the address of a control plane that is gone, they shall at this one's."""
        record, host = coordinator.records.require_cluster(), coordinator.records.require_host(self.host)
        known = split_endpoint(record.cluster.endpoint)[0] if record.cluster.endpoint else ""
        gone = [
            each for each in coordinator.hosts.control_planes() if coordinator.sessions.disconnected_for(each.name) > 0
        ]
        if any(known == each.address for each in gone):
            cluster = msgspec.structs.replace(record.cluster, endpoint="")
            here = endpoint(cluster, node_of(cluster, host))
            coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(cluster, endpoint=here))
