"""Plan the upgrades for a new `kubernetesVersion` in cluster.yaml, and their place among the other changes."""

from __future__ import annotations

from collections.abc import Collection

from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.upgrades import newest_patch, sort_key
from kubefort.model.document import Document
from kubefort.model.operations.operation import ConfigureArguments, EtcdStep, UpgradeArguments
from kubefort.model.settings.cluster import Cluster
from kubefort.model.versions import parse, pinned
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import version_of, with_run_modes
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.engine.planner import Steps
from kubefort_coordinator.core.operations.upgrade import cluster as upgrade
from kubefort_coordinator.core.operations.upgrade.node_phases import has_switched
from kubefort_coordinator.features.component_upgrade import multi_minor
from kubefort_coordinator.features.reconfigure import settings
from kubefort_coordinator.features.reconfigure.core_components import turned_off
from kubefort_coordinator.features.reconfigure.validation import check_settings

Step = tuple[str, Document]


def target(wanted: str, coordinator: Coordinator, awaited: Collection[str] = ()) -> str:
    """Return the version to upgrade to, or "" if every host runs `wanted`. Raises Refused for a downgrade.

    A minor version stands for the patch that the cluster runs or is upgrading to, or else for that of the newest
    bundle, including the `awaited` ones.
    """
    if not wanted:
        return ""
    record = coordinator.records.require_cluster()
    members = coordinator.hosts.members()
    current = record.cluster.kubernetes_version
    last = record.upgrade
    unfinished = last.new if last and not last.done else ""
    bundles = [*(each.kubernetes_version for each in coordinator.bundles.all()), *awaited]
    version = newest_patch(wanted, filter(None, (current, unfinished))) or newest_patch(wanted, bundles)
    version = version or wanted
    reached = (
        unfinished if unfinished and any(has_switched(coordinator, member.name) for member in members) else current
    )
    if sort_key(parse(pinned(version))) < sort_key(parse(reached)):
        can_return = last is not None and newest_patch(wanted, [last.old])
        raise Refused(
            f"cannot change kubernetesVersion from {reached} to {wanted}: downgrades are not supported",
            "run `kfctl upgrade rollback`, then apply the file again"
            if can_return
            else f"set kubernetesVersion: {reached}; `kfctl upgrade rollback` undoes only the last upgrade",
        )
    is_complete = version == current != unfinished and all(version_of(record, member) == version for member in members)
    return "" if is_complete else version


def with_upgrades(
    steps: list[Step], arguments: UpgradeArguments, wanted: Cluster, coordinator: Coordinator
) -> tuple[list[Step], tuple[EtcdStep, ...]]:
    """Return the steps with the checked upgrades, and how these change etcd. `wanted` has the file's settings.

    The file is written for the new version. So the add-ons follow the upgrades, and so do the settings of the hosts,
    unless the upgrades depend on them and the old version accepts them. If those settings delete CoreDNS or kube-proxy,
    the add-ons stay with them, because one may replace it.
    """
    change = next((step for _, step in steps if isinstance(step, ConfigureArguments)), None)
    found, change_first = _upgrades(arguments, wanted, change, coordinator)
    later: tuple[str, ...] = ("configure", "addons")
    if change and change_first:
        later = () if turned_off(coordinator.records.require_cluster().cluster, change.fields) else ("addons",)
    return [
        *(step for step in steps if step[0] not in later),
        *found.operations,
        *(step for step in steps if step[0] in later),
    ], found.etcd_steps


def _upgrades(
    arguments: UpgradeArguments, wanted: Cluster, change: ConfigureArguments | None, coordinator: Coordinator
) -> tuple[Steps, bool]:
    """Return the upgrades, and whether `change` must go before them."""
    current = coordinator.records.require_cluster().cluster
    members = coordinator.hosts.members()
    modes = {name: each.run_mode for name, each in wanted.components.items()}
    unchanged = replace(with_run_modes(current, modes), load_balancer=wanted.load_balancer)
    can_go_first = change is not None and _is_valid_now(change, coordinator)
    stopped = any(member.settings or member.fields or member.attempt for member in members) or _is_new_since_stop(
        change, coordinator
    )
    if not (stopped and can_go_first):  # otherwise the change may be the fix
        try:
            return multi_minor.plan(arguments, coordinator, unchanged), False
        except Refused:
            if not can_go_first:
                raise
    return multi_minor.plan(arguments, coordinator, wanted), True


def _is_new_since_stop(change: ConfigureArguments | None, coordinator: Coordinator) -> bool:
    """Return whether the last upgrade has stopped, and `change` is not the one that was planned to follow it."""
    operations = coordinator.records.operations()
    started = [
        operation.state
        for operation in operations
        if operation.state.kind == upgrade.OPERATION_TYPE.name and not operation.deferred
    ]
    if change is None or not started or started[-1].status not in ("failed", "paused", "aborted"):
        return False
    return not any(operation.deferred and operation.arguments == journal.stored(change) for operation in operations)


def _is_valid_now(change: ConfigureArguments, coordinator: Coordinator) -> bool:
    """Return whether the oldest version that a host runs accepts the change."""
    record = coordinator.records.require_cluster()
    oldest = min((parse(version_of(record, host)) for host in coordinator.hosts.members()), key=sort_key)
    try:
        check_settings(settings.resolve(change, coordinator), coordinator, str(oldest))
    except (InvalidInput, Refused):
        return False
    return True
