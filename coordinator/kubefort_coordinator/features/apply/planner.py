"""Plan `kfctl apply`: validate the file, compare it with the cluster, and check every resulting operation."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

import msgspec
from kubefort.errors import KubefortError
from kubefort.model.document import Document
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
from kubefort.model.settings.cluster import RunMode

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.operation import Kinds
from kubefort_coordinator.core.engine.planner import Planner, Steps
from kubefort_coordinator.features.addons import drift
from kubefort_coordinator.features.addons import operations as addons
from kubefort_coordinator.features.addons import own_objects as core
from kubefort_coordinator.features.addons.memory import CoreObjects
from kubefort_coordinator.features.address_changes import set_address
from kubefort_coordinator.features.apply import version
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


def plan(arguments: ApplyArguments, coordinator: Coordinator) -> Steps:
    """Return the operations that make the cluster match the file.

    Raises InvalidInput if the file is invalid or changes an immutable setting, and Refused if an operation cannot run.
    """
    # Imported here, so that the YAML parser takes no memory until a file is applied.
    from kubefort.config import addon_files, complete, loader

    from kubefort_coordinator.features.apply import omissions
    from kubefort_coordinator.features.apply.diff import changes
    from kubefort_coordinator.features.apply.view import as_file, in_effect, secret_values, with_secrets

    cluster = coordinator.records.require_bootstrapped_cluster().cluster
    file, warnings = loader.parse(arguments.content, arguments.name, cluster)
    file = host_files.with_sources(with_secrets(file, coordinator), lambda source: arguments.stored.get(source, source))
    file = msgspec.structs.replace(file, hosts=host_files.with_stored_bmcs(file.hosts, arguments.stored))
    named = loader.explicit_settings(arguments.content, arguments.name)
    effective, hosts = in_effect(cluster, coordinator.hosts.members())
    file, names = omissions.with_kept_names(cluster, coordinator.records.require_cluster().endpoint_sans, file, named)
    removals = list[str]()
    kept = list[str]()
    if file.complete:
        running, (written, reasons) = as_file(effective, hosts), loader.with_kept(named, cluster)
        file, kept = omissions.with_kept_hosts(running, file)
        kept = [*(f"{path}: {why}" for path, why in reasons), *kept, *omissions.kept_run_modes(cluster, file)]
        stored = addon_files.with_stored(file, arguments.stored)
        removals = omissions.removals(running, stored, written, secret_values(coordinator))
        file, named = omissions.with_run_modes(file), complete.all_keys({**written, "hosts": file.hosts}, cluster)
    kept += names
    found = changes(effective, hosts, file, named)
    if any(isinstance(each, ConfigureArguments) for _, each in found.operations):  # also forget the dropped flags
        found = changes(cluster, coordinator.hosts.members(), file, named)
    given: dict[str, object] = {"addons": file.addons} if "addons" in named else {}
    after = msgspec.structs.replace(loader.overlay(cluster, file, named), endpoint=cluster.endpoint)
    given |= {"kubelet": after.kubelet, "kubelet_serving_certificates": after.kubelet_serving_certificates}
    given |= {"addons": after.with_basic_addons} if arguments.basic_addons else {}
    wanted = addon_files.with_stored(msgspec.structs.replace(cluster, **given), arguments.stored)
    own = core.wanted(coordinator, after) if coordinator.memory(CoreObjects).missing else {}
    lines, step = addons.changes(
        coordinator, wanted, [ref for ref in coordinator.memory(CoreObjects).missing if ref in own]
    )
    step = msgspec.structs.replace(
        step, remove_pod_network=arguments.remove_pod_network, skip_delete_hooks=arguments.skip_delete_hooks
    )
    if lines:
        found.differences += lines
        installed = [addon for addon in wanted.all_addons if addon.name in step.install]
        found.operations.insert(_place_of_addons(found.operations, installed, coordinator), ("addons", step))
    steps = [
        (name, arguments.applied_to(each) if isinstance(each, RolloutOptions) else each)
        for name, each in found.operations
    ]
    of_etcd: tuple[EtcdStep, ...] = ()

    def result(operations: Iterable[tuple[str, Document]]) -> Steps:
        questions = () if arguments.yes else (*removals, *etcd_questions(of_etcd))
        unconfirmed = tuple(question for question in questions if question not in arguments.confirmed)
        return Steps(
            tuple(operations),
            tuple(found.differences),
            tuple(warnings),
            tuple(removals),
            tuple(kept),
            unconfirmed,
            of_etcd,
        )

    if target := version.target(file.kubernetes_version, coordinator, arguments.awaited_bundles):
        how = "finish the upgrade to" if target == cluster.kubernetes_version else f"{cluster.kubernetes_version} ->"
        found.differences.insert(0, f"kubernetesVersion: {how} {target}")
        if missing := ", ".join(bundle for bundle in arguments.awaited_bundles if not coordinator.bundles.has(bundle)):
            warnings.append(f"the steps are not listed or checked until `kfctl apply` has added the bundle {missing}")
            return result(())
        options = UpgradeArguments(target, arguments.drain, False, arguments.bandwidth, arguments.ignored_checks)
        steps, of_etcd = version.with_upgrades(
            steps, arguments.applied_to(options), loader.overlay(cluster, file, named), coordinator
        )
        found.differences[1:1] = map(str, of_etcd)
    _check(steps, coordinator, target)
    return result(steps)


def _place_of_addons(operations: list[tuple[str, Document]], installed: list[Addon], coordinator: Coordinator) -> int:
    """Return the index at which the add-ons change.

    They go last, because they can depend on the other settings, and one that fails must not hold those up. But they go
    before CoreDNS or kube-proxy is deleted, because one may replace it, unless they cannot run with it.
    """
    cluster = coordinator.records.require_cluster().cluster
    for index, (_, step) in enumerate(operations):
        deleted = turned_off(cluster, step.fields) if isinstance(step, ConfigureArguments) else ()
        if deleted and installed and not any(core.displaces(coordinator, each, deleted) for each in installed):
            return index
    return len(operations)


def _check(operations: list[tuple[str, Document]], coordinator: Coordinator, target: str) -> None:
    """Check each operation now, except for the upgrades to `target`, which are checked already.

    Settings are validated for that version, and with the run modes that the conversions before them leave.
    """
    converted: dict[str, RunMode] = {}
    configured: ConfigureArguments | None = None
    for name, step in (operation for operation in operations if not isinstance(operation[1], UpgradeArguments)):
        arguments = _KINDS[name].admission.resolve(step, coordinator)
        if isinstance(arguments, ConvertArguments) and arguments.cluster_wide:
            converted |= dict.fromkeys(arguments.components, arguments.to)
        elif isinstance(arguments, ConfigureArguments):
            arguments = msgspec.structs.replace(arguments, run_modes=converted | arguments.run_modes)
            check_settings(arguments, coordinator, target)
            configured = arguments
            continue
        elif isinstance(arguments, LoadBalancerArguments):
            load_balancer.check(arguments, coordinator, configured)
            continue
        _KINDS[name].admission.check(arguments, coordinator)


async def _schedule_warnings(arguments: ApplyArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Name the pods at which the file's reboot schedule would stop. Say nothing if the API does not answer."""
    from kubefort.config import loader

    cluster = coordinator.records.require_bootstrapped_cluster().cluster
    schedule = loader.parse(arguments.content, arguments.name, cluster)[0].reboot_schedule
    if schedule.windows:
        with contextlib.suppress(KubefortError, TimeoutError):
            hosts = tuple(host.name for host in coordinator.hosts.members())
            options = RolloutOptions(gate=gate_settings(schedule))
            drain = hooks.PlannedDrain(
                hosts, drain_settings(schedule), maintenance=True, ends_pods=True, options=options
            )
            return tuple(f"rebootSchedule: {each}" for each in await blockers.find(coordinator, drain, _PODS_TIMEOUT_S))
    return ()


def _identity(arguments: ApplyArguments) -> bytes:
    """Return what makes two requests the same: cluster.yaml, the files that it names, and the flags."""
    flags = msgspec.structs.replace(arguments, name="", content=b"", stored={}, confirmed=(), yes=False)
    flags = without_confirmation(flags)
    # JSON omits a default only if it was not given.
    return arguments.content + "".join(arguments.stored.values()).encode() + repr(flags).encode()


PLANNER = Planner(
    "apply",
    ApplyArguments,
    plan,
    identity=_identity,
    predictable=True,
    live_warnings=_schedule_warnings,
    refresh_state=drift.refresh_all,
    confirmed=lambda arguments: None if arguments.yes else arguments.confirmed,
)
