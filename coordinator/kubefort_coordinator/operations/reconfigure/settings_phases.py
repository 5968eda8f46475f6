"""Phases that change the settings of a running cluster."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.kubeadm.proxy import proxy_mode
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model import host_files
from kubefort.model.cluster import SETTINGS, Cluster, ComponentSettings, HostKubelet, RunMode

from kubefort_coordinator.cluster import stored_files
from kubefort_coordinator.cluster.health import host_health
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import cluster_of, with_fields, with_settings
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.operations.reconfigure.convert_phases import record_run_modes
from kubefort_coordinator.operations.reconfigure.load_balancer_phases import wait_for_sans
from kubefort_coordinator.phases.change import ChangeHosts
from kubefort_coordinator.phases.restart import now
from kubefort_coordinator.state.records import HostRecord
from kubefort_coordinator.state.records.changes import HostChanges


@dataclass(frozen=True)
class AddCertSANs(Phase):
    """Add SANs to the API server certificates. Existing SANs are kept, because clients may use them."""

    names: tuple[str, ...] = ()
    name: ClassVar[str] = "add-cert-sans"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return f"Add {', '.join(self.names)} to the API server certificates"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return await wait_for_sans(coordinator, self.names)


@dataclass(frozen=True)
class _ChangeSettings(ChangeHosts):
    exclusive: ClassVar[bool] = True

    @property
    def change_id(self) -> str:
        return self.title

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
        return f"Restart {self.component} on {self.host} with new settings"

    @property
    def stops_etcd(self) -> bool:
        return self.component == "etcd"

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        cluster, name = coordinator.records.require_cluster().cluster, self.component
        own, wanted = (with_settings(cluster, each).component(name) for each in (host.settings, {name: self.settings}))
        if own == wanted:
            return {}
        return {
            "restarts": {**host.restarts, name: self.requested_at},
            "settings": {**host.settings, name: self.settings},
        }

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str:
        return await host_health.may_stop(coordinator, host.name, self.component)

    async def health(self, coordinator: Coordinator, name: str) -> str:
        return await host_health.started(coordinator, name, self.component)


def restarted_by(old: Cluster, new: Cluster) -> set[str]:
    """Return the components that must restart on a host whose settings change from `old` to `new`."""
    names = {name for name in (*old.components, *new.components) if old.component(name) != new.component(name)}
    changed = (setting for name, setting in SETTINGS.items() if getattr(old, name) != getattr(new, name))
    names.update(name for setting in changed for name in setting.restarts)
    return names.union(*(host_files.users(each, file) for each in (old, new) for file in {*old.files} ^ {*new.files}))


@dataclass(frozen=True)
class Reconfigure(_ChangeSettings):
    """Give a host new cluster fields and component settings, restart what they affect, and wait until it is healthy.

    They change together, because a flag can name a file that is added or removed by the same change. `kubelet` replaces
    the host's own kubelet settings.
    """

    fields: Mapping[str, object] = field(default_factory=dict)
    components: Mapping[str, ComponentSettings] = field(default_factory=dict)
    kubelet: HostKubelet | None = None
    name: ClassVar[str] = "reconfigure"

    @property
    def title(self) -> str:
        return f"Apply the new settings on {self.host}"

    def _own(self, host: HostRecord) -> HostKubelet:
        return self.kubelet or host.kubelet

    def _restarted(self, coordinator: Coordinator, host: HostRecord) -> list[str] | None:
        """Return the components to restart, or None if the host already has the new settings."""
        old = cluster_of(coordinator.records.require_cluster().cluster, host)
        new = with_fields(with_settings(old, self.components), self.fields)
        running = run_modes(coordinator.publisher.spec(host.name))
        # etcd is last, because preparing it moves the leader.
        return (
            sorted(restarted_by(old, new) & running.keys(), reverse=True)
            if new != old or self._own(host) != host.kubelet
            else None
        )

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        restarted = self._restarted(coordinator, host)
        if restarted is None:
            return {}
        return {
            "kubelet": self._own(host),
            "fields": {**host.fields, **self.fields},
            "settings": {**host.settings, **self.components},
            "restarts": {**host.restarts, **dict.fromkeys(restarted, now(coordinator))},
        }

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str:
        for name in self._restarted(coordinator, host) or ():
            if blocker := await host_health.may_stop(coordinator, host.name, name):
                return blocker
        return ""

    async def health(self, coordinator: Coordinator, name: str) -> str:
        last = "etcd" if "etcd" in run_modes(coordinator.publisher.spec(name)) else "kubelet"
        return await host_health.started(coordinator, name, last)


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
class RemoveCoreComponents(Phase):
    """Delete the add-ons that `fields` turn off. Run before they are recorded: afterwards an add-on is the operator's.

    The Corefile and the kube-dns Service stay, because a replacement may use them. So does an object that a listed
    add-on has taken over.
    """

    fields: Mapping[str, object] = field(default_factory=dict)
    name: ClassVar[str] = "remove-addons"

    @property
    def title(self) -> str:
        return "Remove the add-ons that are turned off"

    async def run(self, coordinator: Coordinator) -> Outcome:
        old = coordinator.records.require_cluster().cluster
        new = with_fields(old, self.fields)
        doomed = []
        if proxy_mode(old) != "none" and proxy_mode(new) == "none":
            doomed += [
                ("DaemonSet", "kube-proxy", "kube-system", "apps/v1"),
                ("ConfigMap", "kube-proxy", "kube-system", "v1"),
            ]
        if old.dns != "none" and new.dns == "none":
            doomed += [("Deployment", "coredns", "kube-system", "apps/v1")]
        refs = (ref for each in coordinator.records.addons() for ref in each.objects)
        taken = {(ref.kind, ref.name, ref.namespace, ref.api_version) for ref in refs}
        for each in (each for each in doomed if each not in taken):
            await coordinator.kubernetes().delete(*each)
        return DONE


@dataclass(frozen=True)
class RecordSettings(Phase):
    """Store the rolled-out settings as the cluster's settings, so that hosts that join later get them too."""

    components: Mapping[str, ComponentSettings] = field(default_factory=dict)
    run_modes: Mapping[str, RunMode] = field(default_factory=dict)
    fields: Mapping[str, object] = field(default_factory=dict)
    name: ClassVar[str] = "record-settings"

    @property
    def title(self) -> str:
        return f"Record the settings of {', '.join(dict.fromkeys((*self.components, *self.run_modes, *self.fields)))}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        with coordinator.publisher.transaction():
            cluster = with_settings(coordinator.records.require_cluster().cluster, self.components)
            for host in coordinator.records.hosts():
                remaining = {name: own for name, own in host.settings.items() if name not in self.components}
                fields = {name: own for name, own in host.fields.items() if name not in self.fields}
                coordinator.publisher.update_host(host.name, settings=remaining, fields=fields)
            coordinator.publisher.update_cluster(cluster=with_fields(cluster, self.fields))
            record_run_modes(coordinator, self.run_modes)
        stored_files.prune(coordinator)
        return DONE
