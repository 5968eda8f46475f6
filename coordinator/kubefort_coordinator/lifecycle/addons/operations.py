"""The operations that change the add-ons to a new list, and that recreate their deleted objects."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort.config.addons import problems
from kubefort.errors import InvalidInput
from kubefort.model.operations.operation import Loss
from kubefort.model.settings import named_addons
from kubefort.model.settings.addons import Addon, AddonArguments
from kubefort.model.settings.cluster import Cluster
from kubefort.model.text import first_lines
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import (
    Admission,
    Lifecycle,
    OperationType,
    Precedence,
    Preview,
    Resumption,
    checked_by_phases,
)
from kubefort_coordinator.core.engine.phase import Done, Outcome, Phase, Withdrawn
from kubefort_coordinator.lifecycle.addons import charts, content, drift, preview
from kubefort_coordinator.lifecycle.addons.phases import PruneAddons, PutBackObjects, RepairAddon, install_phases
from kubefort_coordinator.lifecycle.addons.prune import require_network_kept
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE, ObjectRef
from kubefort_coordinator.lifecycle.hosts import preflight, stored_files
from kubefort_coordinator.lifecycle.objects import phases as objects
from kubefort_coordinator.lifecycle.objects import writes

_CONTENT_FIELDS = {"manifests": "manifests", "chart": "chart", "namespace": "namespace", "values_files": "values"}
"""The fields of an Addon that decide its objects, each with the word that a plan uses for it."""


def changes(
    coordinator: Coordinator, new: Cluster, missing: Sequence[ObjectRef] = ()
) -> tuple[list[str], AddonArguments]:
    """Return the lines of a plan that changes the add-ons to those of `new`, and the arguments of its operation.

    `missing` are those of Kubefort's own objects that are to be put back.
    """
    old_addons = {addon.name: addon for addon in coordinator.records.require_cluster().cluster.all_addons}
    new_names = [addon.name for addon in new.all_addons]
    lines: list[str] = []

    to_install: list[str] = []
    for addon in new.all_addons:
        change = _describe_change(old_addons.get(addon.name), addon) or drift.pending(coordinator, addon)
        if change:
            to_install.append(addon.name)
            lines.append(f"addons.{addon.name}: {change}")
        elif old_addons[addon.name] != addon:
            # Only settings that need no installation differ. A new add-on never gets here, because it is a change.
            lines.append(f"addons.{addon.name}: change wait, timeoutSeconds or images")

    # An add-on that stays listed has an obsolete record if it changes its release's namespace, or its type.
    obsolete_names = [record.name for record in content.removed(coordinator, new.all_addons)]
    # Records that are already obsolete go first, and then the old add-ons in reverse order, each name once.
    removal_order = dict.fromkeys([*obsolete_names, *reversed(old_addons)])
    to_remove = tuple(name for name in removal_order if name not in new_names)
    lines += [f"addons.{name}: remove" for name in to_remove]
    lines += [f"addons.{name}: remove its earlier installation" for name in obsolete_names if name in new_names]

    old_order = [name for name in old_addons if name in new_names]
    new_order = [name for name in new_names if name in old_addons]
    if old_order != new_order:
        lines.append(f"addons: change the order to {', '.join(new_names)}")

    lines += [f"{ref}: put back" for ref in missing]
    refused_writes = coordinator.records.require_cluster().refused_writes
    lines += first_lines([f"{target}: finish an update that the API server refused" for target in refused_writes])
    return lines, AddonArguments(new.addons, tuple(to_install), to_remove, core=bool(missing or refused_writes))


def _describe_change(old: Addon | None, new: Addon) -> str | None:
    """Describe how an add-on's content changes, without any of its values. Return None if it does not change."""
    if old is None:
        return f"install {new.source}"
    changed = [word for name, word in _CONTENT_FIELDS.items() if getattr(old, name) != getattr(new, name)]
    if not changed and content.digest(old) != content.digest(new):
        # The digest of an add-on that is listed by name also covers its version and its arguments.
        changed = ["values" if new.chart else "manifests"]
    # The result reads like "change values, manifests", followed by " (OLD -> NEW)" if the source changes.
    description = ""
    if changed:
        description += f"change {', '.join(changed)}"
    if old.source != new.source:
        description += f" ({old.source} -> {new.source})"
    return description or None


def _new_cluster(arguments: AddonArguments, coordinator: Coordinator) -> Cluster:
    """Return the cluster's settings with the add-ons that the operation changes to."""
    cluster = coordinator.records.require_bootstrapped_cluster().cluster
    return replace(cluster, addons=arguments.addons)


async def _consequences(arguments: AddonArguments, coordinator: Coordinator) -> list[str | Loss]:
    return await preview.consequences(coordinator, _new_cluster(arguments, coordinator), arguments)


