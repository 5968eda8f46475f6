"""Rollback: the upgrade operation in reverse, to the previous version.

Kubernetes guarantees that the previous minor version can read what the next one stores (deprecation policy, rule 4b).
etcd does so only until all its members run the next minor version.

A rollback does not wait for a host to be healthy first, because the new version may be what broke it.
Nor does it stop at an object that the API server refuses to update: it says what was left undone.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import ClassVar

import msgspec
from kubefort.errors import Refused
from kubefort.model.hosts.spec import minor_of
from kubefort.model.operations.operation import Loss, UpgradeArguments
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.settings.removed_flags import in_version
from kubefort.model.text import format_names

from kubefort_coordinator.core import rollout
from kubefort_coordinator.core.artifacts.flag_names import require_known_flags
from kubefort_coordinator.core.checks import etcd_members, host_health
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.load_balancers import require_image
from kubefort_coordinator.core.desired.render import run_modes, version_of
from kubefort_coordinator.core.desired.version_overrides import etcd_version
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.operations.upgrade.cluster_phases import (
    CommitVersion,
    CompleteUpgrade,
    DistributeArtifacts,
    plan_of,
)
from kubefort_coordinator.core.operations.upgrade.node_phases import ChangeVersion, has_switched
from kubefort_coordinator.core.phases.cordon import return_to_service
from kubefort_coordinator.core.phases.drain import drain_host
from kubefort_coordinator.core.phases.kube_proxy import UpdateKubeProxy
from kubefort_coordinator.core.phases.objects import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import HostRecord, NodeUpgradeState, UpgradeRecord


def phases(arguments: UpgradeArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    recorded = coordinator.records.require_cluster().upgrade
    plan = recorded if recorded and recorded.rollback else make_plan(arguments, coordinator)
    version = plan.old
    proxy = UpdateKubeProxy(max_unavailable=arguments.max_unavailable, is_repair=True)
    cluster_wide = (
        CommitVersion(version=version),
        ApplyObjects(is_repair=True),
        proxy,
        ApplyCoreComponents(is_repair=True),
    )
    reverse = rollout.phases(
        arguments,
        coordinator,
        lambda batch: [RollBackNodes(hosts=batch, version=version, settings=arguments.drain.for_repair())],
        order=[*plan.workers, *((host,) for host in plan.control_planes)],
        drains=True,
        is_rollback=True,
        before=(DistributePreviousArtifacts(version=version), *(cluster_wide if plan.adopted else ())),
    )
    return (*reverse, CompleteUpgrade())


def make_plan(arguments: UpgradeArguments, coordinator: Coordinator) -> UpgradeRecord:
    """Return a plan with the upgraded hosts in reverse order, and those that the upgrade has cordoned."""
    upgrade = require_upgrade(coordinator)
    names = (*upgrade.control_planes, *(name for batch in upgrade.workers for name in batch))
    order = {name: position for position, name in enumerate(names)}
    hosts = [host for host in coordinator.hosts.members() if host.name not in arguments.skipped]
    upgraded = [
        host for host in hosts if has_upgraded(coordinator, host, upgrade) or (host.cordon and host.node_upgrade)
    ]
    upgraded.sort(key=lambda host: order.get(host.name, len(order)), reverse=True)
    workers = tuple(host.name for host in upgraded if host.role != CONTROL_PLANE)
    return msgspec.structs.replace(
        upgrade,
        control_planes=tuple(host.name for host in upgraded if host.role == CONTROL_PLANE),
        workers=tuple(rollout.batches(msgspec.structs.replace(arguments, hosts=workers), coordinator)),
        skipped=arguments.skipped,
        done=False,
        rollback=True,
    )


def require_upgrade(coordinator: Coordinator) -> UpgradeRecord:
    """Return the last upgrade. Raises Refused if there was none."""
    upgrade = coordinator.records.require_cluster().upgrade
    if upgrade is None:
        raise Refused(
            "cannot roll back: the cluster was never upgraded",
            "run `kfctl upgrade plan` to list the available versions",
        )
    return upgrade


def has_upgraded(coordinator: Coordinator, host: HostRecord, upgrade: UpgradeRecord) -> bool:
    """Return whether the host runs the upgrade's target version."""
    return coordinator.publisher.spec(host.name).running.cluster.kubernetes_version == upgrade.new


