"""The self-upgrade operation: replace Kubefort's packages, the coordinator's first. Kubernetes keeps running."""

import asyncio
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar

import kubefort
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model.hosts.reasons import SELF_UPGRADE_ROLLED_BACK
from kubefort.model.hosts.spec import Artifact, SelfUpgradeSpec
from kubefort.model.hosts.status import NodeStatus
from kubefort.model.operations.operation import SelfUpgradeArguments
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core.clients.etcd.quorum import stop_blocker
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import (
    Admission,
    Lifecycle,
    OperationType,
    Preview,
    Replanning,
    Resumption,
)
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, wait_for_all
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle import rollout
from kubefort_coordinator.lifecycle.etcd_repair import decision as etcd_repair
from kubefort_coordinator.lifecycle.hosts import host_health, vip
from kubefort_coordinator.lifecycle.replication.store import with_single_coordinator
from kubefort_coordinator.lifecycle.replication.store_phases import LeaveEtcd
from kubefort_coordinator.lifecycle.rollout.batch_phase import BatchPhase
from kubefort_coordinator.lifecycle.self_upgrade import packages
from kubefort_coordinator.lifecycle.self_upgrade.packages import stored_packages
from kubefort_coordinator.lifecycle.upgrade.batched_updates import in_batches

MIN_ROLLBACK_TIMEOUT_S = 10
MAX_ROLLBACK_TIMEOUT_S = 900


