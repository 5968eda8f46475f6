"""Plan an upgrade across several minor versions as a queue of upgrades, one for each minor."""

from __future__ import annotations

from collections.abc import Collection
from itertools import pairwise

import msgspec
from kubefort.errors import Refused
from kubefort.kubeadm.upgrades import sort_key
from kubefort.model.cluster import Cluster
from kubefort.model.operation import UpgradeArguments
from kubefort.model.versions import parse

from kubefort_coordinator.core.checks import runtimes
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.planner import Planner, Steps
from kubefort_coordinator.core.operations.upgrade.cluster import OPERATION_TYPE, check_bundle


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


def upgrades(
    arguments: UpgradeArguments, coordinator: Coordinator, settings: Cluster | None = None
) -> list[UpgradeArguments]:
    """Return one upgrade for each version of the path. Raises Refused if a later one is known to fail."""
    record = coordinator.records.require_bootstrapped_cluster()
    unfinished = record.upgrade.new if record.upgrade and not record.upgrade.done else ""
    bundles = [each.kubernetes_version for each in coordinator.bundles.all()]
    path = upgrade_path(record.cluster.kubernetes_version, arguments.version, bundles, unfinished)
    found = [msgspec.structs.replace(arguments, version=version) for version in path]
    for before, upgrade in pairwise(found):
        coordinator.bundles.restore_tool(before.version)  # each upgrade starts with a verified etcd snapshot
        check_bundle(upgrade, coordinator, before.version, settings)
        runtimes.require_for_upgrade(coordinator, upgrade.version, arguments.ignored_checks)
    return found


def plan(arguments: UpgradeArguments, coordinator: Coordinator) -> Steps:
    return Steps(tuple((OPERATION_TYPE.name, upgrade) for upgrade in upgrades(arguments, coordinator)))


PLANNER = Planner("multi-minor-upgrade", UpgradeArguments, plan)
