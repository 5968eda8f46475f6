"""Plan an upgrade as a queue: one upgrade for each minor version, each after the upgrades of etcd that it needs."""

from __future__ import annotations

from collections.abc import Collection

import msgspec
from kubefort.errors import Refused
from kubefort.kubeadm.upgrades import sort_key
from kubefort.model.cluster import Cluster
from kubefort.model.document import Document
from kubefort.model.operation import ComponentUpgradeArguments, UpgradeArguments
from kubefort.model.spec import minor_of
from kubefort.model.versions import PATCHES, Version, parse

from kubefort_coordinator.core.checks import runtimes
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.version_overrides import LAST_STOPS, etcd_blocker, etcd_sort_key, source
from kubefort_coordinator.core.engine.planner import Planner, Steps
from kubefort_coordinator.core.operations.upgrade.cluster import OPERATION_TYPE, check, check_bundle, omissions
from kubefort_coordinator.features.component_upgrade import operation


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


def plan(arguments: UpgradeArguments, coordinator: Coordinator, settings: Cluster | None = None) -> Steps:
    """Return the upgrades, with a line for each change of etcd as the differences, and what the later ones omit.

    Raises Refused if one of them is known to fail. `settings` are those that the cluster will have by then.
    """
    record, bundles = coordinator.records.require_bootstrapped_cluster(), coordinator.bundles
    unfinished = record.upgrade.new if record.upgrade and not record.upgrade.done else ""
    old, cluster = record.cluster.kubernetes_version, settings or record.cluster
    path = upgrade_path(old, arguments.version, [each.kubernetes_version for each in bundles.all()], unfinished)
    etcd = source(bundles, old, record.overrides, "etcd")
    steps: list[tuple[str, Document]] = []
    lines: list[str] = []
    warnings: list[str] = []
    for version in path:
        upgrade, target = msgspec.structs.replace(arguments, version=version), bundles.get(version).etcd_version
        while not cluster.external_etcd and (via := _etcd_step(coordinator, bundles.get(etcd).etcd_version, version)):
            operation.check_etcd_bundle(coordinator, via, cluster)
            step = ComponentUpgradeArguments(**msgspec.structs.asdict(upgrade) | {"version": via}, component="etcd")
            steps.append((operation.OPERATION_TYPE.name, step))
            lines.append(_describe(coordinator, etcd, via, f"before the upgrade to {version}"))
            etcd = via
        if version == path[0]:
            check(OPERATION_TYPE.resolve(upgrade, coordinator), coordinator, settings, etcd)
        else:
            bundles.restore_tool(old)  # each upgrade starts with a verified etcd snapshot
            check_bundle(upgrade, coordinator, old, settings, etcd)
            runtimes.require_for_upgrade(coordinator, version, arguments.ignored_checks)
        warnings += omissions(coordinator, version, cluster) if steps else ()
        steps.append((OPERATION_TYPE.name, upgrade))
        if not cluster.external_etcd and etcd_sort_key(target) > etcd_sort_key(bundles.get(etcd).etcd_version):
            lines.append(_describe(coordinator, etcd, version, "with Kubernetes"))
            etcd = version
        old = version
    return Steps(tuple(steps), tuple(lines), tuple(warnings))


def _etcd_step(coordinator: Coordinator, now: str, version: str) -> str:
    """Return the bundle whose etcd must follow etcd `now` on the way to that of bundle `version`, or "" for none.

    Raises Refused if there is no such bundle.
    """
    own, target = etcd_sort_key(now), coordinator.bundles.get(version).etcd_version
    if etcd_sort_key(target) <= own or not etcd_blocker(now, target):
        return ""
    needed = LAST_STOPS.get(own[:2], "")
    if own >= etcd_sort_key(needed):
        needed = LAST_STOPS.get((own[0], own[1] + 1), f"{own[0]}.{own[1] + 1}.0")
    stored = {each.kubernetes_version: etcd_sort_key(each.etcd_version) for each in coordinator.bundles.all()}
    least = etcd_sort_key(needed)
    if suitable := [name for name, etcd in stored.items() if etcd[:2] == least[:2] and etcd >= least]:
        return max(suitable, key=stored.__getitem__)
    # A bundle is named after its Kubernetes version, and one that is in use cannot be replaced.
    cluster = coordinator.records.require_cluster().cluster
    current = parse(cluster.kubernetes_version)
    names = (
        f"v1.{minor}.{patch}" for minor in (current.minor, current.minor - 1) for patch in _patches(minor, current)
    )
    free = next((name for name in names if name not in stored), "VERSION")
    architecture = coordinator.bundles.get(version).architecture
    sign = f", `kfctl sign bundle-{free} --key FILE`" if cluster.trusted_keys else ""
    raise Refused(
        f"cannot upgrade to {version}: etcd {now} must go to {needed} or a later {minor_of(needed)} release before "
        f"{target}, and no bundle has one",
        f"run `kfctl bundle create {free} --etcd {needed} --architecture {architecture}`{sign} and "
        f"`kfctl bundle add bundle-{free}`, then re-run the command; only etcd is used from that bundle",
    )


def _patches(minor: int, current: Version) -> range:
    """Return the patch releases that are known to exist, the newest first."""
    return range(max(PATCHES.get(minor, 0), current.patch if minor == current.minor else 0), -1, -1)


def _describe(coordinator: Coordinator, old: str, new: str, when: str) -> str:
    """Describe the change from the etcd of bundle `old` to that of bundle `new`."""
    before, after = (coordinator.bundles.get(each).etcd_version for each in (old, new))
    undo = "can be undone" if minor_of(before) == minor_of(after) else "cannot be undone once all members run it"
    return f"etcd: {before} -> {after} from bundle {new}, {when}; a snapshot is saved first; this {undo}"


PLANNER = Planner("multi-minor-upgrade", UpgradeArguments, plan)
