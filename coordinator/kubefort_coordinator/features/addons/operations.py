"""The operations that change the add-ons to a new list, and that recreate their deleted objects."""

from __future__ import annotations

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

from kubefort_coordinator.core.checks import preflight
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
from kubefort_coordinator.core.operations import stored_files
from kubefort_coordinator.core.phases import objects, writes
from kubefort_coordinator.features.addons import charts, content, drift, preview
from kubefort_coordinator.features.addons.phases import PruneAddons, PutBackObjects, RepairAddon, install_phases
from kubefort_coordinator.features.addons.prune import require_network_kept
from kubefort_coordinator.features.addons.records import ADDON_TABLE, ObjectRef

_FIELDS = {"manifests": "manifests", "chart": "chart", "namespace": "namespace", "values_files": "values"}


def changes(
    coordinator: Coordinator, new: Cluster, missing: Sequence[ObjectRef] = ()
) -> tuple[list[str], AddonArguments]:
    """Return the differences between the installed add-ons and those of `new`, and the arguments that remove them.

    `missing` are those of Kubefort's own objects that are to be put back.
    """
    before = coordinator.records.require_cluster().cluster.all_addons
    old = {each.name: each for each in before}
    lines = []
    install = []
    for addon in new.all_addons:
        change = _change(old.get(addon.name), addon) or drift.pending(coordinator, addon)
        if change:
            install.append(addon.name)
        elif old[addon.name] != addon:
            change = "change wait, timeoutSeconds or images"
        lines += [f"addons.{addon.name}: {change}"] if change else []
    names = [each.name for each in new.all_addons]
    gone = content.removed(coordinator, new.all_addons)
    remove = tuple(
        name for name in dict.fromkeys((*(each.name for each in gone), *list(old)[::-1])) if name not in names
    )
    lines += [f"addons.{name}: remove" for name in remove]
    lines += [f"addons.{each.name}: remove its earlier installation" for each in gone if each.name in names]
    if [name for name in old if name in names] != [name for name in names if name in old]:
        lines.append(f"addons: change the order to {', '.join(names)}")
    lines += [f"{ref}: put back" for ref in missing]
    refused = coordinator.records.require_cluster().refused_writes
    lines += first_lines([f"{target}: finish an update that the API server refused" for target in refused])
    core = bool(missing or refused)
    return lines, AddonArguments(new.addons, tuple(install), remove, core=core)


def _change(old: Addon | None, new: Addon) -> str:
    """Describe a change without any of the values."""
    if old is None:
        return f"install {new.source}"
    parts = [word for name, word in _FIELDS.items() if getattr(old, name) != getattr(new, name)]
    if not parts and content.digest(old) != content.digest(new):  # an add-on by name
        parts = ["values" if new.chart else "manifests"]
    return (f"change {', '.join(parts)}" if parts else "") + (
        f" ({old.source} -> {new.source})" if old.source != new.source else ""
    )


def _cluster(arguments: AddonArguments, coordinator: Coordinator) -> Cluster:
    cluster = coordinator.records.require_bootstrapped_cluster().cluster
    return replace(cluster, addons=arguments.addons)


async def _consequences(arguments: AddonArguments, coordinator: Coordinator) -> list[str | Loss]:
    return await preview.consequences(coordinator, _cluster(arguments, coordinator), arguments)


def _check(arguments: AddonArguments, coordinator: Coordinator) -> None:
    cluster = _cluster(arguments, coordinator)
    if found := list(problems(cluster)):
        raise InvalidInput("; ".join(map(str, found)), "fix cluster.yaml and check it with `kfctl config validate`")
    for addon in (each for each in cluster.all_addons if each.name in arguments.install):
        if not content.may_wait(coordinator, addon):
            charts.require_installable(coordinator, cluster, addon)
    if releases := [each.name for each in content.removed(coordinator, cluster.all_addons) if each.release]:
        charts.binary(coordinator, cluster)
        for name in (hook for hook in arguments.skip_delete_hooks if hook not in releases):
            raise InvalidInput(
                f"cannot skip the delete hooks of {name}: the file removes no chart with that name",
                f"pass --skip-delete-hooks with one of: {', '.join(releases)}",
            )
    if not arguments.remove_pod_network and not arguments.install:  # otherwise the pod network may only be moving
        require_network_kept(coordinator, cluster.all_addons)