def _check(arguments: AddonArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput or Refused if the add-ons cannot be changed as requested."""
    cluster = _new_cluster(arguments, coordinator)
    if errors := [str(problem) for problem in problems(cluster)]:
        raise InvalidInput("; ".join(errors), "fix cluster.yaml and check it with `kfctl config validate`")
    for addon in cluster.all_addons:
        if addon.name in arguments.install and not content.download_is_optional(coordinator, addon):
            charts.require_installable(coordinator, cluster, addon)

    removed_charts = [record.name for record in content.removed(coordinator, cluster.all_addons) if record.release]
    if removed_charts:
        charts.require_helm(coordinator, cluster)
        for name in arguments.skip_delete_hooks:
            if name not in removed_charts:
                raise InvalidInput(
                    f"cannot skip the delete hooks of {name}: the file removes no chart with that name",
                    f"pass --skip-delete-hooks with one of: {', '.join(removed_charts)}",
                )
    # If an add-on is installed, the pod network may only be moving to it. PruneAddons checks that afterwards.
    if not arguments.remove_pod_network and not arguments.install:
        require_network_kept(coordinator, cluster.all_addons)


def _begin(arguments: AddonArguments, coordinator: Coordinator) -> None:
    stored_files.require(coordinator, _new_cluster(arguments, coordinator))
    # If kernel modules are needed, CheckModules records the add-ons after it has checked the hosts.
    if not _needed_modules(arguments):
        _record_addons(arguments, coordinator)


def _needed_modules(arguments: AddonArguments) -> tuple[str, ...]:
    """Return the kernel modules of the add-ons that the operation installs."""
    return named_addons.modules(addon for addon in arguments.addons if addon.name in arguments.install)


@dataclass(frozen=True)
class CheckModules(Phase):
    """Record the add-ons, but only if the hosts have the kernel modules that they need.

    The check comes first because an agent that cannot load a module of its spec stops converging.
    """

    arguments: AddonArguments = field(kw_only=True)
    name: ClassVar[str] = "check-modules"
    title: ClassVar[str] = "Check the kernel modules of the add-ons"
    deadline: ClassVar[float] = 300.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        loaded_modules = named_addons.modules(coordinator.records.require_cluster().cluster.addons)
        new_modules = tuple(name for name in _needed_modules(self.arguments) if name not in loaded_modules)
        members = coordinator.hosts.members()
        modules_by_host = {host.name: new_modules for host in members} if new_modules else {}
        results = await preflight.of_settings(coordinator, "Module", modules_by_host)
        # A result named just "Module" is the warning that a host did not answer. Any other one is about a module, and
        # counts whatever its severity, also on a host that ignores preflight errors.
        if any(check.name != "Module" for _, check in results):
            hint = "the add-ons were not changed; install the modules or remove the add-on, then re-run the command"
            raise Withdrawn(f"cannot install the add-ons: {preflight.report(results)}", hint)
        _record_addons(self.arguments, coordinator)
        return Done(preflight.report(results))


def _record_addons(arguments: AddonArguments, coordinator: Coordinator) -> None:
    """Store the new list of add-ons in the cluster's settings, and each one's position and timeout in its record."""
    cluster = _new_cluster(arguments, coordinator)
    for position, addon in enumerate(cluster.all_addons):
        record = content.record_of(coordinator, addon)
        is_ready = record.ready or not addon.wait
        record = replace(record, timeout_seconds=addon.timeout_seconds, position=position, ready=is_ready)
        ADDON_TABLE.put(coordinator.records, record)
    coordinator.publisher.update_cluster(cluster=cluster)


def _phases(arguments: AddonArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    addons = _new_cluster(arguments, coordinator).all_addons
    phases: list[Phase] = []
    if _needed_modules(arguments):
        phases.append(CheckModules(arguments=arguments))
    if arguments.core:
        phases.append(PutBackObjects(permissions=True))
    phases += install_phases(addon for addon in addons if addon.name in arguments.install)
    phases.append(
        PruneAddons(
            removed=arguments.remove,
            remove_pod_network=arguments.remove_pod_network,
            skip_delete_hooks=arguments.skip_delete_hooks,
        )
    )
    if arguments.core and coordinator.records.require_cluster().refused_writes:
        # This comes last, because the add-ons may repair the webhook that refused the writes.
        phases.append(objects.FinishRefusedWrites())
    return tuple(phases)


def _repair_phases(arguments: AddonArguments, _: Coordinator) -> tuple[Phase, ...]:
    phases: list[Phase] = []
    if arguments.core:
        phases.append(PutBackObjects())
    phases += [RepairAddon(addon=name) for name in arguments.install]
    return tuple(phases)


async def _live_warnings(arguments: AddonArguments, coordinator: Coordinator) -> list[str]:
    return await writes.plan_warnings(coordinator, objects.refused_writes(coordinator))


def _describe_subjects(arguments: AddonArguments) -> str:
    names = [*arguments.install, *arguments.remove]
    if arguments.core:
        names.insert(0, "built-in objects")
    return ", ".join(names)


OPERATION_TYPE: OperationType[AddonArguments] = OperationType(
    name="addons",
    arguments=AddonArguments,
    title=lambda arguments: f"Change add-ons: {_describe_subjects(arguments) or 'settings'}",
    phases=_phases,
    needs=concurrency.ROLLING,
    admission=Admission(check=_check),
    preview=Preview(live_warnings=_live_warnings, consequences=_consequences),
    lifecycle=Lifecycle(on_begin=_begin),
    resumption=Resumption(revalidate=checked_by_phases),
)

REPAIR: OperationType[AddonArguments] = OperationType(
    name=drift.REPAIR,
    arguments=AddonArguments,
    title=lambda arguments: f"Repair add-ons: {_describe_subjects(arguments)}",
    phases=_repair_phases,
    needs=concurrency.ROLLING,
    # What a stopped operation has repaired may be broken again.
    resumption=Resumption(by_same_request=lambda stopped, coordinator: False),
    precedence=Precedence(is_repair=True, is_preemptible=lambda running, coordinator: True),
)
