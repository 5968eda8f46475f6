"""The self-upgrade operation: replace Kubefort's packages, the coordinator's first. Kubernetes keeps running."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar

import kubefort
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model.hosts.reasons import SELF_UPGRADE_ROLLED_BACK
from kubefort.model.hosts.spec import SelfUpgradeSpec
from kubefort.model.hosts.status import NodeStatus
from kubefort.model.operations.operation import SelfUpgradeArguments
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core import rollout
from kubefort_coordinator.core.checks import host_health, vip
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
from kubefort_coordinator.core.engine.phase import DONE, BatchPhase, Outcome, Phase, wait_for_all
from kubefort_coordinator.core.operations.upgrade.batched_updates import in_batches
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.etcd_repair import decision as etcd_repair
from kubefort_coordinator.features.replication.store import with_single_coordinator
from kubefort_coordinator.features.replication.store_phases import LeaveEtcd
from kubefort_coordinator.features.self_upgrade import packages
from kubefort_coordinator.features.self_upgrade.packages import stored_packages


def phases(arguments: SelfUpgradeArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    first = _coordinator_host(arguments, coordinator)
    others = rollout.batches(arguments, coordinator, (name for name in arguments.hosts if name not in first))
    work = rollout.phases(
        arguments,
        coordinator,
        lambda batch: [InstallPackages("", arguments.version, arguments.rollback_timeout_s, hosts=batch)],
        order=[*((name,) for name in first), *others],
        before=[
            AddPackages(version=arguments.version, directories=arguments.directories),
            StagePackages(arguments=arguments),
        ],
    )
    planes = any(coordinator.records.require_host(name).role == CONTROL_PLANE for name in arguments.hosts)
    # An older coordinator may be unable to read what a newer one writes.
    return with_single_coordinator(coordinator, *work) if planes else work


def _coordinator_host(arguments: SelfUpgradeArguments, coordinator: Coordinator) -> list[str]:
    """Return the coordinator's host if the upgrade includes it."""
    address = coordinator.records.settings().address
    hosts = map(coordinator.records.require_host, arguments.hosts)
    return [host.name for host in hosts if address in (host.address, *host.facts.addresses)]


def check(arguments: SelfUpgradeArguments, coordinator: Coordinator) -> None:
    """Raise an error if the new or rollback packages are missing, or the coordinator would not be upgraded."""
    coordinator.records.require_bootstrapped_cluster()
    rollout.check(arguments, coordinator)
    if not 10 <= arguments.rollback_timeout_s <= 900:
        raise InvalidInput(
            f"--rollback-timeout is out of range: {arguments.rollback_timeout_s} s", "use a value between 10s and 15m"
        )
    if not _coordinator_host(arguments, coordinator) and arguments.version != kubefort.__version__:
        raise Refused(
            f"the coordinator runs {kubefort.__version__} and must be upgraded first, but its host is not included",
            f"include that host; if it is not in the cluster, install the {arguments.version} packages on it manually",
        )
    keys = coordinator.records.require_cluster().cluster.trusted_keys
    available = dict(packages.read(Path(directory), keys) for directory in arguments.directories)
    for name in arguments.hosts:
        machine = coordinator.records.require_host(name).facts.architecture
        for version in filter(None, (arguments.version, coordinator.sessions.version_of(name))):
            if version not in available:
                available[version] = stored_packages(coordinator).of(version, keys)
            packages.for_host(available[version], version, name, machine)


def ended(coordinator: Coordinator) -> None:
    """Clear the errors, which have been reported, so that the next operation retries, and drop staged packages."""
    rollout.ended(coordinator)
    for host in coordinator.hosts.members():
        under_way = host.self_upgrade if _is_installing(host) else None
        coordinator.publisher.update_host(host.name, self_upgrade=under_way, self_upgrade_error="")


def _is_installing(host: HostRecord) -> bool:
    return host.self_upgrade is not None and not host.self_upgrade.staged


