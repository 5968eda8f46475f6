"""Plan the upgrades for a new `kubernetesVersion` in cluster.yaml, and their place among the other changes."""

from collections.abc import Collection

from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.upgrades import newest_patch, sort_key
from kubefort.model.document import Document
from kubefort.model.operations.operation import ConfigureArguments, Difference, EtcdStep, UpgradeArguments
from kubefort.model.settings.cluster import Cluster
from kubefort.model.versions import parse, pinned
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import version_of, with_run_modes
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.engine.planner import Steps
from kubefort_coordinator.lifecycle.component_upgrade import multi_minor
from kubefort_coordinator.lifecycle.reconfigure import settings
from kubefort_coordinator.lifecycle.reconfigure.core_components import turned_off
from kubefort_coordinator.lifecycle.reconfigure.validation import check_settings
from kubefort_coordinator.lifecycle.upgrade import operation as upgrade
from kubefort_coordinator.lifecycle.upgrade.node_phases import has_switched

Step = tuple[str, Document]


def target(wanted: str, coordinator: Coordinator, awaited_bundles: Collection[str] = ()) -> str | None:
    """Return the version to upgrade to, or None if the file names none or every host runs it.

    A minor version stands for the patch that the cluster runs or is upgrading to, or else for that of the newest
    bundle, including the `awaited_bundles` that kfctl has yet to add. Raises Refused for a downgrade.
    With a schedule for patches, a full version is a minimum within its minor version.
    """
    if not wanted:
        return None
    record = coordinator.records.require_cluster()
    members = coordinator.hosts.members()
    current = record.cluster.kubernetes_version
    upgrading_to = record.upgrade.new if record.upgrade and not record.upgrade.done else None

    versions_in_use = [current, upgrading_to] if upgrading_to else [current]
    bundle_versions = [bundle.kubernetes_version for bundle in coordinator.bundles.all()]
    bundle_versions += awaited_bundles
    version = newest_patch(wanted, versions_in_use) or newest_patch(wanted, bundle_versions) or wanted

    # An unfinished upgrade counts as soon as one host has switched to its version.
    reached = current
    if upgrading_to and any(has_switched(coordinator, member.name) for member in members):
        reached = upgrading_to
    if sort_key(parse(pinned(version))) < sort_key(parse(reached)):
        if record.cluster.patches.windows and parse(pinned(version)).minor == parse(reached).minor:
            return None
        wants_version_before_upgrade = record.upgrade is not None and newest_patch(wanted, [record.upgrade.old])
        if wants_version_before_upgrade:
            hint = "run `kfctl upgrade rollback`, then apply the file again"
        else:
            hint = f"set kubernetesVersion: {reached}; `kfctl upgrade rollback` undoes only the last upgrade"
        raise Refused(f"cannot change kubernetesVersion from {reached} to {wanted}: downgrades are not supported", hint)

    # An upgrade is due for another version, to finish one that has begun, or for hosts that were left behind.
    if version != current or version == upgrading_to:
        return version
    every_host_runs_it = all(version_of(record, member) == version for member in members)
    return None if every_host_runs_it else version


def describe(cluster: Cluster, target: str) -> str:
    if target == cluster.kubernetes_version:
        return f"kubernetesVersion: finish the upgrade to {target}"
    return f"kubernetesVersion: {cluster.kubernetes_version} -> {target}"


def difference(cluster: Cluster, target: str | None) -> list[Difference]:
    """Return the change of the version as data, if there is one."""
    if target in (None, cluster.kubernetes_version):
        return []
    return [Difference("kubernetesVersion", cluster.kubernetes_version, target)]


def with_upgrades(
    steps: list[Step], arguments: UpgradeArguments, wanted: Cluster, coordinator: Coordinator
) -> tuple[list[Step], tuple[EtcdStep, ...]]:
    """Insert the checked upgrades among the steps. Return all steps, and how the upgrades change etcd.

    `wanted` has the file's settings, which are written for the new version. So `configure` and `addons` normally follow
    the upgrades. `configure` goes first if the upgrades depend on it and the old version accepts it.
    """
    configure = next((step for _, step in steps if isinstance(step, ConfigureArguments)), None)
    upgrades, configure_goes_first = _plan_upgrades(arguments, wanted, configure, coordinator)

    kinds_after_upgrades: tuple[str, ...]
    if configure is None or not configure_goes_first:
        kinds_after_upgrades = ("configure", "addons")
    elif turned_off(coordinator.records.require_cluster().cluster, configure.fields):
        # `configure` deletes CoreDNS or kube-proxy. The add-ons stay with it, because one may be the replacement.
        kinds_after_upgrades = ()
    else:
        kinds_after_upgrades = ("addons",)

    before = [(kind, step) for kind, step in steps if kind not in kinds_after_upgrades]
    after = [(kind, step) for kind, step in steps if kind in kinds_after_upgrades]
    return [*before, *upgrades.operations, *after], upgrades.etcd_steps


def _plan_upgrades(
    arguments: UpgradeArguments, wanted: Cluster, configure: ConfigureArguments | None, coordinator: Coordinator
) -> tuple[Steps, bool]:
    """Return the upgrades, and whether the `configure` operation must go before them.

    If the old version accepts it, it goes first in two cases: an earlier change or upgrade has stopped, for which it
    may be the fix, or the upgrades are refused without it.
    """
    current = coordinator.records.require_cluster().cluster
    members = coordinator.hosts.members()
    # The run modes and the load balancer have operations of their own, which always precede the upgrades.
    run_modes = {name: component.run_mode for name, component in wanted.components.items()}
    without_configure = replace(with_run_modes(current, run_modes), load_balancer=wanted.load_balancer)

    can_go_first = configure is not None and _is_valid_now(configure, coordinator)
    has_interrupted_change = any(member.settings or member.fields or member.attempt for member in members)
    has_interrupted_change |= any(member.is_behind_pool(current) for member in members)
    may_be_fix = has_interrupted_change or _is_new_since_upgrade_stopped(configure, coordinator)
    if can_go_first and may_be_fix:
        return multi_minor.plan(arguments, coordinator, wanted), True

    try:
        return multi_minor.plan(arguments, coordinator, without_configure), False
    except Refused:
        if not can_go_first:
            raise
    return multi_minor.plan(arguments, coordinator, wanted), True


def _is_new_since_upgrade_stopped(configure: ConfigureArguments | None, coordinator: Coordinator) -> bool:
    """Return whether the last upgrade has stopped, and `configure` is not the change that was queued to follow it."""
    operations = coordinator.records.operations()
    started_upgrades = [
        operation.state
        for operation in operations
        if operation.state.kind == upgrade.OPERATION_TYPE.name and not operation.deferred
    ]
    if configure is None or not started_upgrades:
        return False
    if started_upgrades[-1].status not in ("failed", "paused", "aborted"):
        return False
    queued = [operation for operation in operations if operation.deferred and operation.state.kind == "configure"]
    return all(journal.arguments_of(operation, ConfigureArguments) != configure for operation in queued)


def _is_valid_now(change: ConfigureArguments, coordinator: Coordinator) -> bool:
    """Return whether the oldest version that a host runs accepts the change."""
    record = coordinator.records.require_cluster()
    oldest = min((parse(version_of(record, host)) for host in coordinator.hosts.members()), key=sort_key)
    try:
        check_settings(settings.resolve(change, coordinator), coordinator, str(oldest))
    except InvalidInput, Refused:
        return False
    return True
