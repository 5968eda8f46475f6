"""Plan an upgrade as a queue: one upgrade for each minor version, each after the upgrades of etcd that it needs."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Sequence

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

from kubefort_coordinator.core.checks import runtimes
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.version_overrides import source
from kubefort_coordinator.core.engine.planner import Planner, Steps
from kubefort_coordinator.core.operations.upgrade.cluster import (
    OPERATION_TYPE,
    check,
    check_bundle,
    omissions,
    planned_etcd,
)
from kubefort_coordinator.core.util import off_loop
from kubefort_coordinator.features.component_upgrade import etcd_steps, operation


def upgrade_path(current: str, target: str, bundles: Collection[str], unfinished: str = "") -> list[str]:
    """Return the versions to upgrade to, in order: the newest release in `bundles` of each minor, then `target`.

    An `unfinished` upgrade is finished first. Raises Refused if a bundle is missing.
    """
    hint = "add it with `kfctl bundle add DIRECTORY`; as root on a control-plane host, kfctl downloads it"
    if target not in bundles:
        raise Refused(f"there is no bundle of {target}", hint)
    path = [unfinished] if unfinished and sort_key(parse(unfinished)) < sort_key(parse(target)) else []
    for minor in range(parse(unfinished or current).minor + 1, parse(target).minor):
        releases = [version for version in map(parse, bundles) if version.minor == minor and not version.suffix]
        if not releases:
            raise Refused(f"there is no bundle of any v1.{minor} release, and a minor version cannot be skipped", hint)
        path.append(str(max(releases, key=sort_key)))
    return [*path, target]


def _path(version: str, coordinator: Coordinator) -> tuple[list[str], str, tuple[EtcdStep, ...]]:
    """Return the versions of Kubernetes to upgrade to, the bundle that provides etcd now, and the steps of etcd."""
    record = coordinator.records.require_bootstrapped_cluster()
    bundles = coordinator.bundles
    unfinished = record.upgrade.new if record.upgrade and not record.upgrade.done else ""
    old = record.cluster.kubernetes_version
    stored = bundles.all()
    path = upgrade_path(old, version, [each.kubernetes_version for each in stored], unfinished)
    etcd = source(bundles, old, record.overrides, "etcd")
    architecture = bundles.get(version).architecture
    if record.cluster.external_etcd:
        return path, etcd, ()
    usable = {
        each.kubernetes_version: each.etcd_version
        for each in stored
        if each.architecture == architecture or each.kubernetes_version in path
    }
    return path, etcd, tuple(etcd_steps.plan(old, bundles.get(etcd).etcd_version, path, usable))


def plan(arguments: UpgradeArguments, coordinator: Coordinator, settings: Cluster | None = None) -> Steps:
    """Return the upgrades, with a line for each change of etcd as the differences, and warnings about the later ones.

    Raises Refused if one of them is known to fail. `settings` are those that the cluster will have by then.
    """
    path, etcd, of_etcd = _path(arguments.version, coordinator)
    current = coordinator.records.require_cluster().cluster
    old = current.kubernetes_version
    cluster = settings or current
    _require_bundles(coordinator, of_etcd)
    if of_etcd or len(path) > 1:  # otherwise the hosts verify the only bundle before anything changes
        _require_intact(coordinator, tuple(dict.fromkeys((*path, *(each.bundle for each in of_etcd)))))
    steps: list[tuple[str, Document]] = []
    warnings: list[str] = []
    for version in path:
        upgrade = msgspec.structs.replace(arguments, version=version)
        for via in (each.bundle for each in of_etcd if each.upgrade == version and each.is_separate):
            operation.check_etcd_bundle(coordinator, via, cluster)
            step = ComponentUpgradeArguments(**msgspec.structs.asdict(upgrade) | {"version": via}, component="etcd")
            steps.append((operation.OPERATION_TYPE.name, _pinned(step, coordinator)))
            etcd = via
        resolved = OPERATION_TYPE.admission.resolve(upgrade, coordinator)
        if version == path[0]:
            check(resolved, coordinator, settings, etcd)
        else:
            coordinator.bundles.restore_tool(etcd)  # each upgrade starts with a verified etcd snapshot
            check_bundle(upgrade, coordinator, old, settings, etcd)
            runtimes.require_for_upgrade(coordinator, resolved, settings)
        if steps:
            warnings += filter(
                None, (untested_version_warning(parse(version)), *omissions(coordinator, version, cluster))
            )
        steps.append((OPERATION_TYPE.name, _pinned(upgrade, coordinator)))
        old = version
        etcd = source(coordinator.bundles, version, {"etcd": etcd}, "etcd")
    return Steps(tuple(steps), tuple(map(str, of_etcd)), tuple(warnings), etcd_steps=of_etcd)


def _pinned(step: UpgradeArguments, coordinator: Coordinator) -> UpgradeArguments:
    """Return a step with the etcd that the plan shows. A queued step is resolved only when it starts."""
    return msgspec.structs.replace(step, planned_etcd=planned_etcd(step, coordinator))


def _require_bundles(coordinator: Coordinator, steps: Sequence[EtcdStep]) -> None:
    """Raise Refused, with the commands that add them all, if the bundle of a step is missing."""
    if not (missing := [step for step in steps if step.missing]):
        return
    target = coordinator.bundles.get(missing[-1].upgrade)
    is_signed = bool(coordinator.records.require_cluster().cluster.trusted_keys)
    commands = (
        f"run `kfctl bundle create {each.bundle} --etcd {each.new} --architecture {target.architecture}`"
        + f", sign bundle-{each.bundle}/manifest.json" * is_signed
        + f" and `kfctl bundle add bundle-{each.bundle}`"
        for each in missing
    )
    needs = ", and then ".join(f"from {each.old} to a release such as {each.new}" for each in missing)
    raise Refused(
        f"cannot upgrade to {target.kubernetes_version}: before {target.etcd_version}, etcd must go {needs}, "
        "which no bundle has",
        "\n".join((*commands, "then re-run the command; only etcd is used from such a bundle")),
    )


def _require_intact(coordinator: Coordinator, versions: tuple[str, ...]) -> None:
    """Raise Refused if a stored file is damaged. Otherwise, that could show after a step that cannot be undone."""
    found = off_loop.result(("damage", versions), lambda: [coordinator.bundles.damage(each) for each in versions])
    for version, damage in zip(versions, found, strict=True):
        if damage:
            raise Refused(
                f"the coordinator's copy of bundle {version} is damaged: {damage}",
                f"nothing was changed; run `kfctl bundle add DIRECTORY` with the bundle of {version} again",
            )


def _upgrade(request: UpgradePlanArguments) -> UpgradeArguments:
    """Return the request without its confirmation, which is not journalled, and does not make it another request."""
    return UpgradeArguments(**{name: getattr(request, name) for name in UpgradeArguments.__struct_fields__})


def _plan_request(request: UpgradePlanArguments, coordinator: Coordinator) -> Steps:
    if request.etcd_only:
        return Steps(
            (), unconfirmed=("a request that only lists the steps",), etcd_steps=_path(request.version, coordinator)[2]
        )
    steps = plan(_upgrade(request), coordinator)
    questions = () if request.yes else etcd_questions(steps.etcd_steps)
    return dataclasses.replace(
        steps, unconfirmed=tuple(question for question in questions if question not in request.confirmed)
    )


PLANNER = Planner(
    "multi-minor-upgrade",
    UpgradePlanArguments,
    _plan_request,
    lambda request: encode(without_confirmation(_upgrade(request))),
)
