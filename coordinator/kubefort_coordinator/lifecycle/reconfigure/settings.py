"""The configure operation: change the settings of a running cluster.

    validate ─▶ roll the settings out to the hosts ─▶ record them ─▶ update the Kubernetes objects

Until the settings are recorded, each host that has them carries them in its own record (`HostRecord.settings` and
`HostRecord.fields`). This module plans the operation. See `validation` for the checks and `host_settings` for the
phases that change hosts.
"""

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import Literal, get_args

import msgspec
from kubefort.model.operations.operation import ConfigureArguments, Loss
from kubefort.model.settings.cluster import SETTINGS, Cluster, NodePool
from kubefort.model.settings.rollout_defaults import GateName
from kubefort.model.text import format_names

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import with_fields, with_settings
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import (
    Admission,
    Lifecycle,
    OperationType,
    Preview,
    Replanning,
    Resumption,
)
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle import rollout
from kubefort_coordinator.lifecycle.hosts import host_health, stored_files
from kubefort_coordinator.lifecycle.nodes import labels
from kubefort_coordinator.lifecycle.nodes.labels import LabelNode
from kubefort_coordinator.lifecycle.objects import phases as objects
from kubefort_coordinator.lifecycle.objects import writes
from kubefort_coordinator.lifecycle.objects.kube_proxy import WaitForKubeProxy
from kubefort_coordinator.lifecycle.objects.phases import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.lifecycle.reconfigure import evictions, network_policies, node_pools
from kubefort_coordinator.lifecycle.reconfigure.cert_sans import AddCertSANs, RemoveCertSANs
from kubefort_coordinator.lifecycle.reconfigure.control_plane_taint import AdmitWorkloads, taint_writes
from kubefort_coordinator.lifecycle.reconfigure.core_components import (
    CORE_COMPONENTS,
    RemoveCoreComponents,
    deletions,
    turned_off,
)
from kubefort_coordinator.lifecycle.reconfigure.effects import (
    UNDER_PODS,
    HostEffects,
    affected_components,
    is_same_on_hosts,
    requested,
    restarts_on_host,
)
from kubefort_coordinator.lifecycle.reconfigure.etcd_quota import RaiseQuota, raised_quota
from kubefort_coordinator.lifecycle.reconfigure.host_settings import (
    CheckBgp,
    Reconfigure,
    RecordSettings,
    RepairMembers,
)
from kubefort_coordinator.lifecycle.reconfigure.tunnel import HoldTunnel, ReleaseTunnel
from kubefort_coordinator.lifecycle.reconfigure.validation import check_settings

MAX_NAMES_IN_TITLE = 20


def resolve(arguments: ConfigureArguments, coordinator: Coordinator) -> ConfigureArguments:
    """Choose the order of the hosts. Those with an unfinished change go first, because they may be unhealthy."""
    members = coordinator.hosts.members()
    recorded = coordinator.records.require_bootstrapped_cluster().cluster
    with_fields(recorded, arguments.fields)  # raises if a field is unknown or invalid
    unfinished = [host.name for host in members if _has_unfinished_change(host)]
    new = with_fields(with_settings(recorded, arguments.components), _fields_that_change(arguments, "rollout"))
    arguments = node_pools.with_affected_hosts(arguments, coordinator)
    changes_single_hosts = bool(arguments.kubelets or arguments.host_pools)
    restores_recorded_settings = bool(unfinished) and not changes_single_hosts and is_same_on_hosts(recorded, new)
    if restores_recorded_settings:
        # Skip the health checks between hosts, because the bad settings may still be doing damage.
        open_gate = msgspec.structs.replace(arguments.gate, settle_s=0.0, ignored=get_args(GateName))
        arguments = msgspec.structs.replace(arguments, gate=open_gate)
    first = unfinished + [host.name for host in members if host.is_behind_pool(recorded)]
    return rollout.resolve(arguments, coordinator, [host.name for host in members], first=first)


def _has_unfinished_change(host: HostRecord) -> bool:
    """Return whether an earlier change has left the host with settings that differ from the recorded ones."""
    return bool(host.settings or host.fields)