def phases(arguments: SelfUpgradeArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return a rollout that upgrades the coordinator's host first, on its own."""

    def step(batch: rollout.Batch) -> list[Phase]:
        return [
            InstallPackages(hosts=batch, version=arguments.version, rollback_timeout_s=arguments.rollback_timeout_s)
        ]

    coordinator_hosts = _coordinator_hosts(arguments, coordinator)
    other_hosts = [name for name in arguments.hosts if name not in coordinator_hosts]
    batches: list[rollout.Batch] = [(name,) for name in coordinator_hosts]
    batches += rollout.batches(arguments, coordinator, other_hosts)
    preparation = [
        AddPackages(version=arguments.version, directories=arguments.directories),
        StagePackages(arguments=arguments),
    ]
    planned = rollout.phases(arguments, coordinator, step, order=batches, before=preparation)

    if any(coordinator.records.require_host(name).role == CONTROL_PLANE for name in arguments.hosts):
        # Run with a single coordinator, because an older one may be unable to read what a newer one writes.
        return with_single_coordinator(coordinator, *planned)
    return planned


def _coordinator_hosts(arguments: SelfUpgradeArguments, coordinator: Coordinator) -> list[str]:
    """Return the hosts of the upgrade that have this coordinator's address. Normally that is one host, or none."""
    address = coordinator.records.settings().address
    hosts = [coordinator.records.require_host(name) for name in arguments.hosts]
    return [host.name for host in hosts if address == host.address or address in host.facts.addresses]


def resolve(arguments: SelfUpgradeArguments, coordinator: Coordinator) -> SelfUpgradeArguments:
    """Choose the hosts and their order. A self-upgrade restarts no component, so it brings no new defaults."""
    return replace(rollout.resolve(arguments, coordinator), new_defaults=())


def check(arguments: SelfUpgradeArguments, coordinator: Coordinator) -> None:
    """Raise an error if the new or rollback packages are missing, or the coordinator would not be upgraded."""
    coordinator.records.require_bootstrapped_cluster()
    rollout.check(arguments, coordinator)
    if not MIN_ROLLBACK_TIMEOUT_S <= arguments.rollback_timeout_s <= MAX_ROLLBACK_TIMEOUT_S:
        raise InvalidInput(
            f"--rollback-timeout is out of range: {arguments.rollback_timeout_s} s", "use a value between 10s and 15m"
        )
    if not _coordinator_hosts(arguments, coordinator) and arguments.version != kubefort.__version__:
        raise Refused(
            f"the coordinator runs {kubefort.__version__} and must be upgraded first, but its host is not included",
            f"include that host; if it is not in the cluster, install the {arguments.version} packages on it manually",
        )
    _require_packages(arguments, coordinator)


def _require_packages(arguments: SelfUpgradeArguments, coordinator: Coordinator) -> None:
    """Raise Refused unless every host has packages of the new version, and of its current one for a rollback."""
    trusted_keys = coordinator.records.require_cluster().cluster.trusted_keys
    packages_by_version = {}
    for directory in arguments.directories:
        version, release_packages = packages.read(Path(directory), trusted_keys)
        packages_by_version[version] = release_packages

    for name in arguments.hosts:
        architecture = coordinator.records.require_host(name).facts.architecture
        for version in (arguments.version, coordinator.sessions.version_of(name)):
            if not version:
                # The agent has not reported its version.
                continue
            if version not in packages_by_version:
                packages_by_version[version] = stored_packages(coordinator).of(version, trusted_keys)
            packages.require_for_host(packages_by_version[version], version, name, architecture)


def ended(coordinator: Coordinator) -> None:
    """Clear the errors, which have been reported, so that the next operation retries, and drop staged packages."""
    rollout.ended(coordinator)
    for host in coordinator.hosts.members():
        installation = host.self_upgrade if _is_installing(host) else None
        coordinator.publisher.update_host(host.name, self_upgrade=installation, self_upgrade_error="")


def _is_installing(host: HostRecord) -> bool:
    return host.self_upgrade is not None and not host.self_upgrade.staged


def _staged_spec(coordinator: Coordinator, name: str, version: str, rollback_timeout_s: int) -> SelfUpgradeSpec:
    """Return the spec that makes a host download its packages. If its current spec differs only in ID, return that."""
    host = coordinator.records.require_host(name)
    trusted_keys = coordinator.records.require_cluster().cluster.trusted_keys

    def packages_of(package_version: str) -> tuple[Artifact, ...]:
        available = stored_packages(coordinator).of(package_version, trusted_keys)
        return packages.require_for_host(available, package_version, name, host.facts.architecture)

    new_packages = packages_of(version)
    rollback_packages = packages_of(coordinator.sessions.version_of(name))
    wanted = SelfUpgradeSpec(
        id=coordinator.publisher.generation(name),
        version=version,
        packages=new_packages,
        rollback_packages=rollback_packages,
        rollback_timeout_s=rollback_timeout_s,
        staged=True,
    )
    current = host.self_upgrade
    if current is not None and replace(wanted, id=current.id) == current:
        return current
    return wanted


OPERATION_TYPE: OperationType[SelfUpgradeArguments] = rollout.operation_type(
    OperationType(
        name="self-upgrade",
        arguments=SelfUpgradeArguments,
        title=lambda arguments: f"Upgrade Kubefort to {arguments.version}",
        phases=phases,
        hosts=lambda arguments: arguments.hosts,
        needs=concurrency.ROLLING,
        admission=Admission(resolve=resolve, check=check),
        preview=Preview(warnings=rollout.warnings),
        lifecycle=Lifecycle(on_end=ended),
        resumption=Resumption(
            revalidate=rollout.check,
            repeated_phases=(LeaveEtcd.name,),
            by_same_request=lambda *_: False,  # the directories may have corrected packages by now
        ),
        replanning=Replanning(replan=rollout.without_removed),
    )
)


@dataclass(frozen=True)
class AddPackages(Phase):
    """Verify and store the packages on the coordinator, and delete versions that no host runs or needs."""

    version: str = ""
    directories: tuple[str, ...] = ()
    name: ClassVar[str] = "add-packages"
    title: ClassVar[str] = "Verify and store the packages"

    async def run(self, coordinator: Coordinator) -> Outcome:
        running_versions = {coordinator.sessions.version_of(host.name) for host in coordinator.hosts.members()}
        # A host that has not reported its version may need any of the stored ones for a rollback.
        all_have_reported = all(running_versions)
        if all_have_reported:
            await asyncio.to_thread(stored_packages(coordinator).prune, {self.version, *running_versions})
        for directory in self.directories:
            keys = coordinator.records.require_cluster().cluster.trusted_keys
            await asyncio.to_thread(stored_packages(coordinator).add, Path(directory), keys)
        return DONE


@dataclass(frozen=True)
class StagePackages(Phase):
    """Make the workers download their packages while earlier hosts are upgraded. Each batch waits for its own."""

    arguments: SelfUpgradeArguments = field(kw_only=True)
    name: ClassVar[str] = "stage-packages"
    title: ClassVar[str] = "Start downloading the packages to the workers"

    async def run(self, coordinator: Coordinator) -> Outcome:
        version = self.arguments.version
        included = set(self.arguments.hosts) - set(self.arguments.skipped)

        def stage(name: str) -> None:
            staged = _staged_spec(coordinator, name, version, self.arguments.rollback_timeout_s)
            coordinator.publisher.update_host(name, self_upgrade=staged)

        outdated_workers = []
        for host in coordinator.hosts.members():
            if host.role == CONTROL_PLANE or host.name not in included or host.self_upgrade is not None:
                continue
            running_version = coordinator.sessions.version_of(host.name)
            if running_version and running_version != version:
                outdated_workers.append(host.name)
        await in_batches(coordinator, outdated_workers, stage)
        return DONE


@dataclass(frozen=True)
class InstallPackages(BatchPhase):
    """Upgrade healthy hosts at once, with automatic rollback, and wait until they are healthy on the new version."""

    version: str = ""
    rollback_timeout_s: int = 0
    name: ClassVar[str] = "install-packages"
    deadline: ClassVar[float] = 1800.0

    @property
    def title(self) -> str:
        return f"Install Kubefort {self.version} on {format_names(self.hosts)}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return wait_for_all([self._upgrade_host(coordinator, name) for name in self.hosts])

    def _upgrade_host(self, coordinator: Coordinator, name: str) -> str | None:
        """Start the installation once that is safe. Return what to wait for, or None when the host is upgraded."""
        host = coordinator.records.require_host(name)
        health_blocker = host_health.health_blocker(coordinator, name)
        if host.self_upgrade_error:
            raise KubefortError(
                f"{name} {host.self_upgrade_error}",
                f"run `journalctl -u kubefort-self-upgrade -u kubefort-agent` on {name} to find the cause, "
                "then re-run the command",
            )
        if health_blocker:
            return health_blocker

        if not _is_installing(host):
            if coordinator.sessions.version_of(name) == self.version:
                return None
            coordinator.hosts.require_unpaused(name)
            # The new agent may be faulty, and stop etcd.
            members = etcd_repair.reported(coordinator)
            if name in members:
                quorum_blocker = stop_blocker(tuple(members.values()), members[name].id)
                if quorum_blocker:
                    return f"etcd to tolerate stopping a member ({quorum_blocker})"
            staged = _staged_spec(coordinator, name, self.version, self.rollback_timeout_s)
            coordinator.publisher.update_host(name, self_upgrade=replace(staged, staged=False))
        return f"{name} to be healthy on {self.version}"


def record_result(coordinator: Coordinator, name: str, status: NodeStatus) -> None:
    """Finish the self-upgrade if the host is healthy on the new version, or has rolled back automatically.

    This also happens if the operation was aborted.
    """
    host = coordinator.records.host(name)
    if host is None or host.self_upgrade is None or host.self_upgrade.staged:
        return
    is_outdated_report = status.observed_generation < coordinator.publisher.spec(name).generation
    if is_outdated_report:
        return
    vip_unresponsive = host in vip.candidates(coordinator) and vip.reported(coordinator, name) is None
    if rolled_back := status.pending_with(SELF_UPGRADE_ROLLED_BACK):
        failure = rolled_back[0].message
        coordinator.publisher.update_host(name, self_upgrade=None, self_upgrade_error=failure)
        coordinator.events.record(name, "SelfUpgradeFailed", f"{name} {failure}", warning=True)
    elif status.version == host.self_upgrade.version and status.healthy and not vip_unresponsive:
        coordinator.publisher.update_host(name, self_upgrade=None)
        coordinator.events.record(name, "SelfUpgraded", f"{name} was upgraded to Kubefort {status.version}")