def check(arguments: UpgradeArguments, coordinator: Coordinator) -> None:
    """Raise Refused if there is nothing to roll back or a rollback is not possible."""
    upgrade = require_upgrade(coordinator)
    record = coordinator.records.require_cluster()
    if arguments.version != upgrade.old:
        raise Refused(f"cannot roll back to {arguments.version}: the last upgrade started from {upgrade.old}")
    if upgrade.done and record.cluster.kubernetes_version == upgrade.old:
        raise Refused(f"the cluster already runs {upgrade.old}", "run `kfctl upgrade status`")
    ahead = [
        name for name in arguments.skipped if has_upgraded(coordinator, coordinator.records.require_host(name), upgrade)
    ]
    if ahead:
        raise Refused(
            f"{', '.join(ahead)} cannot stay at {upgrade.new}: a kubelet must not be newer than the API server",
            "bring the host back online, or remove it with `kfctl node remove HOST --force --no-drain`",
        )
    _require_runnable(coordinator, upgrade.old)
    old, new = (etcd_version(coordinator.bundles, each, record.overrides) for each in (upgrade.old, upgrade.new))
    if (
        minor_of(old) != minor_of(new)
        and not record.cluster.external_etcd
        and not etcd_members.can_return_to(coordinator, old)
    ):
        restore = f"`kfctl restore --snapshot {upgrade.snapshot} --discard-current-data`"
        raise Refused(
            f"cannot roll back: all etcd members were upgraded to {new}, and etcd {old} cannot read their data",
            f"run {restore} to restore the data from before the upgrade; this does not change the version",
        )


def _require_runnable(coordinator: Coordinator, version: str) -> None:
    """Raise Refused or InvalidInput if `version` cannot run with the settings, which may be newer than the upgrade."""
    cluster = in_version(coordinator.records.require_cluster().cluster, version)
    modes = [run_modes(cluster, host) for host in coordinator.hosts.members()]
    units = {name: None for each in modes for name, mode in each.items() if mode == "systemd"}
    coordinator.bundles.require_binaries(version, units)
    require_image(cluster, coordinator.bundles.artifacts(version))
    require_known_flags(cluster, coordinator.bundles)


def losses(coordinator: Coordinator) -> tuple[Loss, ...]:
    """Return what the older version may drop from the objects in etcd."""
    upgrade = require_upgrade(coordinator)
    if minor_of(upgrade.old) == minor_of(upgrade.new):
        return ()
    old = minor_of(upgrade.old)
    new = minor_of(upgrade.new)
    return (Loss("data", f"{old} ignores or drops object fields that were added in {new}"),)


def begin(arguments: UpgradeArguments, coordinator: Coordinator) -> None:
    plan = make_plan(arguments, coordinator)
    record = coordinator.records.require_cluster()
    coordinator.publisher.update_cluster(upgrade=plan)
    for host in coordinator.hosts.members():
        coordinator.publisher.update_host(host.name, version=version_of(record, host))


@dataclass(frozen=True)
class DistributePreviousArtifacts(DistributeArtifacts):
    """Download the previous version to hosts that removed it, and mark those hosts as being in the upgrade again."""

    name: ClassVar[str] = "distribute-previous-artifacts"

    @property
    def title(self) -> str:
        return f"Download the {self.version} binaries and images to the upgraded hosts"

    def hosts(self, coordinator: Coordinator) -> list[HostRecord]:
        plan = plan_of(coordinator)
        names: Iterable[str] = (*plan.control_planes, *(name for batch in plan.workers for name in batch))
        hosts = [coordinator.records.require_host(name) for name in names]
        return [host for host in hosts if host.node_upgrade is None or host.node_upgrade.done]

    def record_changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        if host.node_upgrade is not None:
            return {}
        return {"version": self.version, "node_upgrade": NodeUpgradeState(plan_of(coordinator).new, "node", done=True)}


@dataclass(frozen=True)
class RollBackNodes(ChangeVersion):
    """Cordon, drain, roll back and release all `hosts` at once."""

    name: ClassVar[str] = "roll-back-nodes"
    reverts: ClassVar[bool] = False

    @property
    def title(self) -> str:
        return f"Drain and roll back {format_names(self.hosts)} to {self.version}"

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        if not has_switched(coordinator, host.name):
            return {}
        return {"version": self.version, "node_upgrade": NodeUpgradeState(plan_of(coordinator).new), "attempt": None}

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str:
        if wait := await self._drain(coordinator, host.name):
            return wait
        coordinator.hosts.require_unpaused(host.name)
        return ""

    async def health_blocker(self, coordinator: Coordinator, name: str) -> str:
        return await host_health.node_blocker(coordinator, name, self.version)

    async def finish(self, coordinator: Coordinator, name: str) -> str:
        await self.label_node(coordinator, name)
        return await return_to_service(coordinator, name)

    async def _drain(self, coordinator: Coordinator, name: str) -> str:
        """Drain the host, unless its own API server is down: its kubelet would not see the evictions."""
        if not coordinator.publisher.spec(name).is_control_plane or (await coordinator.kubernetes(name).ready())[0]:
            return await drain_host(coordinator, name, self.settings)
        alone = len(coordinator.hosts.control_planes()) == 1
        return "" if alone else await etcd_members.prepare_stop(coordinator, coordinator.records.require_host(name))
