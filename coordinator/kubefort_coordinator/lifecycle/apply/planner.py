"""Plan `kfctl apply`: validate the file, compare it with the cluster, and check every resulting operation."""

import asyncio

import msgspec
from kubefort.config import addon_files, loader
from kubefort.config.loader import ClusterFile
from kubefort.errors import KubefortError
from kubefort.model.operations.operation import (
    ApplyArguments,
    ConfigureArguments,
    ConvertArguments,
    EtcdStep,
    LoadBalancerArguments,
    RolloutOptions,
    UpgradeArguments,
    etcd_questions,
    without_confirmation,
)
from kubefort.model.operations.reboot import drain_settings, gate_settings
from kubefort.model.settings import host_files
from kubefort.model.settings.addons import Addon
from kubefort.model.settings.cluster import Cluster, RunMode

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.operation import require_kind
from kubefort_coordinator.core.engine.planner import Planner, Steps, request_id
from kubefort_coordinator.core.feature import installed_features, operation_types
from kubefort_coordinator.lifecycle.addons import drift, own_objects
from kubefort_coordinator.lifecycle.addons import operations as addons
from kubefort_coordinator.lifecycle.addons.memory import CoreObjects
from kubefort_coordinator.lifecycle.apply import diff, node_drift, resolution, unfinished, version, view
from kubefort_coordinator.lifecycle.apply.differences import Changes
from kubefort_coordinator.lifecycle.apply.resolution import Resolution, Source
from kubefort_coordinator.lifecycle.nodes import blockers
from kubefort_coordinator.lifecycle.reconfigure import load_balancer
from kubefort_coordinator.lifecycle.reconfigure.core_components import turned_off
from kubefort_coordinator.lifecycle.reconfigure.validation import check_settings
from kubefort_coordinator.lifecycle.rollout import node_zones

_PODS_TIMEOUT_S = 5.0


def plan(arguments: ApplyArguments, coordinator: Coordinator) -> Steps:
    """Return the operations that make the cluster match the file.

    Raises InvalidInput if the file is invalid or changes an immutable setting, and Refused if an operation cannot run.
    """
    cluster = coordinator.records.require_bootstrapped_cluster().cluster
    resolved = _resolve_file(arguments, cluster, coordinator)
    changes = _compare_settings(resolved, cluster, coordinator)
    unchecked = node_drift.add_repairs(changes, coordinator)
    _plan_addons(changes, resolved, arguments, cluster, coordinator)

    withdrawn = unfinished.withdrawn(changes, coordinator, request_id(PLANNER, arguments))
    withdrawals = [f"withdraw {unfinished.describe(record)}" for record in withdrawn]
    removals = resolved.removals
    running = [record for record in withdrawn if record.state.status == "running" and not record.pausing]
    has_broken_host = any(host.attempt for host in coordinator.hosts.members())
    omits_change = not all(unfinished.is_about(record, resolved.file, resolved.written) for record in running)
    if omits_change or (running and changes.values and not has_broken_host):
        # Such a file may be from someone who does not know of the running change.
        removals = [*removals, *(unfinished.describe(record) for record in withdrawn)]

    differences = [*withdrawals, *changes.differences]
    warnings = [*resolved.warnings, *unfinished.warnings(coordinator, withdrawn)]
    operations = _with_rollout_options(changes.operations, arguments)
    etcd_steps: tuple[EtcdStep, ...] = ()
    target = version.target(resolved.file.kubernetes_version, coordinator, arguments.awaited_bundles)
    values = [*version.difference(cluster, target), *changes.values]
    missing_bundles = [bundle for bundle in arguments.awaited_bundles if not coordinator.bundles.has(bundle)]
    if target is None:
        _check_operations(operations, coordinator, None)
    elif missing_bundles:
        operations = []  # the upgrade cannot be planned without its bundles, and the other steps depend on its plan
        differences = [version.describe(cluster, target), *differences]
        names = ", ".join(missing_bundles)
        warnings.append(f"the steps are not listed or checked until `kfctl apply` has added the bundle {names}")
    else:
        upgrade = _upgrade_arguments(arguments, target)
        wanted = loader.overlay(cluster, resolved.file, resolved.written)
        operations, etcd_steps = version.with_upgrades(operations, upgrade, wanted, coordinator)
        differences = [version.describe(cluster, target), *map(str, etcd_steps), *differences]
        _check_operations(operations, coordinator, target)

    return Steps(
        operations=tuple(operations),
        differences=tuple(differences),
        warnings=tuple(warnings),
        removals=tuple(removals),
        kept=tuple(resolved.kept),
        unconfirmed=_unconfirmed_questions(arguments, removals, etcd_steps),
        etcd_steps=etcd_steps,
        changes=tuple(values),
        unchecked=tuple(unchecked),
        unknown=view.unknown_hosts(coordinator),
        withdrawn=tuple(record.state.id for record in withdrawn),
    )


