"""The phases that give hosts new settings, and then record those as the settings of the cluster."""

import asyncio
import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import ClassVar

import msgspec
from kubefort.model.network import bgp
from kubefort.model.operations.operation import ConfigureArguments
from kubefort.model.settings.cluster import SETTINGS, Cluster, ComponentSettings, HostKubelet, NodePool, RunMode
from kubefort.model.text import format_names

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import cluster_of, with_fields, with_settings
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.hosts import bgp_peers, etcd_members, host_health, stored_files
from kubefort_coordinator.lifecycle.nodes.labels import node_write
from kubefort_coordinator.lifecycle.reconfigure import node_pools
from kubefort_coordinator.lifecycle.reconfigure.convert import record_run_modes
from kubefort_coordinator.lifecycle.reconfigure.effects import components_on, restarts_for_pool, restarts_on_host
from kubefort_coordinator.lifecycle.rollout.change import ChangeHosts
from kubefort_coordinator.lifecycle.rollout.restart import now

SESSIONS_STABLE_S = 3.0
"""How long BGP sessions must stay established after a change. An agent's first report can be from before it."""
_KUBELET_FIELD = "kubelet"
"""A host has this field, with the value that it uses anyway, during a change of its own or its pool's settings."""


@dataclass(frozen=True)
class CheckBgp(Phase):
    """Before any host gets new BGP settings, check that all can use them."""

    arguments: ConfigureArguments = field(kw_only=True)
    name: ClassVar[str] = "check-bgp"
    title: ClassVar[str] = "Check that the hosts can run BIRD"

    async def run(self, coordinator: Coordinator) -> Outcome:
        new_bgp = with_fields(coordinator.records.require_cluster().cluster, self.arguments.fields).bgp
        skipped = set(self.arguments.skipped)
        hosts = (host for host in coordinator.hosts.members() if host.name not in skipped)
        return Done(await bgp_peers.check_hosts(coordinator, new_bgp, hosts, self.arguments.nodes))