def replan(arguments: ConfigureArguments, coordinator: Coordinator) -> ConfigureArguments:
    """Follow joins and removals, and drop the labels, kubelet settings and pools of the removed hosts."""
    # A host picks its own name, so one that has taken the name of a removed host must not get that host's pool.
    members = {
        host.name
        for host in coordinator.hosts.members()
        if host.enrolled == arguments.enrolled.get(host.name, host.enrolled)
    }
    nodes = {name: change for name, change in arguments.nodes.items() if name in members}
    kubelets = {name: kubelet for name, kubelet in arguments.kubelets.items() if name in members}
    host_pools = {name: pool for name, pool in arguments.host_pools.items() if name in members}
    arguments = msgspec.structs.replace(arguments, nodes=nodes, kubelets=kubelets, host_pools=host_pools)
    return node_pools.with_affected_hosts(rollout.replan(arguments, coordinator), coordinator)


def phases(arguments: ConfigureArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return the phases of the operation, in order."""
    fields = tuple(arguments.fields)
    cleanup = [stored_files.PruneFiles()] if {"etcd_snapshots", "notifications"}.intersection(fields) else []
    arguments = _with_rollout_fields_only(arguments)
    is_repair = _is_repair(coordinator)
    return (
        *_preparation_phases(arguments, coordinator, is_repair=is_repair),
        *_host_phases(arguments, coordinator),
        *_completion_phases(arguments, is_repair=is_repair),
        *feature.phases(coordinator, hooks.AfterSettings(fields)),
        *cleanup,
    )


def _preparation_phases(arguments: ConfigureArguments, coordinator: Coordinator, *, is_repair: bool) -> list[Phase]:
    """Return the checks and changes that come before any host gets the new settings."""
    fields = arguments.fields
    planned: list[Phase] = []

    # This is first, because every other phase needs an etcd that accepts writes.
    if quota := raised_quota(coordinator, arguments.components):
        planned.append(RaiseQuota(quota=quota))

    changes_to_hosts = [arguments.components, fields, arguments.kubelets, arguments.nodes, arguments.cert_sans]
    if arguments.host_pools or (any(changes_to_hosts) and _may_change_kubeadm_config(arguments)):
        planned.append(writes.TryWrites(writes=partial(_required_writes, arguments, coordinator, is_repair=is_repair)))
    if fields.get("bgp"):
        planned.append(CheckBgp(arguments=arguments))
    if fields.get("network_policies") == "enforced":
        planned.append(network_policies.CheckEnforcer(skipped=arguments.skipped))

    for name, change in node_pools.split_node_changes(arguments, coordinator).before_rollout.items():
        planned.append(LabelNode(name, change))
    if arguments.cert_sans:
        planned.append(AddCertSANs(names=arguments.cert_sans))
    if "bgp" in fields:
        planned.append(HoldTunnel(skipped=arguments.skipped, fields=fields))
    return planned


def _host_phases(arguments: ConfigureArguments, coordinator: Coordinator) -> list[Phase]:
    """Return the phases that give the hosts the new settings."""
    planned = list(_rollout_phases(arguments, coordinator))
    for name, change in node_pools.split_node_changes(arguments, coordinator).after_rollout.items():
        planned.append(LabelNode(name, change))
    return planned


def _completion_phases(arguments: ConfigureArguments, *, is_repair: bool) -> list[Phase]:
    """Return the phases that follow the rollout.

    The settings are recorded only here, after the last health gate, so that the recorded ones are known to work.
    """
    fields = arguments.fields
    planned: list[Phase] = []

    if "kube_proxy" in fields or "dns" in fields or "network_policies" in fields:
        planned.append(RemoveCoreComponents(fields=fields))
    if "control_plane_workloads" in fields:
        planned.append(AdmitWorkloads(fields=fields))
    if arguments.components or arguments.run_modes or fields:
        planned.append(
            RecordSettings(
                components=arguments.components, run_modes=arguments.run_modes, fields=fields, skipped=arguments.skipped
            )
        )
    if arguments.node_pools is not None:
        planned.append(node_pools.RecordPools(pools=arguments.node_pools))

    if "bgp" in fields:
        planned.append(ReleaseTunnel(skipped=arguments.skipped))
    if arguments.removed_sans:
        planned.append(RemoveCertSANs(names=arguments.removed_sans))
    if _may_change_kubeadm_config(arguments):
        planned.append(ApplyObjects(is_repair=is_repair))
    if _affects_core_components(arguments):
        planned.append(ApplyCoreComponents(is_repair=is_repair))
        planned.append(WaitForKubeProxy(max_unavailable=arguments.max_unavailable))
    if fields.get("network_policies") == "enforced":
        planned.append(network_policies.WaitForEnforcement(skipped=arguments.skipped))
    return planned


def _rollout_phases(arguments: ConfigureArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return the rollout over the hosts that the change applies to."""
    effects = HostEffects(arguments, coordinator)
    changing_hosts = [name for name in arguments.hosts if effects.applies_to(name)]
    batches = rollout.batches(arguments, coordinator, changing_hosts)
    affected = affected_components(arguments)
    pools = node_pools.wanted_pools(arguments, coordinator)
    change = partial(
        Reconfigure, fields=arguments.fields, components=arguments.components, kubelets=arguments.kubelets, pools=pools
    )

    def has_change(name: str) -> bool:
        return not change().changes(coordinator, coordinator.records.require_host(name))

    before: list[Phase] = []
    if batches and "etcd" in affected and len(coordinator.hosts.control_planes("etcd")) > 1:
        before.append(RepairMembers(components=arguments.components, fields=arguments.fields))
    return rollout.phases(
        arguments,
        coordinator,
        lambda batch: [change(hosts=batch)],
        order=batches,
        restarts=affected,
        affects_pods=bool(arguments.kubelets or pools) or not UNDER_PODS.isdisjoint(arguments.fields),
        done=has_change,
        stays_up=partial(_needs_no_restart, arguments, coordinator, pools),
        step_checks_pods=True,
        is_gentle=all(effects.is_gentle(name) for name in changing_hosts),
        before=before,
    )


def _needs_no_restart(
    arguments: ConfigureArguments, coordinator: Coordinator, pools: Mapping[str, NodePool | None], name: str
) -> bool:
    """Return whether the host has the new settings already, or can take them without restarting a component."""
    host = coordinator.records.require_host(name)
    if name in arguments.kubelets and arguments.kubelets[name] != host.kubelet:
        return False
    if name in pools and pools[name] != host.pool:
        return False
    return not restarts_on_host(coordinator, host, arguments.components, arguments.fields)


def _may_change_kubeadm_config(arguments: ConfigureArguments) -> bool:
    """Return whether kubeadm's ConfigMaps may change. A change of only `files` leaves them as they are."""
    if arguments.components or arguments.run_modes or arguments.nodes or arguments.kubelets:
        return True
    if arguments.cert_sans or arguments.removed_sans:
        return True
    return arguments.fields.keys() != {"files"}


def _affects_core_components(arguments: ConfigureArguments) -> bool:
    """Return whether the change affects kube-proxy, CoreDNS or the enforcer of network policies."""
    return "network_policies" in arguments.fields or not CORE_COMPONENTS.isdisjoint(affected_components(arguments))


def _is_repair(coordinator: Coordinator) -> bool:
    """Return whether an earlier change has stopped halfway, or a control-plane host is unhealthy."""
    if any(_has_unfinished_change(host) for host in coordinator.hosts.members()):
        return True
    return any(host_health.health_blocker(coordinator, host.name) for host in coordinator.hosts.control_planes())


def _derived_writes(arguments: ConfigureArguments, coordinator: Coordinator) -> list[writes.Write]:
    """Return the Kubernetes API writes that update the objects which Kubefort builds from the settings."""
    new = requested(arguments, coordinator.records.require_cluster().cluster)
    if not coordinator.bundles.has(new.kubernetes_version) or not coordinator.hosts.control_planes():
        # The objects cannot be built. The phase that applies them reports this.
        return []
    changed_objects = []
    if _may_change_kubeadm_config(arguments):
        changed_objects += objects.configuration(coordinator, new)
    if _affects_core_components(arguments):
        changed_objects += objects.core_components(coordinator, new)
    return writes.of_objects(changed_objects)


def _requested_writes(arguments: ConfigureArguments, coordinator: Coordinator) -> list[writes.Write]:
    """Return the Kubernetes API writes that the operator has asked for directly: labels, taints and deletions."""
    planned = [labels.node_write(name, change) for name, change in arguments.nodes.items()]
    for name, pool in node_pools.wanted_pools(arguments, coordinator).items():
        planned.append(labels.node_write(name, node_pools.node_change(coordinator.records.require_host(name), pool)))
    planned += deletions(coordinator, arguments.fields)
    if "control_plane_workloads" in arguments.fields:
        planned += taint_writes(coordinator, arguments.fields)
    return planned


def _required_writes(arguments: ConfigureArguments, coordinator: Coordinator, *, is_repair: bool) -> list[writes.Write]:
    """Return the writes that the Kubernetes API must accept before the operation starts. A repair requires none."""
    if is_repair:
        return []
    return _requested_writes(arguments, coordinator) + _derived_writes(arguments, coordinator)


async def live_warnings(arguments: ConfigureArguments, coordinator: Coordinator) -> list[str]:
    """Return warnings about the writes that the Kubernetes API would refuse."""
    arguments = _with_rollout_fields_only(arguments)
    requested_warnings, derived_warnings = await asyncio.gather(
        writes.plan_warnings(coordinator, _requested_writes(arguments, coordinator)),
        writes.plan_warnings(coordinator, _derived_writes(arguments, coordinator), is_repair=_is_repair(coordinator)),
    )
    return requested_warnings + derived_warnings


def _fields_that_change(arguments: ConfigureArguments, method: Literal["at-once", "rollout"]) -> dict[str, object]:
    """Return the new values of the fields that change at once, or of those that change in a rollout."""
    return {name: value for name, value in arguments.fields.items() if SETTINGS[name].change == method}


def _with_rollout_fields_only(arguments: ConfigureArguments) -> ConfigureArguments:
    """Return the arguments without the fields that change at once, which `begin` records."""
    return msgspec.structs.replace(arguments, fields=_fields_that_change(arguments, "rollout"))


def begin(arguments: ConfigureArguments, coordinator: Coordinator) -> None:
    """Record the fields that need no rollout. Fails if a file has not been uploaded."""
    cluster = coordinator.records.require_cluster().cluster
    stored_files.require(coordinator, node_pools.with_new_pools(arguments, with_fields(cluster, arguments.fields)))
    immediate_fields = _fields_that_change(arguments, "at-once")
    if immediate_fields:
        coordinator.publisher.update_cluster(cluster=with_fields(cluster, immediate_fields))
    node_pools.record_added_pools(arguments, coordinator)


def warnings(arguments: ConfigureArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Return the warnings about the rollout, if the change needs one."""
    if arguments.components or arguments.kubelets or arguments.host_pools or _fields_that_change(arguments, "rollout"):
        return (*rollout.warnings(arguments, coordinator), *node_pools.warnings(arguments, coordinator))
    return ()


async def consequences(arguments: ConfigureArguments, coordinator: Coordinator) -> list[str | Loss]:
    """Return the services and data that the cluster loses with the new settings."""
    old = coordinator.records.require_cluster().cluster
    new = with_fields(old, arguments.fields)
    losses: list[str | Loss] = []

    # Only the operator knows whether an add-on replaces kube-proxy or CoreDNS.
    purposes = {"kube-proxy": "reach Services", "coredns": "resolve names"}
    for name in turned_off(old, arguments.fields):
        if name in purposes:
            message = f"{name} is deleted: pods cannot {purposes[name]} unless a replacement runs"
        else:
            message = "network policies lose their effect: all pods can reach each other unless another enforcer runs"
        losses.append(Loss("service", message))
    losses += await network_policies.losses(coordinator, old, new)

    if new.profile == "cis" and old.profile != "cis":
        message = (
            "profile: cis rejects new privileged pods outside kube-system, including replacements of running pods; "
            "label each namespace that needs them with pod-security.kubernetes.io/enforce=privileged"
        )
        losses.append(Loss("service", message))

    retention = new.etcd_snapshots.retention
    if retention < old.etcd_snapshots.retention:
        losses.append(Loss("data", f"etcd snapshots expire, except for the newest {retention} of each series"))

    losses += await evictions.losses(arguments, coordinator)
    return losses


def title(arguments: ConfigureArguments) -> str:
    """Return the title of the operation, which names the components, fields and hosts that change."""
    yaml_keys = [field.encode_name for field in msgspec.structs.fields(Cluster) if field.name in arguments.fields]
    if arguments.node_pools is not None:
        yaml_keys.append("nodePools")
    names = [*arguments.components, *arguments.run_modes, *yaml_keys, *arguments.nodes, *arguments.kubelets]
    names += arguments.host_pools
    unique_names = list(dict.fromkeys(names))
    if not unique_names:
        return "Reconfigure the API servers"
    return f"Reconfigure {format_names(unique_names, MAX_NAMES_IN_TITLE)}"


OPERATION_TYPE: OperationType[ConfigureArguments] = rollout.operation_type(
    OperationType(
        name="configure",
        arguments=ConfigureArguments,
        title=title,
        phases=phases,
        hosts=lambda arguments: arguments.hosts,
        needs=concurrency.ROLLING,
        admission=Admission(resolve=resolve, check=check_settings),
        preview=Preview(warnings=warnings, live_warnings=live_warnings, consequences=consequences),
        lifecycle=Lifecycle(on_begin=begin, on_end=rollout.ended),
        resumption=Resumption(repeated_phases=(RaiseQuota.name,)),  # etcd may have filled up since
        replanning=Replanning(replan=replan, follows_joins=True),
    )
)