def _resolve_file(arguments: ApplyArguments, cluster: Cluster, coordinator: Coordinator) -> Resolution:
    """Parse the file, and work out what its references and omissions mean. Raises InvalidInput."""

    def with_values(file: ClusterFile) -> ClusterFile:
        file = view.with_secrets(file, coordinator)
        # Replace the paths of the files that kfctl has uploaded with references to the stored copies.
        file = host_files.with_sources(file, lambda source: arguments.stored.get(source, source))
        return msgspec.structs.replace(file, hosts=host_files.with_stored_bmcs(file.hosts, arguments.stored))

    source = Source(arguments.content, arguments.name, with_values, arguments.stored, view.secret_values(coordinator))
    running = view.as_file(*view.in_effect(cluster, coordinator.hosts.members()))
    return resolution.resolve(source, cluster, running, coordinator)


def _compare_settings(resolved: Resolution, cluster: Cluster, coordinator: Coordinator) -> Changes:
    """Return what the file changes, except for the add-ons and the Kubernetes version.

    The records keep the flags that an upgrade has dropped, for a rollback. Those alone are no reason for an operation,
    but a `configure` that runs anyway also removes them.
    """
    effective_cluster, effective_hosts = view.in_effect(cluster, coordinator.hosts.members())
    changes = diff.changes(effective_cluster, effective_hosts, resolved.file, resolved.written)
    if any(isinstance(step, ConfigureArguments) for _, step in changes.operations):
        return diff.changes(cluster, coordinator.hosts.members(), resolved.file, resolved.written)
    return changes


def _plan_addons(
    changes: Changes, resolved: Resolution, arguments: ApplyArguments, cluster: Cluster, coordinator: Coordinator
) -> None:
    """Add to `changes` the operation that changes the add-ons, and puts back Kubefort's own missing objects.

    That operation is compared with `cluster`, the running settings, in what it changes itself: the add-ons, and
    the kubelet's settings on which they depend. A missing object of Kubefort's own comes back only if the cluster
    still needs it once the whole file is applied.
    """
    after_all_operations = loader.overlay(cluster, resolved.file, resolved.written)
    # The file's endpoint can be empty, which means the default. Another operation works that out, and changes it.
    after_all_operations = msgspec.structs.replace(after_all_operations, endpoint=cluster.endpoint)
    after_addons_operation = msgspec.structs.replace(
        cluster,
        kubelet=after_all_operations.kubelet,
        kubelet_serving_certificates=after_all_operations.kubelet_serving_certificates,
    )
    if arguments.basic_addons:  # a resumed `kfctl init --basic-addons` adds them to those in the file
        after_addons_operation = msgspec.structs.replace(
            after_addons_operation, addons=after_all_operations.with_basic_addons
        )
    elif "addons" in resolved.written:
        after_addons_operation = msgspec.structs.replace(after_addons_operation, addons=resolved.file.addons)
    after_addons_operation = addon_files.with_stored(after_addons_operation, arguments.stored)

    objects_to_restore = []
    if missing_objects := coordinator.memory(CoreObjects).missing:
        wanted_objects = own_objects.wanted(coordinator, after_all_operations)
        objects_to_restore = [ref for ref in missing_objects if ref in wanted_objects]

    differences, addon_arguments = addons.changes(coordinator, after_addons_operation, objects_to_restore)
    if not differences:
        return
    addon_arguments = msgspec.structs.replace(
        addon_arguments, remove_pod_network=arguments.remove_pod_network, skip_delete_hooks=arguments.skip_delete_hooks
    )
    changes.differences += differences
    to_install = [addon for addon in after_addons_operation.all_addons if addon.name in addon_arguments.install]
    index = _index_for_addons(changes.operations, to_install, coordinator)
    changes.operations.insert(index, ("addons", addon_arguments))


def _with_rollout_options(operations: list[version.Step], arguments: ApplyArguments) -> list[version.Step]:
    """Return the operations, with the rollout options of `kfctl apply` in each one that is a rollout."""
    return [
        (kind, arguments.applied_to(step) if isinstance(step, RolloutOptions) else step) for kind, step in operations
    ]


def _upgrade_arguments(arguments: ApplyArguments, target: str) -> UpgradeArguments:
    upgrade = UpgradeArguments(
        version=target,
        drain=arguments.drain,
        rollback=False,
        bandwidth=arguments.bandwidth,
        ignored_checks=arguments.ignored_checks,
    )
    return arguments.applied_to(upgrade)


