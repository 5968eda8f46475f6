"""Plan an upgrade as a queue: one upgrade for each minor version, each after the upgrades of etcd that it needs."""

import dataclasses
from collections.abc import Collection, Sequence
from typing import NamedTuple

import msgspec
from kubefort.errors import Refused
from kubefort.kubeadm.upgrades import sort_key, untested_version_warning
from kubefort.model.document import Document, encode
from kubefort.model.operations.operation import (
    ComponentUpgradeArguments,
    EtcdStep,
    UpgradeArguments,
    UpgradePlanArguments,
    etcd_questions,
    without_confirmation,
)
from kubefort.model.settings.cluster import Cluster
from kubefort.model.versions import parse

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.version_overrides import source
from kubefort_coordinator.core.engine.planner import Planner, Steps
from kubefort_coordinator.core.util import off_loop
from kubefort_coordinator.lifecycle.component_upgrade import etcd_steps, operation
from kubefort_coordinator.lifecycle.hosts import runtimes
from kubefort_coordinator.lifecycle.rollout import node_zones
from kubefort_coordinator.lifecycle.upgrade.operation import (
    OPERATION_TYPE,
    check,
    check_bundle,
    omissions,
    planned_etcd,
)


def upgrade_path(current: str, target: str, bundles: Collection[str], unfinished: str | None = None) -> list[str]:
    """Return the versions to upgrade to, in order: the newest release in `bundles` of each minor, then `target`.

    `unfinished` is the version of an upgrade that has not completed, which goes first.
    Raises Refused if a bundle is missing.
    """
    hint = "add it with `kfctl bundle add DIRECTORY`; as root on a control-plane host, kfctl downloads it"
    if target not in bundles:
        raise Refused(f"there is no bundle of {target}", hint)
    path = []
    if unfinished and sort_key(parse(unfinished)) < sort_key(parse(target)):
        path.append(unfinished)
    for minor in range(parse(unfinished or current).minor + 1, parse(target).minor):
        releases = [version for version in map(parse, bundles) if version.minor == minor and not version.suffix]
        if not releases:
            raise Refused(f"there is no bundle of any v1.{minor} release, and a minor version cannot be skipped", hint)
        path.append(str(max(releases, key=sort_key)))
    return [*path, target]


class _UpgradePath(NamedTuple):
    """The versions that an upgrade passes through.

    Attributes:
        versions: The Kubernetes versions to upgrade to, in order.
        current_etcd_bundle: The bundle that provides etcd now.
        etcd_steps: The changes of etcd's version, in order.
    """

    versions: list[str]
    current_etcd_bundle: str
    etcd_steps: tuple[EtcdStep, ...]


def _find_path(target: str, coordinator: Coordinator) -> _UpgradePath:
    """Return how Kubernetes and etcd get to the version `target`. Raises Refused if they cannot."""
    record = coordinator.records.require_bootstrapped_cluster()
    bundles = coordinator.bundles
    unfinished = record.upgrade.new if record.upgrade and not record.upgrade.done else None
    current = record.cluster.kubernetes_version
    manifests = bundles.all()
    versions = upgrade_path(current, target, [manifest.kubernetes_version for manifest in manifests], unfinished)
    etcd_bundle = source(bundles, current, record.overrides, "etcd")
    architecture = bundles.get(target).architecture
    if record.cluster.external_etcd:
        return _UpgradePath(versions, etcd_bundle, etcd_steps=())
    # An intermediate etcd can come from any bundle for the target's architecture, or from one on the path.
    etcd_by_usable_bundle = {
        manifest.kubernetes_version: manifest.etcd_version
        for manifest in manifests
        if manifest.architecture == architecture or manifest.kubernetes_version in versions
    }
    steps = etcd_steps.plan(current, bundles.get(etcd_bundle).etcd_version, versions, etcd_by_usable_bundle)
    return _UpgradePath(versions, etcd_bundle, tuple(steps))


