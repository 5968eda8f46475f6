"""Phases that move the coordinator state into or out of etcd."""

from dataclasses import dataclass
from typing import ClassVar

import msgspec
from kubefort.model.settings.cluster import StoreKind
from kubefort.system import files, paths

from kubefort_coordinator.core import coordinators as replication
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait, wait_for_all
from kubefort_coordinator.core.engine.queue import RECONNECT_S
from kubefort_coordinator.core.state.records.documents import HealthBaseline, OperatorRecord
from kubefort_coordinator.lifecycle.hosts import host_health
from kubefort_coordinator.lifecycle.replication.etcd_store import HEAD, PREFIX
from kubefort_coordinator.lifecycle.replication.memory import ReplicationMemory
from kubefort_coordinator.lifecycle.rollout import health_gates

ROOT = "root@control-planes"


@dataclass(frozen=True)
class StartCoordinators(Phase):
    """Copy the bundles to every control-plane host, start a standby coordinator there, and wait for a healthy etcd."""

    name: ClassVar[str] = "start-coordinators"
    title: ClassVar[str] = "Copy the bundles and start a coordinator on every control-plane host"
    deadline: ClassVar[float] = 1800.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        if not coordinator.records.require_cluster().store_epoch:
            begin_epoch(coordinator)
        blockers = [host_health.health_blocker(coordinator, host.name) for host in coordinator.hosts.control_planes()]
        if any(blockers):
            return wait_for_all(blockers)
        return wait_for_all([await health_gates.etcd_blocker(coordinator, HealthBaseline())])


@dataclass(frozen=True)
class MigrateStore(Phase):
    """Restart this coordinator with the other store. The coordinator that leads afterwards completes the phase."""

    to: StoreKind = "etcd"
    name: ClassVar[str] = "migrate-store"

    @property
    def title(self) -> str:
        if self.to == "etcd":
            return "Migrate the coordinator state to etcd"
        return "Migrate the coordinator state to SQLite and remove it from the other hosts"

    async def run(self, coordinator: Coordinator) -> Outcome:
        # Setting `migrate` restarts the coordinator on the other store. This phase then runs again, and records that.
        if coordinator.store_kind != self.to:
            if self.to == "etcd":
                # The hosts may have lost their coordinators since the previous phase, if the operation was resumed.
                outcome = await StartCoordinators().run(coordinator)
                if not isinstance(outcome, Done):
                    return outcome
                await delete_old_state(coordinator)
            coordinator.memory(ReplicationMemory).migrate.set()
            return Wait("the coordinator to restart")
        record = coordinator.records.require_cluster()
        epoch = record.store_epoch if self.to == "etcd" else 0
        coordinator.publisher.update_cluster(
            cluster=msgspec.structs.replace(record.cluster, store=self.to), store_epoch=epoch
        )
        return DONE


@dataclass(frozen=True)
class ChooseStoreAutomatically(Phase):
    """Record the setting. `replicas` follows it."""

    name: ClassVar[str] = "choose-store-automatically"
    title: ClassVar[str] = "Let the number of control-plane hosts decide the store"

    async def run(self, coordinator: Coordinator) -> Outcome:
        cluster = coordinator.records.require_cluster().cluster
        coordinator.publisher.update_cluster(cluster=msgspec.structs.replace(cluster, store="auto"))
        return DONE


@dataclass(frozen=True)
class MoveCoordinator(Phase):
    """Before `host` is removed: let another coordinator lead and, if only that one remains, continue with SQLite."""

    name: ClassVar[str] = "move-coordinator"

    @property
    def title(self) -> str:
        return f"Hand over the coordinator of {self.host}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        remaining = [host for host in coordinator.hosts.control_planes("node") if host.name != self.host]
        leader_is_on_remaining_host = any(host.address == coordinator.records.settings().address for host in remaining)
        if coordinator.store_kind == "etcd" and remaining and not leader_is_on_remaining_host:
            health_results = [host_health.health_blocker(coordinator, host.name) for host in remaining]
            blockers = [blocker for blocker in health_results if blocker]
            has_healthy_successor = len(blockers) < len(remaining)
            if has_healthy_successor:
                coordinator.memory(ReplicationMemory).resign.set()
                return Wait("another coordinator to lead")
            if len(remaining) == 1:
                # Leaving etcd now would keep the only copy of the state on the host that is removed.
                return Wait(blockers[0], 1.0)
        if len(remaining) <= 1:
            return await LeaveEtcd().run(coordinator)
        return DONE