def _unconfirmed_questions(
    arguments: ApplyArguments, removals: list[str], etcd_steps: tuple[EtcdStep, ...]
) -> tuple[str, ...]:
    """Return the removals and the etcd steps that the operator has yet to confirm."""
    if arguments.yes:
        return ()
    questions = (*removals, *etcd_questions(etcd_steps))
    return tuple(question for question in questions if question not in arguments.confirmed)


def _index_for_addons(operations: list[version.Step], to_install: list[Addon], coordinator: Coordinator) -> int:
    """Return the index in `operations` at which the add-ons change.

    They go last, because they can depend on the other settings, and one that fails must not hold those up. But they go
    before CoreDNS or kube-proxy is deleted, because one may replace it, unless one takes its name or its ports.
    """
    cluster = coordinator.records.require_cluster().cluster
    for index, (_, step) in enumerate(operations):
        if not isinstance(step, ConfigureArguments):
            continue
        # The enforcer of network policies goes first, so that it never runs together with its replacement.
        deleted_components = set(turned_off(cluster, step.fields)) - {"network-policies"}
        if not deleted_components or not to_install:
            continue
        has_conflict = any(own_objects.displaces(coordinator, addon, deleted_components) for addon in to_install)
        if not has_conflict:
            return index
    return len(operations)


def _check_operations(operations: list[version.Step], coordinator: Coordinator, target: str | None) -> None:
    """Raise InvalidInput or Refused if an operation cannot run.

    Settings are validated with the run modes that the conversions before them leave, and for the Kubernetes version
    `target`, which is None if there is no upgrade.
    """
    kinds = operation_types(installed_features(coordinator))
    converted_run_modes: dict[str, RunMode] = {}
    earlier_configure: ConfigureArguments | None = None
    for kind, step in operations:
        if isinstance(step, UpgradeArguments):
            continue  # it was checked when it was planned
        admission = require_kind(kinds, kind).admission
        arguments = admission.resolve(step, coordinator)
        if isinstance(arguments, ConfigureArguments):
            earlier_configure = msgspec.structs.replace(arguments, run_modes=converted_run_modes | arguments.run_modes)
            check_settings(earlier_configure, coordinator, target)
        elif isinstance(arguments, LoadBalancerArguments):
            load_balancer.check(arguments, coordinator, earlier_configure)
        else:
            admission.check(arguments, coordinator)
        if isinstance(arguments, ConvertArguments) and arguments.cluster_wide:
            converted_run_modes |= dict.fromkeys(arguments.components, arguments.to)


async def _schedule_warnings(arguments: ApplyArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Warn about the pods at which the file's reboot schedule would stop. Return nothing if the API does not answer."""
    cluster = coordinator.records.require_bootstrapped_cluster().cluster
    if "rebootSchedule" not in loader.explicit_settings(arguments.content, arguments.name):
        return ()
    schedule = _resolve_file(arguments, cluster, coordinator).file.reboot_schedule
    if not schedule.windows:
        return ()
    try:
        hosts = tuple(host.name for host in coordinator.hosts.members())
        options = RolloutOptions(gate=gate_settings(schedule))
        drain = hooks.PlannedDrain(hosts, drain_settings(schedule), maintenance=True, ends_pods=True, options=options)
        drain_blockers = await blockers.find(coordinator, drain, _PODS_TIMEOUT_S)
    except KubefortError, TimeoutError:
        return ()
    return tuple(f"rebootSchedule: {blocker}" for blocker in drain_blockers)


async def _refresh_state(coordinator: Coordinator) -> None:
    await asyncio.gather(drift.refresh_all(coordinator), node_drift.refresh(coordinator))
    await node_zones.refresh(coordinator)


def _identity(arguments: ApplyArguments) -> bytes:
    """Return what makes two requests the same: cluster.yaml, the files that it names, and the flags."""
    flags = msgspec.structs.replace(arguments, name="", content=b"", stored={}, confirmed=(), yes=False)
    flags = without_confirmation(flags)
    # Use repr, because JSON can differ between a default that was given and one that was not.
    return arguments.content + "".join(arguments.stored.values()).encode() + repr(flags).encode()


PLANNER = Planner(
    "apply",
    ApplyArguments,
    plan,
    identity=_identity,
    predictable=True,
    live_warnings=_schedule_warnings,
    refresh_state=_refresh_state,
    confirmed=lambda arguments: None if arguments.yes else arguments.confirmed,
)
