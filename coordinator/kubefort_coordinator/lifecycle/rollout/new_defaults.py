"""Give hosts the flags and files of this Kubefort version. See kubefort.model.settings.defaults."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import ClassVar

import kubefort
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.hosts.status import NodeStatus
from kubefort.model.settings import defaults
from kubefort.model.settings.defaults import HostChange
from kubefort.model.text import format_names

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.hosts import host_health
from kubefort_coordinator.lifecycle.rollout.change import ChangeHosts


def pending(coordinator: Coordinator, host: HostRecord) -> list[HostChange]:
    """Return what the newest defaults would change on a host."""
    newer = [change for change in defaults.HOST_CHANGES if change.version > host.defaults_version]
    if not newer:
        return []
    spec = coordinator.publisher.spec(host.name)
    components = run_modes(spec)
    return [change for change in newer if change.component in components and change.affects(spec.cluster)]


def _can_take(coordinator: Coordinator, host: HostRecord) -> bool:
    """Return whether a host runs this version of Kubefort, and can no longer be rolled back to the last one."""
    return host.self_upgrade is None and coordinator.sessions.version_of(host.name) == kubefort.__version__


def record_if_nothing_changes(coordinator: Coordinator, name: str, status: NodeStatus) -> None:
    """Give a host the newest defaults if that restarts nothing, so that they apply to its later settings."""
    host = coordinator.records.host(name)
    if host is None or host.defaults_version >= defaults.CURRENT or not host.joined or host.attempt is not None:
        return
    # Only then has the agent removed the unit that would roll its self-upgrade back.
    has_converged = status.converged and status.observed_generation == coordinator.publisher.generation(name)
    if has_converged and _can_take(coordinator, host) and not pending(coordinator, host):
        coordinator.publisher.update_host(name, defaults_version=defaults.CURRENT)


def due(coordinator: Coordinator, names: Iterable[str]) -> tuple[str, ...]:
    """Return the hosts among these that a rollout gives the newest defaults. A repair gives them to none."""
    hosts = [host for host in map(coordinator.records.host, names) if host is not None]
    outdated = [host for host in hosts if pending(coordinator, host) and _can_take(coordinator, host)]
    if not outdated:
        return ()
    for host in (*outdated, *coordinator.hosts.control_planes()):
        status = coordinator.sessions.status_of(host.name)
        if status is None or not status.healthy:
            return ()
    return tuple(host.name for host in outdated)


def describe(changes: Iterable[HostChange]) -> tuple[str, ...]:
    """Return one sentence for each change."""
    return tuple(
        f"Kubefort {kubefort.__version__} restarts {change.component} to {change.description}" for change in changes
    )


@dataclass(frozen=True)
class ApplyNewDefaults(ChangeHosts):
    """Give hosts the newest defaults. `differences` is what that changes on any of them."""

    differences: tuple[HostChange, ...] = ()
    name: ClassVar[str] = "new-defaults"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return f"Apply the defaults of Kubefort {kubefort.__version__} on {format_names(self.hosts)}"

    @property
    def warnings(self) -> tuple[str, ...]:
        return describe(self.differences)

    @property
    def stops_etcd(self) -> bool:
        return any(change.component == "etcd" for change in self.differences)

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        return {} if host.defaults_version >= defaults.CURRENT else {"defaults_version": defaults.CURRENT}

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        for change in pending(coordinator, host):
            if blocker := await host_health.stop_blocker(coordinator, host.name, change.component):
                return blocker
        return None

    async def health_blocker(self, coordinator: Coordinator, name: str) -> str | None:
        # The check for any component covers the whole host. The one for etcd also asks the etcd member.
        return await host_health.started_blocker(coordinator, name, "etcd" if self.stops_etcd else "kubelet")


def phase_for(coordinator: Coordinator, names: tuple[str, ...]) -> ApplyNewDefaults:
    """Return the phase for these hosts of one batch."""
    hosts = map(coordinator.records.require_host, names)
    differences = dict.fromkeys(change for host in hosts for change in pending(coordinator, host))
    return ApplyNewDefaults(hosts=names, differences=tuple(differences))
