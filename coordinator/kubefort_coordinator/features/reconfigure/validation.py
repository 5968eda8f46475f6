"""Check a change of settings before the configure operation starts."""

from __future__ import annotations

import msgspec
from kubefort.config import file_probe
from kubefort.config.components import address_problems
from kubefort.config.node_settings import change_errors, host_errors
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput
from kubefort.kubeadm.kubelet import for_host
from kubefort.model.operations.operation import ConfigureArguments, LabelArguments
from kubefort.model.settings.cluster import Cluster, HostKubelet
from kubefort.model.settings.removed_flags import unknown

from kubefort_coordinator.core import rollout
from kubefort_coordinator.core.artifacts.flag_names import require_known_flags, try_flags
from kubefort_coordinator.core.checks import bgp_peers, runtimes
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.features.nodes import labels
from kubefort_coordinator.features.reconfigure.effects import (
    requested,
)


def check_settings(arguments: ConfigureArguments, coordinator: Coordinator, version: str = "") -> None:
    """Raise InvalidInput if the settings are invalid in `version` (default: now), and Refused if a host is paused."""
    record = coordinator.records.require_bootstrapped_cluster()
    for name, each in arguments.nodes.items():
        labels.check(LabelArguments(name, each), coordinator)
    rollout.check(arguments, coordinator)
    changed = requested(arguments, record.cluster)
    changed = msgspec.structs.replace(changed, kubernetes_version=version or changed.kubernetes_version)
    planes = [host.address for host in coordinator.hosts.control_planes()]
    problems = [
        str(each) for each in (*validate(changed), *address_problems(changed, planes)) if each.severity == "error"
    ]
    for host in coordinator.hosts.members() if not problems else ():
        own = arguments.kubelets.get(host.name, host.kubelet)
        errors = host_errors(changed, host.role, own) if own != HostKubelet() else []
        errors = errors or list(
            change_errors(for_host(record.cluster, host.kubelet), for_host(changed, own), host.address)
        )
        problems += [f"{host.name}: {error}" for error in errors] if not problems else []
    if problems:
        raise InvalidInput("; ".join(problems), "fix cluster.yaml and re-run the command")
    if "bgp" in arguments.fields:
        bgp_peers.require(changed, coordinator.hosts.members(), arguments.nodes)
    if "container_runtime" in arguments.fields:
        runtimes.require_source(coordinator, changed.container_runtime)
    if unsupported := unknown(changed, changed.kubernetes_version):
        raise InvalidInput(
            f"{changed.kubernetes_version} does not support {', '.join(unsupported)}", "remove it from cluster.yaml"
        )
    require_known_flags(msgspec.structs.replace(changed, components=arguments.components), coordinator.bundles)
    _try_files(coordinator, record.cluster, changed)


def _try_files(coordinator: Coordinator, old: Cluster, new: Cluster) -> None:
    """Raise Refused if a binary rejects a configuration file that changes. Other files must not block a repair."""
    stored = coordinator.pki.stored_file
    name = file_probe.SCHEDULER
    is_new = file_probe.of_scheduler(new, stored) not in (None, file_probe.of_scheduler(old, stored))
    changes = msgspec.structs.replace(
        new,
        components={name: new.component(name)} if is_new else {},
        kubelet={},
        kube_proxy=new.kube_proxy if new.kube_proxy != old.kube_proxy else {},
    )
    try_flags(changes, coordinator.bundles, new.kubernetes_version, stored)