def _begin(arguments: AddonArguments, coordinator: Coordinator) -> None:
    stored_files.require(coordinator, _cluster(arguments, coordinator))
    if not _modules(arguments):
        _record(arguments, coordinator)


def _modules(arguments: AddonArguments) -> tuple[str, ...]:
    return named_addons.modules(addon for addon in arguments.addons if addon.name in arguments.install)


@dataclass(frozen=True)
class CheckModules(Phase):
    """Record the add-ons only if the hosts have their kernel modules. An agent that cannot load one goes no further."""

    arguments: AddonArguments = field(kw_only=True)
    name: ClassVar[str] = "check-modules"
    title: ClassVar[str] = "Check the kernel modules of the add-ons"
    deadline: ClassVar[float] = 300.0

    async def run(self, coordinator: Coordinator) -> Outcome:
        loaded = named_addons.modules(coordinator.records.require_cluster().cluster.addons)
        new = tuple(name for name in _modules(self.arguments) if name not in loaded)
        asked = {host.name: new for host in coordinator.hosts.members() if new}
        found = await preflight.of_settings(coordinator, "Module", asked)
        if any(check.name != "Module" for _, check in found):  # also on a host that ignores preflight errors
            hint = "the add-ons were not changed; install the modules or remove the add-on, then re-run the command"
            raise Withdrawn(f"cannot install the add-ons: {preflight.report(found)}", hint)
        _record(self.arguments, coordinator)
        return Done(preflight.report(found))


def _record(arguments: AddonArguments, coordinator: Coordinator) -> None:
    cluster = _cluster(arguments, coordinator)
    for position, addon in enumerate(cluster.all_addons):
        record = replace(content.record_of(coordinator, addon), timeout_seconds=addon.timeout_seconds)
        ADDON_TABLE.put(coordinator.records, replace(record, position=position, ready=record.ready or not addon.wait))
    coordinator.publisher.update_cluster(cluster=cluster)


def _phases(arguments: AddonArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    installed = (addon for addon in _cluster(arguments, coordinator).all_addons if addon.name in arguments.install)
    prune = PruneAddons(
        removed=arguments.remove,
        remove_pod_network=arguments.remove_pod_network,
        skip_delete_hooks=arguments.skip_delete_hooks,
    )
    last: list[Phase] = [prune]
    if arguments.core and coordinator.records.require_cluster().refused_writes:
        last.append(objects.FinishRefusedWrites())  # the add-ons may include the repair of a webhook
    return (
        *([CheckModules(arguments=arguments)] if _modules(arguments) else []),
        *([PutBackObjects(permissions=True)] if arguments.core else []),
        *install_phases(installed),
        *last,
    )


async def _live_warnings(arguments: AddonArguments, coordinator: Coordinator) -> list[str]:
    return await writes.plan_warnings(coordinator, objects.refused_writes(coordinator))


def _names(arguments: AddonArguments) -> str:
    return ", ".join((*(["built-in objects"] if arguments.core else []), *arguments.install, *arguments.remove))


OPERATION_TYPE: OperationType[AddonArguments] = OperationType(
    name="addons",
    arguments=AddonArguments,
    title=lambda arguments: f"Change add-ons: {_names(arguments) or 'settings'}",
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
    title=lambda arguments: f"Repair add-ons: {_names(arguments)}",
    phases=lambda arguments, _: (
        *([PutBackObjects()] if arguments.core else []),
        *(RepairAddon(addon=name) for name in arguments.install),
    ),
    needs=concurrency.ROLLING,
    # What a stopped operation has repaired may be broken again.
    resumption=Resumption(by_same_request=lambda stopped, coordinator: False),
    precedence=Precedence(is_repair=True, is_preemptible=lambda running, coordinator: True),
)
