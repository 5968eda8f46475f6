"""Phases that bring another version of Kubefort itself onto hosts."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from kubefort.errors import KubefortError
from kubefort.model.spec import Trial

from kubefort_coordinator.clients.etcd.quorum import may_stop
from kubefort_coordinator.cluster import etcd_repair, host_health
from kubefort_coordinator.cluster.self_upgrade import version_of
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase, wait_for_all
from kubefort_coordinator.util.text import listed


@dataclass(frozen=True)
class AddPackages(Phase):
    """The coordinator has them, checked; those that no host has, or shall have, go."""

    version: str = ""
    folders: tuple[str, ...] = ()
    name: ClassVar[str] = "add-packages"

    @property
    def title(self) -> str:
        return "Check the packages, and keep them for the hosts"

    async def run(self, coordinator: Coordinator) -> Outcome:
        used = {version_of(coordinator, host.name) for host in coordinator.hosts.members()}
        if all(used):
            coordinator.packages.keep({self.version, *used})
        for folder in self.folders:
            await asyncio.to_thread(coordinator.packages.add, Path(folder))
        return DONE


@dataclass(frozen=True)
class InstallPackages(Phase):
    """Hosts that are well get a Trial, all at once; done when they are well with the new version."""

    hosts: tuple[str, ...] = ()
    version: str = ""
    patience_s: int = 0
    name: ClassVar[str] = "install-packages"
    deadline: ClassVar[float] = 1800.0

    @property
    def title(self) -> str:
        return f"Install Kubefort {self.version} on {listed(self.hosts)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return wait_for_all([self._one(coordinator, name) for name in self.hosts])

    def _one(self, coordinator: Coordinator, name: str) -> str:
        host, wait = coordinator.records.need_host(name), host_health.well(coordinator, name)
        if host.trial_failed:
            raise KubefortError(
                f"{name} {host.trial_failed}",
                f"on {name}, `journalctl -u kubefort-trial -u kubefort-agent` says why; then type the command again",
            )
        if host.trial is None:
            now, machine = version_of(coordinator, name), host.facts.architecture
            if wait or now == self.version:
                return wait
            coordinator.hosts.require_unpaused(name)
            members = etcd_repair.reported(coordinator)  # another agent may want etcd to run otherwise, and restart it
            if name in members and (obstacle := may_stop((*members.values(),), members[name].id)):
                return f"etcd to spare a member ({obstacle})"
            new, former = (coordinator.packages.of(version, machine) for version in (self.version, now))
            trial = Trial(coordinator.publisher.spec(name).generation, self.version, new, former, self.patience_s)
            coordinator.publisher.update_host(name, trial=trial)
        return wait or f"{name} to be well with {self.version}"
