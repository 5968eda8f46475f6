"""Plan `kfctl apply`: validate the file, compare it with the cluster, and check every resulting operation."""

import asyncio
from typing import NamedTuple

import msgspec
from kubefort.config import addon_files, complete, loader
from kubefort.config.loader import ClusterFile, WrittenSettings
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
from kubefort_coordinator.core.engine.operation import Kinds
from kubefort_coordinator.core.engine.planner import Planner, Steps
from kubefort_coordinator.features.addons import drift, own_objects
from kubefort_coordinator.features.addons import operations as addons
from kubefort_coordinator.features.addons.memory import CoreObjects
from kubefort_coordinator.features.address_changes import set_address
from kubefort_coordinator.features.apply import diff, node_drift, omissions, version, view
from kubefort_coordinator.features.apply.differences import Changes
from kubefort_coordinator.features.nodes import blockers
from kubefort_coordinator.features.power import settings as power_settings
from kubefort_coordinator.features.reconfigure import convert, load_balancer, settings
from kubefort_coordinator.features.reconfigure.core_components import turned_off
from kubefort_coordinator.features.reconfigure.validation import check_settings
from kubefort_coordinator.features.replication import store
from kubefort_coordinator.features.service_addresses import pool as service_pool

_KINDS: Kinds = {
    kind.name: kind
    for kind in (
        addons.OPERATION_TYPE,
        power_settings.OPERATION_TYPE,
        convert.OPERATION_TYPE,
        settings.OPERATION_TYPE,
        set_address.OPERATION_TYPE,
        load_balancer.OPERATION_TYPE,
        store.OPERATION_TYPE,
        service_pool.OPERATION_TYPE,
    )
}
_PODS_TIMEOUT_S = 5.0


class _ResolvedFile(NamedTuple):
    """A cluster.yaml whose references and omissions have been resolved against the running cluster.

    Attributes:
        file: The parsed file, including what stays although it was omitted.
        written: Data whose keys tell which settings the file sets. A complete file sets all.
        warnings: Lines about doubtful settings.
        removals: Lines about what the file removes by omission.
        kept: Lines about what stays although the file omits it.
    """

    file: ClusterFile
    written: WrittenSettings
    warnings: list[str]
    removals: list[str]
    kept: list[str]


def plan(arguments: ApplyArguments, coordinator: Coordinator) -> Steps:
    """Return the operations that make the cluster match the file.

    Raises InvalidInput if the file is invalid or changes an immutable setting, and Refused if an operation cannot run.
    """
    cluster = coordinator.records.require_bootstrapped_cluster().cluster
    resolved = _resolve_file(arguments, cluster, coordinator)
    changes = _compare_settings(resolved, cluster, coordinator)
    unchecked = node_drift.add_repairs(changes, coordinator)
    _plan_addons(changes, resolved, arguments, cluster, coordinator)

    differences = changes.differences
    warnings = [*resolved.warnings, *unchecked]
    operations = _with_rollout_options(changes.operations, arguments)
    etcd_steps: tuple[EtcdStep, ...] = ()
    target = version.target(resolved.file.kubernetes_version, coordinator, arguments.awaited_bundles)
    missing_bundles = [bundle for bundle in arguments.awaited_bundles if not coordinator.bundles.has(bundle)]
    if target is None:
        _check_operations(operations, coordinator, None)
    elif missing_bundles:
        operations = []  # the upgrade cannot be planned without its bundles, and the other steps depend on its plan
        differences = [_describe_upgrade(cluster, target), *differences]
        names = ", ".join(missing_bundles)
        warnings.append(f"the steps are not listed or checked until `kfctl apply` has added the bundle {names}")
    else:
        upgrade = _upgrade_arguments(arguments, target)
        wanted = loader.overlay(cluster, resolved.file, resolved.written)
        operations, etcd_steps = version.with_upgrades(operations, upgrade, wanted, coordinator)
        differences = [_describe_upgrade(cluster, target), *map(str, etcd_steps), *differences]
        _check_operations(operations, coordinator, target)

    return Steps(
        operations=tuple(operations),
        differences=tuple(differences),
        warnings=tuple(warnings),
        removals=tuple(resolved.removals),
        kept=tuple(resolved.kept),
        unconfirmed=_unconfirmed_questions(arguments, resolved.removals, etcd_steps),
        etcd_steps=etcd_steps,
    )


def _resolve_file(arguments: ApplyArguments, cluster: Cluster, coordinator: Coordinator) -> _ResolvedFile:
    """Parse the file, and work out what its references and omissions mean. Raises InvalidInput."""
    defaults_version = coordinator.records.require_cluster().defaults_version
    file, warnings = loader.parse(arguments.content, arguments.name, cluster, defaults_version)
    file = view.with_secrets(file, coordinator)
    # Replace the paths of the files that kfctl has uploaded with references to the stored copies.
    file = host_files.with_sources(file, lambda source: arguments.stored.get(source, source))
    file = msgspec.structs.replace(file, hosts=host_files.with_stored_bmcs(file.hosts, arguments.stored))

    written = loader.explicit_settings(arguments.content, arguments.name)
    endpoint_sans = coordinator.records.require_cluster().endpoint_sans
    file, kept_sans = omissions.with_kept_sans(cluster, endpoint_sans, file, written)
    if not file.complete:
        return _ResolvedFile(file, written, warnings, removals=[], kept=kept_sans)

    # A complete file removes what it omits, with some exceptions.
    effective_cluster, effective_hosts = view.in_effect(cluster, coordinator.hosts.members())
    running = view.as_file(effective_cluster, effective_hosts)
    written, kept_settings = loader.with_kept(written, cluster, defaults_version)
    file, kept_hosts = omissions.with_kept_hosts(running, file)
    kept = [f"{path}: {reason}" for path, reason in kept_settings]
    kept += kept_hosts
    kept += omissions.kept_run_modes(cluster, file)
    kept += kept_sans

    with_stored_addons = addon_files.with_stored(file, arguments.stored)
    removals = omissions.removals(running, with_stored_addons, written, view.secret_values(coordinator))
    # The comparison looks only at the settings that a file writes, and a complete file counts as writing them all.
    every_key = complete.all_keys({**written, "hosts": file.hosts}, cluster)
    return _ResolvedFile(omissions.with_run_modes(file), every_key, warnings, removals=removals, kept=kept)


def _compare_settings(resolved: _ResolvedFile, cluster: Cluster, coordinator: Coordinator) -> Changes:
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
    changes: Changes, resolved: _ResolvedFile, arguments: ApplyArguments, cluster: Cluster, coordinator: Coordinator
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


def _describe_upgrade(cluster: Cluster, target: str) -> str:
    if target == cluster.kubernetes_version:
        return f"kubernetesVersion: finish the upgrade to {target}"
    return f"kubernetesVersion: {cluster.kubernetes_version} -> {target}"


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
        deleted_components = turned_off(cluster, step.fields)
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
    converted_run_modes: dict[str, RunMode] = {}
    earlier_configure: ConfigureArguments | None = None
    for kind, step in operations:
        if isinstance(step, UpgradeArguments):
            continue  # it was checked when it was planned
        admission = _KINDS[kind].admission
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
    file, _ = loader.parse(arguments.content, arguments.name, cluster)
    schedule = file.reboot_schedule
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
