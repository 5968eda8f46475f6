"""Phases that install another version of Kubefort on hosts."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from kubefort.errors import KubefortError
from kubefort.model.spec import SelfUpgradeSpec

from kubefort_coordinator.artifacts.packages import for_host
from kubefort_coordinator.clients.etcd.quorum import stop_blocker
from kubefort_coordinator.cluster import etcd_repair
from kubefort_coordinator.cluster.health import host_health
from kubefort_coordinator.cluster.self_upgrade import version_of
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.phase import DONE, BatchPhase, Outcome, Phase, wait_for_all
from kubefort_coordinator.util.text import format_names


@dataclass(frozen=True)
class AddPackages(Phase):
    """Verify and store the packages on the coordinator, and delete versions that no host runs or needs."""

    version: str = ""
    directories: tuple[str, ...] = ()
    name: ClassVar[str] = "add-packages"

    @property
    def title(self) -> str:
        return "Verify and store the packages"

    async def run(self, coordinator: Coordinator) -> Outcome:
        used = {version_of(coordinator, host.name) for host in coordinator.hosts.members()}
        if all(used):
            await asyncio.to_thread(coordinator.packages.prune, {self.version, *used})
        for directory in self.directories:
            keys = coordinator.records.require_cluster().cluster.trusted_keys
            await asyncio.to_thread(coordinator.packages.add, Path(directory), keys)
        return DONE


@dataclass(frozen=True)
class InstallPackages(BatchPhase):
    """Upgrade healthy hosts at once, with automatic rollback, and wait until they are healthy on the new version."""

    version: str = ""
    rollback_timeout_s: int = 0
    name: ClassVar[str] = "install-packages"
    deadline: ClassVar[float] = 1800.0

    @property
    def title(self) -> str:
        return f"Install Kubefort {self.version} on {format_names(self.hosts)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return wait_for_all([self._upgrade_host(coordinator, name) for name in self.hosts])

    def _upgrade_host(self, coordinator: Coordinator, name: str) -> str:
        host, wait = coordinator.records.require_host(name), host_health.healthy(coordinator, name)
        if host.self_upgrade_error:
            raise KubefortError(
                f"{name} {host.self_upgrade_error}",
                f"run `journalctl -u kubefort-self-upgrade -u kubefort-agent` on {name} to find the cause, "
                "then re-run the command",
            )
        if host.self_upgrade is None:
            now, machine = version_of(coordinator, name), host.facts.architecture
            if wait or now == self.version:
                return wait
            coordinator.hosts.require_unpaused(name)
            members = etcd_repair.reported(coordinator)  # the new agent may reconfigure and restart etcd
            if name in members and (blocker := stop_blocker((*members.values(),), members[name].id)):
                return f"etcd to tolerate stopping a member ({blocker})"
            keys = coordinator.records.require_cluster().cluster.trusted_keys
            new, former = (
                for_host(coordinator.packages.of(each, keys), each, name, machine) for each in (self.version, now)
            )
            self_upgrade = SelfUpgradeSpec(
                coordinator.publisher.spec(name).generation, self.version, new, former, self.rollback_timeout_s
            )
            coordinator.publisher.update_host(name, self_upgrade=self_upgrade)
        return wait or f"{name} to be healthy on {self.version}"
