"""Work out what a change of settings leads to: the new cluster settings, and the components that restart."""

from collections.abc import Mapping
from typing import NamedTuple

import msgspec
from kubefort.kubeadm.kubelet import for_host
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS, PROXY
from kubefort.kubeadm.node_pools import node_labels, node_taints, with_pool
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.network import bgp
from kubefort.model.operations.operation import ConfigureArguments
from kubefort.model.settings import host_files
from kubefort.model.settings.cluster import CONTROL_PLANE, SETTINGS, WORKER, Cluster, ComponentSettings, NodePool

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import cluster_of, with_fields, with_run_modes, with_settings
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.reconfigure.node_pools import with_new_pools

UNDER_PODS = frozenset(name for name, setting in SETTINGS.items() if setting.affects_pods)
_INTERRUPT_TRAFFIC = frozenset({"bgp", "pod_mtu"})
"""The cluster fields whose change disturbs a worker although none of its components restarts."""


def requested(arguments: ConfigureArguments, cluster: Cluster) -> Cluster:
    """Return the settings of `cluster` after the change."""
    changed = with_settings(cluster, arguments.components)
    changed = with_run_modes(changed, arguments.run_modes)
    changed = with_fields(changed, arguments.fields)
    changed = with_new_pools(arguments, changed)
    kept_sans = [name for name in cluster.cert_sans if name not in arguments.removed_sans]
    return msgspec.structs.replace(changed, cert_sans=(*kept_sans, *arguments.cert_sans))


def components_on(coordinator: Coordinator, host_name: str) -> set[str]:
    """Return the names of the components that a host runs."""
    return set(run_modes(coordinator.publisher.spec(host_name)))


def affected_components(arguments: ConfigureArguments) -> set[str]:
    """Return the components that may restart. It depends only on the arguments, so a resumed plan is the same."""
    affected = set(arguments.components)
    for field_name in arguments.fields:
        affected.update(SETTINGS[field_name].restarts)
    if "files" in arguments.fields:
        affected.update(CONTROL_PLANE_COMPONENTS)
    if "bgp" in arguments.fields:
        # The BGP speaker only reloads, but that restarts the changed sessions.
        affected.add(bgp.COMPONENT)
    return affected


def restarted_by(old: Cluster, new: Cluster) -> set[str]:
    """Return the components that must restart on a host whose settings change from `old` to `new`."""
    restarted = set()
    for component in (*old.components, *new.components):
        if old.component(component) != new.component(component):
            restarted.add(component)

    for field_name, setting in SETTINGS.items():
        if getattr(old, field_name) != getattr(new, field_name):
            restarted.update(setting.restarts)

    changed_files = set(old.files).symmetric_difference(new.files)
    for file in changed_files:
        restarted.update(host_files.users(old, file))
        restarted.update(host_files.users(new, file))
    return restarted


class _WorkerEffect(NamedTuple):
    """What a change does to a worker. `changes_node` is set if its pool gets other labels or taints."""

    restarted: set[str]
    gets_other_files: bool
    changes_node: bool


def is_same_on_hosts(old: Cluster, new: Cluster) -> bool:
    """Return whether a change from `old` to `new` restarts nothing, and changes nothing that pods depend on."""
    return not restarted_by(old, new) and all(getattr(old, name) == getattr(new, name) for name in UNDER_PODS)