@dataclass(frozen=True)
class LeaveEtcd(Phase):
    """Continue as the only coordinator, without changing the cluster's `store` setting."""

    name: ClassVar[str] = "leave-etcd"
    title: ClassVar[str] = "Switch to a single coordinator"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if coordinator.store_kind == "etcd":
            coordinator.memory(ReplicationMemory).migrate.set()
            return Wait("the coordinator to restart")
        coordinator.publisher.update_cluster(store_epoch=0)
        return _wait_for_agents(coordinator)


@dataclass(frozen=True)
class DeleteOldState(Phase):
    """Delete the coordinator state that a restore brought back."""

    name: ClassVar[str] = "delete-old-state"
    title: ClassVar[str] = "Delete the old coordinator state from etcd"

    async def run(self, coordinator: Coordinator) -> Outcome:
        await delete_old_state(coordinator)
        return DONE


@dataclass(frozen=True)
class ReturnToEtcd(Phase):
    """Undo LeaveEtcd. If a control-plane host is missing, leave that to `replicas`."""

    name: ClassVar[str] = "return-to-etcd"
    title: ClassVar[str] = "Start a coordinator on every control-plane host again"
    deadline: ClassVar[float] = StartCoordinators.deadline

    async def run(self, coordinator: Coordinator) -> Outcome:
        if coordinator.store_kind == "etcd":
            return DONE
        if blocker := replication.blocker(coordinator):
            outcome = _wait_for_agents(coordinator)
            if not isinstance(outcome, Done):
                return outcome
            return Done(f"one coordinator for now: the others start automatically, after waiting for {blocker}")
        return await MigrateStore(to="etcd").run(coordinator)


def begin_epoch(coordinator: Coordinator) -> int:
    """Begin a new log in etcd, and return its epoch. Each control-plane host copies the bundles and starts a
    replica.
    """
    epoch = int(coordinator.clock() * 1000)
    ensure_keys(coordinator, epoch)
    if coordinator.store_kind == "sqlite":
        # How far this host has read the logs of earlier epochs no longer matters.
        for earlier_log, _ in coordinator.records.store.items(HEAD):
            coordinator.records.store.delete(HEAD, earlier_log)
    if not coordinator.records.require_cluster().store_epoch:
        coordinator.sessions.expect_reconnect()
    coordinator.publisher.update_cluster(store_epoch=epoch)
    return epoch


def ensure_keys(coordinator: Coordinator, epoch: int) -> None:
    """Create the store key, and the operator ROOT unless its key is still admitted. A revoked key is never reused.

    An admitted ROOT keeps its role, and the keys that its copies of kfctl.json got in a rotation of the fleet CA.
    """
    root = coordinator.records.operator(ROOT)
    if root is not None:
        key_hash = coordinator.pki.ensure_ha_keys(epoch, ROOT)
        if key_hash in root.key_hashes:
            return
    # Without its certificate, ROOT gets a new key.
    files.remove(coordinator.directory / paths.LOCAL_OPERATOR / "tls.crt")
    new_key_hash = coordinator.pki.ensure_ha_keys(epoch, ROOT)
    coordinator.records.put_operator(OperatorRecord(ROOT, (new_key_hash,), "admin"))
    coordinator.events.record("", "OperatorCreated", f"created {ROOT} with the role admin and a new key")


async def delete_old_state(coordinator: Coordinator) -> None:
    """Delete the logs of earlier store epochs, so that a host that missed their end cannot lead from one.

    An external etcd is left alone, because it may hold the logs of other clusters.
    """
    if coordinator.store_kind == "sqlite" and not coordinator.records.require_cluster().cluster.external_etcd:
        async with coordinator.etcd() as etcd:
            await etcd.delete_prefix(PREFIX)


def _wait_for_agents(coordinator: Coordinator) -> Outcome:
    """Wait for the agents on the control-plane hosts to report, unless they have been away for a while.

    Every agent reconnects when it learns that there are several coordinators.
    """
    sessions = coordinator.sessions
    reconnecting = [
        host.name
        for host in coordinator.hosts.control_planes()
        if sessions.status_of(host.name) is None and sessions.disconnected_for(host.name) < RECONNECT_S
    ]
    return wait_for_all([f"the agent on {name} to reconnect" for name in reconnecting], 1.0)
