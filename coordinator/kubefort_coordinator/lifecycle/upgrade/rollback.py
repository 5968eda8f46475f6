"""Rollback: the upgrade operation in reverse, to the previous version.

Kubernetes guarantees that the previous minor version can read what the next one stores (deprecation policy, rule 4b).
etcd does so only until all its members run the next minor version.

A rollback does not wait for a host to be healthy first, because the new version may be what broke it.
Nor does it stop at an object that the API server refuses to update: it says what was left undone.
"""

from dataclasses import dataclass
from typing import ClassVar

import msgspec
from kubefort.errors import Refused
from kubefort.model.hosts.spec import minor_of
from kubefort.model.operations.operation import Loss, UpgradeArguments
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.settings.removed_flags import in_version
from kubefort.model.text import format_names

from kubefort_coordinator.core.artifacts.flag_names import require_known_flags
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.images import require_images
from kubefort_coordinator.core.desired.render import version_of
from kubefort_coordinator.core.desired.version_overrides import etcd_version
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import HostRecord, NodeUpgradeState, UpgradeRecord
from kubefort_coordinator.lifecycle import rollout
from kubefort_coordinator.lifecycle.hosts import etcd_members, host_health
from kubefort_coordinator.lifecycle.objects.kube_proxy import UpdateKubeProxy
from kubefort_coordinator.lifecycle.objects.phases import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.lifecycle.rollout.cordon import return_to_service
from kubefort_coordinator.lifecycle.rollout.cordon_record import CORDON
from kubefort_coordinator.lifecycle.rollout.drain import drain_host
from kubefort_coordinator.lifecycle.upgrade.cluster_phases import (
    CommitVersion,
    CompleteUpgrade,
    DistributeArtifacts,
    plan_of,
)
from kubefort_coordinator.lifecycle.upgrade.node_phases import ChangeVersion, has_switched, version_in_spec
from kubefort_coordinator.lifecycle.upgrade.requirements import require_systemd_binaries