class HostEffects:
    """What a change does to each host.

    It compares with the recorded settings, and not with those that a host has by now, so a resumed plan is the same.
    """

    def __init__(self, arguments: ConfigureArguments, coordinator: Coordinator) -> None:
        self._arguments = arguments
        self._coordinator = coordinator
        self._old = coordinator.records.require_cluster().cluster
        self._new = requested(arguments, self._old)
        self._worker_effects: dict[bytes, _WorkerEffect] = {}

    def applies_to(self, name: str) -> bool:
        """Return whether the change includes the host's kubelet or pool, a component that it runs, or its fields."""
        arguments = self._arguments
        host = self._coordinator.records.require_host(name)
        if name in arguments.kubelets or name in arguments.host_pools:
            return True
        if arguments.fields.keys() - {"files"}:
            return True
        if not components_on(self._coordinator, name).isdisjoint(arguments.components):
            return True
        if "files" not in arguments.fields:
            return False
        if host.role == CONTROL_PLANE or host.fields or host.settings:
            return True
        return self._on_worker(host).gets_other_files

    def is_gentle(self, name: str) -> bool:
        """Return whether a worker restarts nothing and keeps its pods. Control-plane hosts go alone in any case."""
        arguments = self._arguments
        host = self._coordinator.records.require_host(name)
        if host.role == CONTROL_PLANE:
            return True
        changes_pool = arguments.host_pools.get(name, host.pool_name) != host.pool_name
        if changes_pool or name in arguments.kubelets or not _INTERRUPT_TRAFFIC.isdisjoint(arguments.fields):
            return False
        effect = self._on_worker(host)
        if effect.changes_node:
            return False
        # A repair can restart what the recorded settings do not show.
        restarted = restarts_on_host(self._coordinator, host, arguments.components, arguments.fields)
        return not restarted and effect.restarted.isdisjoint({PROXY, *components_on(self._coordinator, name)})

    def _on_worker(self, host: HostRecord) -> _WorkerEffect:
        key = msgspec.json.encode((host.pool_name, host.kubelet))  # most workers are alike
        if key not in self._worker_effects:
            old_pool = self._old.node_pool(host.pool_name)
            new_pool = self._new.node_pool(host.pool_name)
            old = for_host(with_pool(self._old, old_pool), host.kubelet)
            new = for_host(with_pool(self._new, new_pool), host.kubelet)
            self._worker_effects[key] = _WorkerEffect(
                restarted=restarted_by(old, new),
                gets_other_files=host_files.files_for(old, WORKER) != host_files.files_for(new, WORKER),
                changes_node=node_labels(old_pool, {}) != node_labels(new_pool, {})
                or node_taints(old_pool, ()) != node_taints(new_pool, ()),
            )
        return self._worker_effects[key]


def restarts_for_pool(coordinator: Coordinator, host: HostRecord, pool: NodePool | None) -> set[str]:
    """Return the components that the host must restart to get `pool` instead of the one that it has."""
    settings = cluster_of(coordinator.records.require_cluster().cluster, host)
    old = for_host(with_pool(settings, host.pool), host.kubelet)
    new = for_host(with_pool(settings, pool), host.kubelet)
    return restarted_by(old, new) & components_on(coordinator, host.name)


def restarts_on_host(
    coordinator: Coordinator,
    host: HostRecord,
    components: Mapping[str, ComponentSettings],
    fields: Mapping[str, object],
) -> list[str] | None:
    """Return the components that the host must restart to get these settings, in the order in which to prepare them.

    Returns None if the host already has the settings, and an empty list if it can take them without a restart.
    """
    old = cluster_of(coordinator.records.require_cluster().cluster, host)
    new = with_fields(with_settings(old, components), fields)

    only_other_hosts_change_bgp = new.bgp != old.bgp and bgp.of_host(new.bgp, host) == bgp.of_host(old.bgp, host)
    follows_cluster_bgp = "bgp" not in host.fields
    if only_other_hosts_change_bgp and follows_cluster_bgp:
        # Leave out the BGP settings, so that they do not count as a change on this host.
        new = msgspec.structs.replace(new, bgp=old.bgp)
    if new == old:
        return None

    restarted = restarted_by(old, new)
    if host.pool is not None:
        # The pool's kubelet settings can name a file of the cluster.
        restarted |= restarted_by(with_pool(old, host.pool), with_pool(new, host.pool))
    restarted &= components_on(coordinator, host.name)
    # Reverse alphabetical order puts etcd after the Kubernetes components, because preparing etcd moves its leader.
    return sorted(restarted, reverse=True)