def plan(arguments: UpgradeArguments, coordinator: Coordinator, settings: Cluster | None = None) -> Steps:
    """Return the upgrades, with a line for each change of etcd as the differences, and warnings about the later ones.

    Raises Refused if one of them is known to fail. `settings` are those that the cluster will have by then.
    """
    path = _find_path(arguments.version, coordinator)
    current = coordinator.records.require_cluster().cluster
    cluster = settings or current
    _require_bundles(coordinator, path.etcd_steps)
    # In a single upgrade without an etcd step, the hosts verify the only bundle before anything changes.
    if path.etcd_steps or len(path.versions) > 1:
        needed_bundles = path.versions + [step.bundle for step in path.etcd_steps]
        _require_intact(coordinator, tuple(dict.fromkeys(needed_bundles)))

    operations: list[tuple[str, Document]] = []
    warnings: list[str] = []
    previous_version = current.kubernetes_version
    # The bundle whose etcd the cluster runs at the point that the plan has reached.
    etcd_bundle = path.current_etcd_bundle
    for version in path.versions:
        upgrade = msgspec.structs.replace(arguments, version=version)
        for etcd_step in path.etcd_steps:
            if etcd_step.upgrade == version and etcd_step.is_separate:
                etcd_bundle = etcd_step.bundle
                operation.check_etcd_bundle(coordinator, etcd_bundle, cluster)
                operations.append((operation.OPERATION_TYPE.name, _etcd_upgrade(upgrade, etcd_bundle, coordinator)))

        resolved = OPERATION_TYPE.admission.resolve(upgrade, coordinator)
        # Only the first upgrade starts from the cluster as it is now, so only that one can be checked in full.
        if version == path.versions[0]:
            check(resolved, coordinator, settings, etcd_bundle)
        else:
            # Raises Refused if there is no tool to verify the etcd snapshot with which each upgrade starts.
            coordinator.bundles.restore_tool(etcd_bundle)
            check_bundle(upgrade, coordinator, previous_version, settings, etcd_bundle)
            runtimes.require_for_upgrade(coordinator, resolved, settings)
        if operations:  # the first operation's own preview has its warnings
            warnings += _upgrade_warnings(coordinator, version, cluster)
        operations.append((OPERATION_TYPE.name, _with_planned_etcd(upgrade, coordinator)))

        previous_version = version
        # After this upgrade, etcd comes from the bundle of `version`, unless the one that runs is newer.
        etcd_bundle = source(coordinator.bundles, version, {"etcd": etcd_bundle}, "etcd")
    differences = tuple(str(step) for step in path.etcd_steps)
    return Steps(tuple(operations), differences, tuple(warnings), etcd_steps=path.etcd_steps)


def _etcd_upgrade(upgrade: UpgradeArguments, bundle: str, coordinator: Coordinator) -> UpgradeArguments:
    """Return the arguments that upgrade only etcd, to that of `bundle`, with the options of `upgrade`."""
    options = msgspec.structs.asdict(upgrade)
    options["version"] = bundle
    return _with_planned_etcd(ComponentUpgradeArguments(**options, component="etcd"), coordinator)


def _upgrade_warnings(coordinator: Coordinator, version: str, cluster: Cluster) -> list[str]:
    warnings = [untested_version_warning(parse(version)), *omissions(coordinator, version, cluster)]
    return [warning for warning in warnings if warning]


def _with_planned_etcd(step: UpgradeArguments, coordinator: Coordinator) -> UpgradeArguments:
    """Return a step with the etcd that the plan shows. A queued step is resolved only when it starts."""
    return msgspec.structs.replace(step, planned_etcd=planned_etcd(step, coordinator))


def _require_bundles(coordinator: Coordinator, steps: Sequence[EtcdStep]) -> None:
    """Raise Refused, with the commands that add them all, if the bundle of a step is missing."""
    missing = [step for step in steps if step.missing]
    if not missing:
        return
    target = coordinator.bundles.get(missing[-1].upgrade)
    needs_signature = bool(coordinator.records.require_cluster().cluster.trusted_keys)
    hints = []
    for step in missing:
        hint = f"run `kfctl bundle create {step.bundle} --etcd {step.new} --architecture {target.architecture}`"
        if needs_signature:
            hint += f", sign bundle-{step.bundle}/manifest.json"
        hint += f" and `kfctl bundle add bundle-{step.bundle}`"
        hints.append(hint)
    hints.append("then re-run the command; only etcd is used from such a bundle")
    route = ", and then ".join(f"from {step.old} to a release such as {step.new}" for step in missing)
    raise Refused(
        f"cannot upgrade to {target.kubernetes_version}: before {target.etcd_version}, etcd must go {route}, "
        "which no bundle has",
        "\n".join(hints),
    )


def _require_intact(coordinator: Coordinator, versions: tuple[str, ...]) -> None:
    """Raise Refused if a stored file is damaged. Otherwise, that could show after a step that cannot be undone."""
    damages = off_loop.result(
        ("damage", versions), lambda: [coordinator.bundles.damage(version) for version in versions]
    )
    for version, damage in zip(versions, damages, strict=True):
        if damage:
            raise Refused(
                f"the coordinator's copy of bundle {version} is damaged: {damage}",
                f"nothing was changed; run `kfctl bundle add DIRECTORY` with the bundle of {version} again",
            )


def _upgrade_arguments(request: UpgradePlanArguments) -> UpgradeArguments:
    """Return the request without its confirmation, which is not journalled, and does not make it another request."""
    return UpgradeArguments(**{name: getattr(request, name) for name in UpgradeArguments.__struct_fields__})


def _plan_request(request: UpgradePlanArguments, coordinator: Coordinator) -> Steps:
    if request.etcd_only:
        # The question is never confirmed, so that such a plan can only be previewed.
        path = _find_path(request.version, coordinator)
        return Steps((), unconfirmed=("a request that only lists the steps",), etcd_steps=path.etcd_steps)
    steps = plan(_upgrade_arguments(request), coordinator)
    questions = () if request.yes else etcd_questions(steps.etcd_steps)
    unconfirmed = tuple(question for question in questions if question not in request.confirmed)
    return dataclasses.replace(steps, unconfirmed=unconfirmed)


PLANNER = Planner(
    "multi-minor-upgrade",
    UpgradePlanArguments,
    _plan_request,
    identity=lambda request: encode(without_confirmation(_upgrade_arguments(request))),
    refresh_state=node_zones.refresh,
)