def phases(arguments: UpgradeArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return the phases of a rollback: first the cluster's objects, then the workers, then the control plane."""
    plan = coordinator.records.require_cluster().upgrade
    if plan is None or not plan.rollback:
        # The rollback has not begun, as in a dry run.
        plan = make_plan(arguments, coordinator)
    version = plan.old

    preparation: list[Phase] = [DistributePreviousArtifacts(version=version)]
    has_upgraded_objects = plan.adopted
    if has_upgraded_objects:
        preparation += [
            CommitVersion(version=version),
            ApplyObjects(is_repair=True),
            UpdateKubeProxy(max_unavailable=arguments.max_unavailable, is_repair=True),
            ApplyCoreComponents(is_repair=True),
        ]
    control_plane_batches = [(host,) for host in plan.control_planes]
    rollout_phases = rollout.phases(
        arguments,
        coordinator,
        lambda batch: [RollBackNodes(hosts=batch, version=version, settings=arguments.drain.for_repair())],
        order=[*plan.workers, *control_plane_batches],
        drains=True,
        is_rollback=True,
        before=preparation,
    )
    return (*rollout_phases, CompleteUpgrade())


def make_plan(arguments: UpgradeArguments, coordinator: Coordinator) -> UpgradeRecord:
    """Return a plan with the upgraded hosts in reverse order, and those that the upgrade has cordoned."""
    upgrade = require_upgrade(coordinator)
    hosts: list[HostRecord] = []
    for host in coordinator.hosts.members():
        if host.name in arguments.skipped:
            continue
        is_cordoned_by_upgrade = CORDON.of(host) is not None and host.node_upgrade is not None
        if has_upgraded(coordinator, host, upgrade) or is_cordoned_by_upgrade:
            hosts.append(host)

    # A host that the upgrade does not list counts as its last one, so it is rolled back first.
    positions = {name: position for position, name in enumerate(_hosts_in_order(upgrade))}
    hosts.sort(key=lambda host: positions.get(host.name, len(positions)), reverse=True)

    workers = tuple(host.name for host in hosts if host.role != CONTROL_PLANE)
    worker_batches = rollout.batches(msgspec.structs.replace(arguments, hosts=workers), coordinator)
    return msgspec.structs.replace(
        upgrade,
        control_planes=tuple(host.name for host in hosts if host.role == CONTROL_PLANE),
        workers=tuple(worker_batches),
        skipped=arguments.skipped,
        done=False,
        rollback=True,
    )


def _hosts_in_order(plan: UpgradeRecord) -> list[str]:
    """Return the control-plane hosts of a plan, followed by its workers."""
    names = list(plan.control_planes)
    for batch in plan.workers:
        names += batch
    return names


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
    return version_in_spec(coordinator, host.name) == upgrade.new


def check(arguments: UpgradeArguments, coordinator: Coordinator) -> None:
    """Raise Refused if there is nothing to roll back or a rollback is not possible."""
    upgrade = require_upgrade(coordinator)
    record = coordinator.records.require_cluster()
    if arguments.version != upgrade.old:
        raise Refused(f"cannot roll back to {arguments.version}: the last upgrade started from {upgrade.old}")
    if upgrade.done and record.cluster.kubernetes_version == upgrade.old:
        raise Refused(f"the cluster already runs {upgrade.old}", "run `kfctl upgrade status`")
    skipped_hosts = [coordinator.records.require_host(name) for name in arguments.skipped]
    left_ahead = [host.name for host in skipped_hosts if has_upgraded(coordinator, host, upgrade)]
    if left_ahead:
        raise Refused(
            f"{', '.join(left_ahead)} cannot stay at {upgrade.new}: a kubelet must not be newer than the API server",
            "bring the host back online, or remove it with `kfctl node remove HOST --force --no-drain`",
        )
    _require_runnable(coordinator, upgrade.old)
    _require_readable_etcd_data(coordinator, upgrade)


def _require_readable_etcd_data(coordinator: Coordinator, upgrade: UpgradeRecord) -> None:
    """Raise Refused if the etcd from before the upgrade can no longer read the members' data."""
    record = coordinator.records.require_cluster()
    old = etcd_version(coordinator.bundles, upgrade.old, record.overrides)
    new = etcd_version(coordinator.bundles, upgrade.new, record.overrides)
    if minor_of(old) == minor_of(new) or record.cluster.external_etcd:
        return
    if not etcd_members.can_return_to(coordinator, old):
        restore = f"`kfctl restore --snapshot {upgrade.snapshot} --discard-current-data`"
        raise Refused(
            f"cannot roll back: all etcd members were upgraded to {new}, and etcd {old} cannot read their data",
            f"run {restore} to restore the data from before the upgrade; this does not change the version",
        )


def _require_runnable(coordinator: Coordinator, version: str) -> None:
    """Raise Refused or InvalidInput if `version` cannot run with the settings, which may be newer than the upgrade."""
    cluster = in_version(coordinator.records.require_cluster().cluster, version)
    require_systemd_binaries(coordinator, cluster, version)
    require_images(cluster, coordinator.bundles.artifacts(version))
    require_known_flags(cluster, coordinator.bundles)


def losses(coordinator: Coordinator) -> tuple[Loss, ...]:
    """Return what the older version may drop from the objects in etcd."""
    upgrade = require_upgrade(coordinator)
    old = minor_of(upgrade.old)
    new = minor_of(upgrade.new)
    if old == new:
        return ()
    return (Loss("data", f"{old} ignores or drops object fields that were added in {new}"),)


def begin(arguments: UpgradeArguments, coordinator: Coordinator) -> None:
    """Record the plan of the rollback, and each host's version, because the cluster's version changes first."""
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

    def recipients(self, coordinator: Coordinator) -> list[HostRecord]:
        hosts = [coordinator.records.require_host(name) for name in _hosts_in_order(plan_of(coordinator))]
        return [host for host in hosts if host.node_upgrade is None or host.node_upgrade.done]

    def record_changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        if host.node_upgrade is not None:
            return {}
        # Restore the record of a host that was just upgraded, which keeps the artifacts of both versions.
        upgraded = NodeUpgradeState(plan_of(coordinator).new, step="node", done=True)
        return {"version": self.version, "node_upgrade": upgraded}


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
        not_yet_upgraded = NodeUpgradeState(plan_of(coordinator).new, step="artifacts")
        return {"version": self.version, "node_upgrade": not_yet_upgraded, "attempt": None}

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        if wait := await self._drain(coordinator, host.name):
            return wait
        coordinator.hosts.require_unpaused(host.name)
        return None

    async def health_blocker(self, coordinator: Coordinator, name: str) -> str | None:
        return await host_health.node_blocker(coordinator, name, self.version)

    async def finish(self, coordinator: Coordinator, name: str) -> str | None:
        await self.label_node(coordinator, name)
        return await return_to_service(coordinator, name)

    async def _drain(self, coordinator: Coordinator, name: str) -> str | None:
        """Drain the host if that is possible, and return what to wait for."""
        if not coordinator.publisher.spec(name).is_control_plane:
            return await drain_host(coordinator, name, self.settings)
        is_api_server_ready, _ = await coordinator.kubernetes(name).ready()
        if is_api_server_ready:
            return await drain_host(coordinator, name, self.settings)

        # The kubelet would not see evictions while its own API server is down. Only prepare to stop the etcd member.
        if len(coordinator.hosts.control_planes()) == 1:
            return None
        return await etcd_members.prepare_stop(coordinator, coordinator.records.require_host(name))
