"""Phases that restore etcd from a snapshot or from the data of a surviving member."""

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

UNREACHABLE_S = 20.0
"""How long etcd must be unreachable before quorum counts as lost: longer than an election or a member restart."""


@dataclass(frozen=True)
class RequireLostQuorum(Phase):
    """Refuse to replace an etcd cluster that still has quorum. `hosts` are the hosts in the restore."""

    hosts: tuple[str, ...] = ()
    name: ClassVar[str] = "require-lost-quorum"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return "Verify that etcd has lost quorum"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if not coordinator.hosts.control_planes("etcd"):
            return DONE
        token = coordinator.records.require_cluster().etcd_token
        try:
            async with coordinator.etcd() as etcd:
                members = await etcd.members()
        except Unavailable as error:
            healthy = [host.name for host in coordinator.hosts.control_planes() if _serves(coordinator, host.name)]
            if coordinator.timers.elapsed("etcd-unreachable", token, active=not healthy) >= UNREACHABLE_S:
                self._require_hosts(coordinator)
                return DONE
            why = f"the API server is still healthy on {', '.join(healthy)}" if healthy else error.message
            return Wait(f"etcd to respond, or to stay unreachable for {UNREACHABLE_S:.0f} s ({why})", 1.0)
        raise Refused(
            f"etcd still has quorum ({len(members)} members): a restore would discard its current data",
            "run `kfctl doctor` to diagnose the problem, or pass --discard-current-data to restore anyway",
        )

    def _require_hosts(self, coordinator: Coordinator) -> None:
        """Raise Refused if a host has disconnected: a rack may fail host by host, and the restore would hang."""
        disconnected = [name for name in self.hosts if coordinator.sessions.session(name).connections <= 0]
        if disconnected:
            raise Refused(
                f"{', '.join(disconnected)} disconnected after the restore started; nothing was stopped",
                "re-run `kfctl etcd restore` to continue with the remaining hosts",
            )


def _serves(coordinator: Coordinator, name: str) -> bool:
    """Return whether the host's API server is ready, which requires etcd quorum."""
    session = coordinator.sessions.session(name)
    condition = session.status.condition("kube-apiserver") if session.status and session.connections > 0 else None
    return condition is not None and condition.ok


@dataclass(frozen=True)
class StopControlPlanes(Phase):
    """Stop all API servers and etcd members of the old cluster. Other pods keep running.

    A host that is not in `hosts` stops them when it reconnects.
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
    """Start a one-member cluster from `snapshot`, or from the host's own data if it is "". The old data is kept."""

    snapshot: str = ""
    name: ClassVar[str] = "restore-etcd"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Restore etcd on {self.host} from {self.snapshot or 'its local data'}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record, host = coordinator.records.require_cluster(), coordinator.records.require_host(self.host)
        if host.etcd is None:
            source = coordinator.records.require_snapshot(self.snapshot).data if self.snapshot else None
            members = ((host.name, peer_url(host)),)
            membership = EtcdMembership(members, "new", record.etcd_token, EtcdRestore(source))
            with coordinator.publisher.transaction():
                self._move_endpoint(coordinator)
                coordinator.publisher.update_host(host.name, etcd=membership)
                coordinator.publisher.advance_stage(host.name, "control-plane")
            return Wait(f"{host.name} to start the restore", POLL_INTERVAL_S)
        async with coordinator.etcd(host) as etcd:
            try:
                await etcd.members()
            except Unavailable as error:
                return Wait(
                    not_converged(coordinator, host.name) or f"etcd on {host.name} ({error.message})", POLL_INTERVAL_S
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

    def _move_endpoint(self, coordinator: Coordinator) -> None:
        """Point the API endpoint at this host if it is the address of a disconnected control-plane host."""
        record, host = coordinator.records.require_cluster(), coordinator.records.require_host(self.host)
        known = split_endpoint(record.cluster.endpoint)[0] if record.cluster.endpoint else ""
        disconnected = [
            each for each in coordinator.hosts.control_planes() if coordinator.sessions.disconnected_for(each.name) > 0
        ]
        if any(known == each.address for each in disconnected):
            cluster = msgspec.structs.replace(record.cluster, endpoint="")
            here = endpoint(cluster, node_of(cluster, host))
            coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(cluster, endpoint=here))
