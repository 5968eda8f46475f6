"""The phases that give hosts new settings, and then record those as the settings of the cluster."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import ClassVar

import msgspec
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.network import bgp
from kubefort.model.operations.operation import ConfigureArguments
from kubefort.model.settings.cluster import SETTINGS, ComponentSettings, HostKubelet, RunMode
from kubefort.model.text import format_names

from kubefort_coordinator.core.checks import bgp_peers, etcd_members, host_health
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import cluster_of, with_fields, with_settings
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.core.operations import stored_files
from kubefort_coordinator.core.phases.change import ChangeHosts
from kubefort_coordinator.core.phases.restart import now
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.reconfigure.convert import record_run_modes
from kubefort_coordinator.features.reconfigure.effects import (
    restarts_on_host,
)

SESSIONS_STABLE_S = 3.0
"""How long BGP sessions must stay established after a change. An agent's first report can be from before it."""


@dataclass(frozen=True)
class CheckBgp(Phase):
    """Before any host gets new BGP settings, check that all can use them."""

    arguments: ConfigureArguments = field(kw_only=True)
    name: ClassVar[str] = "check-bgp"
    title: ClassVar[str] = "Check that the hosts can run BIRD"

    async def run(self, coordinator: Coordinator) -> Outcome:
        new = with_fields(coordinator.records.require_cluster().cluster, self.arguments.fields).bgp
        skipped = set(self.arguments.skipped)
        hosts = (host for host in coordinator.hosts.members() if host.name not in skipped)
        return Done(await bgp_peers.check_hosts(coordinator, new, hosts, self.arguments.nodes))


@dataclass(frozen=True)
class _ChangeSettings(ChangeHosts):
    exclusive: ClassVar[bool] = True

    def hint(self, coordinator: Coordinator) -> str:
        return "to change the settings, or to restore the previous ones, edit cluster.yaml and run `kfctl apply` again"


@dataclass(frozen=True)
class RestartWithSettings(_ChangeSettings):
    """Restart a component with new settings, unless it already has them. `requested_at` names the restart."""

    component: str = ""
    requested_at: str = ""
    settings: ComponentSettings = field(default_factory=ComponentSettings)
    name: ClassVar[str] = "restart"

    @property
    def title(self) -> str:
        return f"Restart {self.component} on {format_names(self.hosts)} with new settings"

    @property
    def change_id(self) -> str:
        return f"settings of {self.component}"

    @property
    def stops_etcd(self) -> bool:
        return self.component == "etcd"

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        cluster = coordinator.records.require_cluster().cluster
        name = self.component
        own, wanted = (with_settings(cluster, each).component(name) for each in (host.settings, {name: self.settings}))
        if own == wanted:
            return {}
        return {
            "restarts": {**host.restarts, name: self.requested_at},
            "settings": {**host.settings, name: self.settings},
        }

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        return await host_health.stop_blocker(coordinator, host.name, self.component)

    async def health_blocker(self, coordinator: Coordinator, name: str) -> str | None:
        return await host_health.started_blocker(coordinator, name, self.component)


@dataclass(frozen=True)
class Reconfigure(_ChangeSettings):
    """Give hosts new cluster fields and component settings, restart what they affect, and wait until they are healthy.

    They change together, because a flag can name a file that is added or removed by the same change. `kubelets`
    replaces the hosts' own kubelet settings.
    """

    fields: Mapping[str, object] = field(default_factory=dict)
    components: Mapping[str, ComponentSettings] = field(default_factory=dict)
    kubelets: Mapping[str, HostKubelet] = field(default_factory=dict)
    name: ClassVar[str] = "reconfigure"
    _established: dict[tuple[str, int], float] = field(default_factory=dict, init=False, compare=False, repr=False)

    @property
    def title(self) -> str:
        return f"Apply the new settings on {format_names(self.hosts)}"

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        restarted = restarts_on_host(coordinator, host, self.components, self.fields)
        own = self.kubelets.get(host.name, host.kubelet)
        if restarted is None and own == host.kubelet:
            return {}
        return {
            "kubelet": own,
            "fields": {**host.fields, **self.fields},
            "settings": {**host.settings, **self.components},
            "restarts": {**host.restarts, **dict.fromkeys(restarted or (), now(coordinator))},
        }

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str:
        for name in restarts_on_host(coordinator, host, self.components, self.fields) or ():
            if blocker := await host_health.stop_blocker(coordinator, host.name, name):
                return blocker
        return ""

    async def health_blocker(self, coordinator: Coordinator, name: str) -> str:
        last = "etcd" if "etcd" in run_modes(coordinator.publisher.spec(name)) else "kubelet"
        return await host_health.started_blocker(coordinator, name, last) or self._sessions(coordinator, name)

    def _sessions(self, coordinator: Coordinator, name: str) -> str:
        """Wait for the BGP sessions of a host that got new BGP settings."""
        host = coordinator.records.require_host(name)
        spec = coordinator.publisher.spec(name)
        if "bgp" not in self.fields or "bgp" not in host.fields or not bgp.peers_of(spec.cluster.bgp, spec.node):
            return ""
        key = (name, coordinator.publisher.generation(name))
        now = coordinator.monotonic()
        if wait := bgp_peers.not_established(coordinator, name):
            self._established.pop(key, None)
            return wait
        is_stable = now - self._established.setdefault(key, now) >= SESSIONS_STABLE_S
        return "" if is_stable else f"the BGP sessions of {name} to stay established"