@dataclass(frozen=True)
class Reconfigure(ChangeHosts):
    """Give hosts new cluster fields and component settings, restart what they affect, and wait until they are healthy.

    Both change together, because a flag can name a file that is added or removed by the same change.

    A plan takes each key of a host's `fields` and `settings` for an unfinished change. So a reverted host keeps those
    keys, with its previous values, until it works again.

    Attributes:
        kubelets: Host → the kubelet settings that replace those of that host.
        pools: Host → the pool that it gets, or None if it leaves its pool.
        _established_since: (host, generation of its spec) → the monotonic time since which its BGP sessions are up.
        _failed_before: Host → the components that had failed before its change.
    """

    fields: Mapping[str, object] = field(default_factory=dict)
    components: Mapping[str, ComponentSettings] = field(default_factory=dict)
    kubelets: Mapping[str, HostKubelet] = field(default_factory=dict)
    pools: Mapping[str, NodePool | None] = field(default_factory=dict)
    name: ClassVar[str] = "reconfigure"
    exclusive: ClassVar[bool] = True
    checks_pods: ClassVar[bool] = True
    _failed_before: dict[str, set[str]] = field(default_factory=dict, init=False, compare=False, repr=False)
    _established_since: dict[tuple[str, int], float] = field(
        default_factory=dict, init=False, compare=False, repr=False
    )

    @property
    def title(self) -> str:
        return f"Apply the new settings on {format_names(self.hosts)}"

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        restarted = restarts_on_host(coordinator, host, self.components, self.fields)
        kubelet = self.kubelets.get(host.name, host.kubelet)
        pool = self.pools.get(host.name, host.pool)
        has_settings_already = restarted is None
        if has_settings_already and kubelet == host.kubelet and pool == host.pool:
            return {}
        to_restart = list(restarted or ())
        if pool != host.pool:
            to_restart += sorted(restarts_for_pool(coordinator, host, pool))
        restart_requests = dict.fromkeys(to_restart, now(coordinator))
        changes: HostChanges = {
            "kubelet": kubelet,
            "fields": {**host.fields, **self.fields},
            "settings": {**host.settings, **self.components},
            "restarts": {**host.restarts, **restart_requests},
        }
        if kubelet != host.kubelet:
            changes["fields"] = _current_fields(coordinator, host, [_KUBELET_FIELD]) | changes["fields"]
        changes.update(node_pools.host_changes(host, pool))
        return changes

    def hint(self, coordinator: Coordinator) -> str:
        return "to change the settings, or to restore the previous ones, edit cluster.yaml and run `kfctl apply` again"

    def is_unaffected(self, coordinator: Coordinator, host: HostRecord) -> bool:
        is_named = host.name in self.kubelets or host.name in self.pools
        if is_named or host.attempt or host.fields or host.settings:
            return False
        return not self.changes(coordinator, host)

    def revert_blocker(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        # The change may be a repair that is not enough yet, and a revert would bring the cause back.
        failed = _failed_components(coordinator, host.name)
        if failed and failed <= self._failed_before.get(host.name, set()):
            return f"{format_names(sorted(failed))} had failed before the change"
        return None

    def revert_stops_etcd(self, host: HostRecord, reverted: HostChanges) -> bool:
        return reverted.get("restarts", host.restarts).get("etcd") != host.restarts.get("etcd")

    def reverted_values(self, coordinator: Coordinator, host: HostRecord, previous: HostChanges) -> HostChanges:
        before = msgspec.structs.replace(host, **previous)
        cluster = cluster_of(coordinator.records.require_cluster().cluster, before)
        field_names = [*before.fields, *host.fields]
        if before.pool != host.pool:
            field_names.append(_KUBELET_FIELD)
        reverted = previous.copy()
        reverted["fields"] = _current_fields(coordinator, before, field_names)
        reverted["settings"] = {name: cluster.component(name) for name in host.settings} | before.settings
        return reverted

    def finish_revert(self, coordinator: Coordinator, name: str) -> None:
        host = coordinator.records.require_host(name)
        cluster = coordinator.records.require_cluster().cluster
        coordinator.publisher.update_host(
            name,
            fields={key: value for key, value in host.fields.items() if with_fields(cluster, {key: value}) != cluster},
            settings={
                component: settings
                for component, settings in host.settings.items()
                if with_settings(cluster, {component: settings}).component(component) != cluster.component(component)
            },
        )

    async def finish(self, coordinator: Coordinator, name: str) -> str | None:
        """Give the Node the labels and taints of its new pool. Until now, a revert had nothing to undo there."""
        host = coordinator.records.require_host(name)
        if host.pool_leftovers is not None:
            await node_write(name, node_pools.node_change(host, host.pool)).send(coordinator.kubernetes())
            coordinator.publisher.update_host(name, pool_leftovers=None, attempt=None)
        only_marks_change = _KUBELET_FIELD in host.fields and _KUBELET_FIELD not in self.fields
        if only_marks_change and host.fields[_KUBELET_FIELD] == coordinator.records.require_cluster().cluster.kubelet:
            fields = {key: value for key, value in host.fields.items() if key != _KUBELET_FIELD}
            coordinator.publisher.update_host(name, fields=fields)
        return None

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        self._failed_before[host.name] = _failed_components(coordinator, host.name)
        restarted = restarts_on_host(coordinator, host, self.components, self.fields) or []
        for component in restarted:
            if blocker := await host_health.stop_blocker(coordinator, host.name, component):
                return blocker
        return None

    async def health_blocker(self, coordinator: Coordinator, name: str) -> str | None:
        # The check for any component covers the whole host. The one for etcd also asks the etcd member.
        component = "etcd" if "etcd" in components_on(coordinator, name) else "kubelet"
        if blocker := await host_health.started_blocker(coordinator, name, component):
            return blocker
        return self._bgp_sessions_blocker(coordinator, name)

    def _bgp_sessions_blocker(self, coordinator: Coordinator, name: str) -> str | None:
        """Return what to wait for until the BGP sessions of a host with new BGP settings are stable, or None."""
        host = coordinator.records.require_host(name)
        spec = coordinator.publisher.spec(name)
        is_reverted = host.attempt is not None and bool(host.attempt.failure)
        has_new_bgp_settings = "bgp" in self.fields and "bgp" in host.fields and not is_reverted
        if not has_new_bgp_settings or not bgp.peers_of(spec.cluster.bgp, spec.node):
            return None

        key = (name, coordinator.publisher.generation(name))
        checked_at = coordinator.monotonic()
        if blocker := bgp_peers.not_established(coordinator, name):
            self._established_since.pop(key, None)
            return blocker
        established_since = self._established_since.setdefault(key, checked_at)
        if checked_at - established_since < SESSIONS_STABLE_S:
            return f"the BGP sessions of {name} to stay established"
        return None


def _current_fields(coordinator: Coordinator, host: HostRecord, names: Iterable[str]) -> dict[str, object]:
    """Return the values that a host uses for these cluster fields, as JSON data for its record."""
    current = cluster_of(coordinator.records.require_cluster().cluster, host)
    return {name: json.loads(msgspec.json.encode(getattr(current, name))) for name in names}


def _failed_components(coordinator: Coordinator, name: str) -> set[str]:
    status = coordinator.sessions.session(name).status
    if status is None:
        return set()
    return {condition.name for condition in status.conditions if condition.failed}


@dataclass(frozen=True)
class RepairMembers(Phase):
    """If etcd has no quorum, give the new etcd settings at once to all members that keep exiting.

    If they got them one at a time, the first would wait for a quorum that needs the others. They keep their data,
    and are not reverted. The rollout then checks each host, and gives it the rest of the change.
    """

    components: Mapping[str, ComponentSettings] = field(default_factory=dict)
    fields: Mapping[str, object] = field(default_factory=dict)
    name: ClassVar[str] = "repair-members"
    title: ClassVar[str] = "Check for etcd members that need the new settings to start"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if not _exited_without_quorum(coordinator):
            return DONE
        # Ask etcd too, because the reports of the agents may be out of date.
        if await _etcd_has_quorum(coordinator):
            return DONE

        change = self._part_for_etcd()
        repaired = []
        with coordinator.publisher.transaction():
            for host in _exited_without_quorum(coordinator):
                restarted = restarts_on_host(coordinator, host, change.components, change.fields) or []
                # A file that no component names can keep the container runtime from starting, and with it etcd.
                may_repair_node = _has_failed_node(coordinator, host.name) and bool(change.changes(coordinator, host))
                if "etcd" in restarted or may_repair_node:
                    coordinator.hosts.require_unpaused(host.name)
                    coordinator.publisher.update_host(host.name, **change.changes(coordinator, host))
                    repaired.append(host.name)
        if not repaired:
            return DONE
        return Done(f"etcd has no quorum: restarting {format_names(repaired)} at once")

    def _part_for_etcd(self) -> Reconfigure:
        """Return the part of the change that etcd may need in order to start."""
        fields = {}
        for name, value in self.fields.items():
            if name == "files" or "etcd" in SETTINGS[name].restarts:
                fields[name] = value
        if fields:
            # The flags of another component may depend on those fields, so all components change with them.
            return Reconfigure(fields=fields, components=self.components)
        if "etcd" in self.components:
            return Reconfigure(components={"etcd": self.components["etcd"]})
        return Reconfigure()


async def _etcd_has_quorum(coordinator: Coordinator) -> bool:
    """Return whether any etcd member answers that it is part of a quorum."""
    members = coordinator.hosts.control_planes("etcd")
    async with coordinator.etcd() as etcd:
        answers = await asyncio.gather(*(etcd_members.is_in_quorum(etcd, host) for host in members))
    return any(answers)


def _exited_without_quorum(coordinator: Coordinator) -> list[HostRecord]:
    """Return the hosts whose etcd member keeps exiting or cannot start, unless any host reports a healthy member."""
    members = coordinator.hosts.control_planes("etcd")
    reports = (coordinator.sessions.condition_of(host.name, "etcd") for host in members)
    if any(report and report.ok for report in reports):
        return []
    return [
        host
        for host in members
        if etcd_members.has_exited(coordinator, host.name) or _has_failed_node(coordinator, host.name)
    ]


def _has_failed_node(coordinator: Coordinator, name: str) -> bool:
    """Return whether the host's etcd member is down together with the container runtime, which it may need."""
    return {"containerd", "etcd"} <= _failed_components(coordinator, name)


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
        unique_names = dict.fromkeys([*self.components, *self.run_modes, *self.fields])
        return f"Record the settings of {', '.join(unique_names)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        with coordinator.publisher.transaction():
            old = coordinator.records.require_cluster().cluster
            for host in coordinator.records.hosts():
                self._update_overrides(coordinator, host, old)
            new = with_fields(with_settings(old, self.components), self.fields)
            coordinator.publisher.update_cluster(cluster=new)
            record_run_modes(coordinator, self.run_modes)
        stored_files.prune(coordinator)
        return DONE

    def _update_overrides(self, coordinator: Coordinator, host: HostRecord, cluster: Cluster) -> None:
        """Make the host follow the cluster's values of the changed settings, or keep its old ones if it was skipped."""
        settings = {name: value for name, value in host.settings.items() if name not in self.components}
        fields = {name: value for name, value in host.fields.items() if name not in self.fields}
        if host.name in self.skipped and restarts_on_host(coordinator, host, self.components, self.fields):
            current = cluster_of(cluster, host)
            for name in self.components:
                settings[name] = current.component(name)
            fields |= _current_fields(coordinator, host, self.fields)
        coordinator.publisher.update_host(host.name, settings=settings, fields=fields)
