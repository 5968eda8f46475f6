"""Work out what a change of settings leads to: the new cluster settings, and the components that restart."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.network import bgp
from kubefort.model.operations.operation import ConfigureArguments
from kubefort.model.settings import host_files
from kubefort.model.settings.cluster import SETTINGS, Cluster, ComponentSettings

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import cluster_of, with_fields, with_run_modes, with_settings
from kubefort_coordinator.core.state.records.documents import HostRecord


def requested(arguments: ConfigureArguments, cluster: Cluster) -> Cluster:
    changed = with_run_modes(with_settings(cluster, arguments.components), arguments.run_modes)
    changed = with_fields(changed, arguments.fields)
    kept = (name for name in cluster.cert_sans if name not in arguments.removed_sans)
    return msgspec.structs.replace(changed, cert_sans=(*kept, *arguments.cert_sans))


def affected_components(arguments: ConfigureArguments) -> set[str]:
    """Return the components that may restart. It depends only on the arguments, so a resumed plan is the same."""
    files = CONTROL_PLANE_COMPONENTS if "files" in arguments.fields else ()
    speaker = (bgp.COMPONENT,) if "bgp" in arguments.fields else ()  # it reloads, but restarts the changed sessions
    return {
        *arguments.components,
        *files,
        *speaker,
        *(name for field in arguments.fields for name in SETTINGS[field].restarts),
    }


def restarted_by(old: Cluster, new: Cluster) -> set[str]:
    """Return the components that must restart on a host whose settings change from `old` to `new`."""
    names = {name for name in (*old.components, *new.components) if old.component(name) != new.component(name)}
    changed = (setting for name, setting in SETTINGS.items() if getattr(old, name) != getattr(new, name))
    names.update(name for setting in changed for name in setting.restarts)
    return names.union(
        *(host_files.users(each, file) for each in (old, new) for file in set(old.files) ^ set(new.files))
    )


def restarts_on_host(
    coordinator: Coordinator,
    host: HostRecord,
    components: Mapping[str, ComponentSettings],
    fields: Mapping[str, object],
) -> list[str] | None:
    """Return the components that the host must restart for these settings, or None if it already has them."""
    old = cluster_of(coordinator.records.require_cluster().cluster, host)
    new = with_fields(with_settings(old, components), fields)
    if new.bgp != old.bgp and bgp.of_host(new.bgp, host) == bgp.of_host(old.bgp, host) and "bgp" not in host.fields:
        new = msgspec.structs.replace(new, bgp=old.bgp)  # only the peers of other hosts change
    running = run_modes(coordinator.publisher.spec(host.name))
    # etcd is last, because preparing it moves the leader.
    return sorted(restarted_by(old, new) & running.keys(), reverse=True) if new != old else None