@dataclass(frozen=True)
class RepairMembers(Phase):
    """If etcd has no quorum, give its new settings to all members that keep exiting at once. Otherwise do nothing.

    One at a time, the first would wait for a quorum that needs the others. They keep their data, and are not reverted.
    The rollout then checks each host, and gives it the rest of the change.
    """

    components: Mapping[str, ComponentSettings] = field(default_factory=dict)
    fields: Mapping[str, object] = field(default_factory=dict)
    name: ClassVar[str] = "repair-members"
    title: ClassVar[str] = "Check for etcd members that need the new settings to start"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if not _exited_without_quorum(coordinator):
            return DONE
        members = coordinator.hosts.control_planes("etcd")
        async with coordinator.etcd() as etcd:  # the reports may be out of date
            if any(await asyncio.gather(*(etcd_members.is_in_quorum(etcd, host) for host in members))):
                return DONE
        fields = {key: each for key, each in self.fields.items() if key == "files" or "etcd" in SETTINGS[key].restarts}
        # The flags of another component may depend on those fields.
        components = {name: each for name, each in self.components.items() if fields or name == "etcd"}
        change = Reconfigure(fields=fields, components=components)
        repaired = []
        with coordinator.publisher.transaction():
            for host in _exited_without_quorum(coordinator):
                if "etcd" in (restarts_on_host(coordinator, host, components, fields) or ()):
                    coordinator.hosts.require_unpaused(host.name)
                    coordinator.publisher.update_host(host.name, **change.changes(coordinator, host))
                    repaired.append(host.name)
        return Done(f"etcd has no quorum: restarting {format_names(repaired)} at once") if repaired else DONE


def _exited_without_quorum(coordinator: Coordinator) -> list[HostRecord]:
    """Return the hosts whose etcd member keeps exiting, unless any connected host reports a healthy member."""
    members = coordinator.hosts.control_planes("etcd")
    reports = (coordinator.sessions.condition_of(host.name, "etcd") for host in members)
    if any(report and report.ok for report in reports):
        return []
    return [host for host in members if etcd_members.has_exited(coordinator, host.name)]


@dataclass(frozen=True)
class WriteFiles(Phase):
    """Give hosts new `files` all at once, and wait until they have written them. No component restarts."""

    hosts: tuple[str, ...] = ()
    fields: Mapping[str, object] = field(default_factory=dict)
    name: ClassVar[str] = "write-files"
    _pending: list[str] = field(default_factory=list, init=False, compare=False, repr=False)

    @property
    def title(self) -> str:
        return f"Write the files on {self.hosts[0] if len(self.hosts) == 1 else f'{len(self.hosts)} hosts'}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        pending = self._pending
        if not pending:
            with coordinator.publisher.transaction():
                for host in map(coordinator.records.require_host, self.hosts):
                    coordinator.publisher.update_host(host.name, fields={**host.fields, **self.fields})
            pending.extend(reversed(self.hosts))
        while pending:  # every status report runs this, so it must not look at all hosts
            if wait := host_health.not_converged(coordinator, pending[-1]):
                return Wait(wait)
            pending.pop()
        return DONE


@dataclass(frozen=True)
class RecordSettings(Phase):
    """Store the rolled-out settings as the cluster's settings, so that hosts that join later get them too.

    A `skipped` host that would need a restart keeps its old settings, until the next `kfctl apply`.
    """

    components: Mapping[str, ComponentSettings] = field(default_factory=dict)
    run_modes: Mapping[str, RunMode] = field(default_factory=dict)
    fields: Mapping[str, object] = field(default_factory=dict)
    skipped: tuple[str, ...] = ()
    name: ClassVar[str] = "record-settings"

    @property
    def title(self) -> str:
        return f"Record the settings of {', '.join(dict.fromkeys((*self.components, *self.run_modes, *self.fields)))}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        with coordinator.publisher.transaction():
            cluster = coordinator.records.require_cluster().cluster
            for host in coordinator.records.hosts():
                settings = {name: own for name, own in host.settings.items() if name not in self.components}
                fields = {name: own for name, own in host.fields.items() if name not in self.fields}
                if host.name in self.skipped and restarts_on_host(coordinator, host, self.components, self.fields):
                    old = cluster_of(cluster, host)
                    settings |= {name: old.component(name) for name in self.components}
                    fields |= {name: json.loads(msgspec.json.encode(getattr(old, name))) for name in self.fields}
                coordinator.publisher.update_host(host.name, settings=settings, fields=fields)
            coordinator.publisher.update_cluster(
                cluster=with_fields(with_settings(cluster, self.components), self.fields)
            )
            record_run_modes(coordinator, self.run_modes)
        stored_files.prune(coordinator)
        return DONE
