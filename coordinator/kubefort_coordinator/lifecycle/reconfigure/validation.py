"""Check a change of settings before the configure operation starts."""

import msgspec
from kubefort.config import file_probe
from kubefort.config.components import address_problems
from kubefort.config.node_settings import change_errors, host_errors
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.kubelet import for_host
from kubefort.kubeadm.node_pools import with_pool
from kubefort.migrations import last_release
from kubefort.model import document
from kubefort.model.operations.operation import ConfigureArguments, LabelArguments
from kubefort.model.settings.cluster import WORKER, Cluster, HostKubelet
from kubefort.model.settings.removed_flags import unknown
from kubefort.model.text import format_names

from kubefort_coordinator.core.artifacts.flag_names import require_known_flags, try_flags
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.images import require_images
from kubefort_coordinator.lifecycle import rollout
from kubefort_coordinator.lifecycle.hosts import bgp_peers, runtimes
from kubefort_coordinator.lifecycle.nodes import labels
from kubefort_coordinator.lifecycle.reconfigure import node_pools
from kubefort_coordinator.lifecycle.reconfigure.effects import requested


def check_settings(arguments: ConfigureArguments, coordinator: Coordinator, version: str | None = None) -> None:
    """Raise InvalidInput if the new settings are invalid, and Refused if the hosts or the binaries cannot take them.

    `version` is the Kubernetes version to check the settings for. It defaults to the one that the cluster runs.
    """
    old = coordinator.records.require_bootstrapped_cluster().cluster
    for name, change in arguments.nodes.items():
        # These remove only a host's own labels and taints. On a resume, it may have the same ones from its pool.
        labels.check_change(LabelArguments(name, change), coordinator)
    rollout.check(_without_unaffected_workers(arguments, coordinator), coordinator)
    node_pools.check(arguments, coordinator)

    new = requested(arguments, old)
    if version:
        new = msgspec.structs.replace(new, kubernetes_version=version)
    errors = _cluster_errors(coordinator, new)
    if not errors:
        errors = _errors_of_first_invalid_host(arguments, coordinator, old, new)
    if errors:
        raise InvalidInput("; ".join(errors), "fix cluster.yaml and re-run the command")

    require_agents_that_read(new, coordinator)
    if "bgp" in arguments.fields:
        bgp_peers.require(new, coordinator.hosts.members(), arguments.nodes)
    if "network_policies" in arguments.fields:
        require_images(new, coordinator.bundles.artifacts(new.kubernetes_version))
    if "container_runtime" in arguments.fields:
        runtimes.require_source(coordinator, new.container_runtime)

    unsupported = unknown(new, new.kubernetes_version)
    if unsupported:
        raise InvalidInput(
            f"{new.kubernetes_version} does not support {', '.join(unsupported)}", "remove it from cluster.yaml"
        )
    only_changed_components = msgspec.structs.replace(
        new, components=arguments.components, node_pools=arguments.node_pools or ()
    )
    require_known_flags(only_changed_components, coordinator.bundles)
    _require_accepted_config_files(coordinator, old, new)


def require_agents_that_read(new: Cluster, coordinator: Coordinator) -> None:
    """Raise Refused if a member or a joining host runs the last release, and would not get some of the settings."""
    unknown_settings = last_release.unknown_settings(document.decode(document.encode(new), document.Object, "settings"))
    if not unknown_settings:
        return
    names = [host.name for host in coordinator.records.hosts() if host.stage != "absent"]
    outdated = [name for name in names if last_release.is_at_most(coordinator.sessions.version_of(name))]
    if outdated:
        raise Refused(
            f"cannot apply {', '.join(unknown_settings)}: the agent on {format_names(outdated)} is "
            f"Kubefort {last_release.VERSION} or older, which does not have this setting",
            "run `kfctl self-upgrade`, and re-run the command",
        )


def _without_unaffected_workers(arguments: ConfigureArguments, coordinator: Coordinator) -> ConfigureArguments:
    """Leave out of `hosts` the workers that a change of only pools or Nodes does not touch, so they may be paused."""
    changes_some_hosts = arguments.node_pools is not None or bool(arguments.host_pools or arguments.nodes)
    if not changes_some_hosts or arguments.components or arguments.fields:
        return arguments
    workers = {host.name for host in coordinator.hosts.members() if host.role == WORKER}
    unaffected = workers.difference(arguments.host_pools, arguments.kubelets, arguments.nodes)
    return msgspec.structs.replace(arguments, hosts=tuple(name for name in arguments.hosts if name not in unaffected))


def _cluster_errors(coordinator: Coordinator, new: Cluster) -> list[str]:
    """Return the errors in the settings of the cluster as a whole."""
    control_plane_addresses = [host.address for host in coordinator.hosts.control_planes()]
    problems = [*validate(new), *address_problems(new, control_plane_addresses)]
    return [str(problem) for problem in problems if problem.severity == "error"]


def _errors_of_first_invalid_host(
    arguments: ConfigureArguments, coordinator: Coordinator, old: Cluster, new: Cluster
) -> list[str]:
    """Return the errors of the first host that cannot go from the settings `old` to `new`, or [] if all can."""
    for host in coordinator.hosts.members():
        new_kubelet = arguments.kubelets.get(host.name, host.kubelet)
        inherited = with_pool(new, new.node_pool(arguments.host_pools.get(host.name, host.pool_name)))
        errors: list[str] = []
        if new_kubelet != HostKubelet():
            errors = host_errors(inherited, host.role, new_kubelet)
        if not errors:
            running = for_host(with_pool(old, host.pool), host.kubelet)
            errors = list(change_errors(running, for_host(inherited, new_kubelet), host.address))
        if errors:
            return [f"{host.name}: {error}" for error in errors]
    return []


def _require_accepted_config_files(coordinator: Coordinator, old: Cluster, new: Cluster) -> None:
    """Raise Refused if the scheduler or kube-proxy rejects its new configuration file.

    Files that do not change are left out, so that they cannot block a repair.
    """
    read_stored_file = coordinator.pki.stored_file
    new_scheduler_config = file_probe.of_scheduler(new, read_stored_file)
    old_scheduler_config = file_probe.of_scheduler(old, read_stored_file)
    components = {}
    if new_scheduler_config and new_scheduler_config != old_scheduler_config:
        components[file_probe.SCHEDULER] = new.component(file_probe.SCHEDULER)
    kube_proxy = new.kube_proxy if new.kube_proxy != old.kube_proxy else {}

    only_changed_files = msgspec.structs.replace(
        new, components=components, kubelet={}, kube_proxy=kube_proxy, node_pools=()
    )
    try_flags(only_changed_files, coordinator.bundles, new.kubernetes_version, read_stored_file)