def _staged(coordinator: Coordinator, name: str, version: str, rollback_timeout_s: int) -> SelfUpgradeSpec:
    """Return a host's self-upgrade from the version that it runs. Keep the staged one if it has the same packages."""
    host = coordinator.records.require_host(name)
    keys = coordinator.records.require_cluster().cluster.trusted_keys
    new, former = (
        packages.for_host(stored_packages(coordinator).of(each, keys), each, name, host.facts.architecture)
        for each in (version, coordinator.sessions.version_of(name))
    )
    wanted = SelfUpgradeSpec(coordinator.publisher.generation(name), version, new, former, rollback_timeout_s, True)
    held = host.self_upgrade
    return held if held is not None and replace(wanted, id=held.id) == held else wanted


OPERATION_TYPE: OperationType[SelfUpgradeArguments] = OperationType(
    name="self-upgrade",
    arguments=SelfUpgradeArguments,
    title=lambda arguments: f"Upgrade Kubefort to {arguments.version}",
    phases=phases,
    hosts=lambda arguments: arguments.hosts,
    needs=concurrency.ROLLING,
    admission=Admission(resolve=rollout.resolve, check=check),
    preview=Preview(warnings=rollout.warnings),
    lifecycle=Lifecycle(on_end=ended),
    resumption=Resumption(revalidate=rollout.check, repeated_phases=(LeaveEtcd.name,)),
    replanning=Replanning(replan=rollout.without_removed),
)


@dataclass(frozen=True)
class AddPackages(Phase):
    """Verify and store the packages on the coordinator, and delete versions that no host runs or needs."""

    version: str = ""
    directories: tuple[str, ...] = ()
    name: ClassVar[str] = "add-packages"
    title: ClassVar[str] = "Verify and store the packages"

    async def run(self, coordinator: Coordinator) -> Outcome:
        used = {coordinator.sessions.version_of(host.name) for host in coordinator.hosts.members()}
        if all(used):
            await asyncio.to_thread(stored_packages(coordinator).prune, {self.version, *used})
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
            staged = _staged(coordinator, name, version, self.arguments.rollback_timeout_s)
            coordinator.publisher.update_host(name, self_upgrade=staged)

        workers = (host for host in coordinator.hosts.members() if host.role != CONTROL_PLANE and host.name in included)
        idle = (host.name for host in workers if host.self_upgrade is None)
        due = [name for name in idle if coordinator.sessions.version_of(name) not in ("", version)]
        await in_batches(coordinator, due, stage)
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
        host = coordinator.records.require_host(name)
        wait = host_health.health_blocker(coordinator, name)
        if host.self_upgrade_error:
            raise KubefortError(
                f"{name} {host.self_upgrade_error}",
                f"run `journalctl -u kubefort-self-upgrade -u kubefort-agent` on {name} to find the cause, "
                "then re-run the command",
            )
        if not _is_installing(host):
            if wait or coordinator.sessions.version_of(name) == self.version:
                return wait
            coordinator.hosts.require_unpaused(name)
            members = etcd_repair.reported(coordinator)  # the new agent may reconfigure and restart etcd
            if name in members and (blocker := stop_blocker(tuple(members.values()), members[name].id)):
                return f"etcd to tolerate stopping a member ({blocker})"
            staged = _staged(coordinator, name, self.version, self.rollback_timeout_s)
            coordinator.publisher.update_host(name, self_upgrade=replace(staged, staged=False))
        return wait or f"{name} to be healthy on {self.version}"


def record_result(coordinator: Coordinator, name: str, status: NodeStatus) -> None:
    """Finish the self-upgrade if the host is healthy on the new version, or has rolled back automatically.

    This also happens if the operation was aborted.
    """
    host = coordinator.records.host(name)
    if (
        host is None
        or host.self_upgrade is None
        or host.self_upgrade.staged
        or status.observed_generation < coordinator.publisher.spec(name).generation
    ):
        return
    vip_unresponsive = host in vip.candidates(coordinator) and vip.reported(coordinator, name) is None
    if rolled_back := status.pending_with(SELF_UPGRADE_ROLLED_BACK):
        failure = rolled_back[0].message
        coordinator.publisher.update_host(name, self_upgrade=None, self_upgrade_error=failure)
        coordinator.events.record(name, "SelfUpgradeFailed", f"{name} {failure}", warning=True)
    elif status.version == host.self_upgrade.version and status.healthy and not vip_unresponsive:
        coordinator.publisher.update_host(name, self_upgrade=None)
        coordinator.events.record(name, "SelfUpgraded", f"{name} was upgraded to Kubefort {status.version}")
