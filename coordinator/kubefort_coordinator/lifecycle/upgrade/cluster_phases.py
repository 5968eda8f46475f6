"""The cluster-wide phases of an upgrade: checks, artifacts, RBAC and completion."""

import asyncio
from dataclasses import dataclass
from functools import partial
from typing import ClassVar, Final

import msgspec
from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import version_of
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait, wait_for_all
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord, NodeUpgradeState, UpgradeRecord
from kubefort_coordinator.lifecycle.hosts import host_health
from kubefort_coordinator.lifecycle.hosts.etcd_members import list_members
from kubefort_coordinator.lifecycle.objects import kube_proxy, writes
from kubefort_coordinator.lifecycle.objects.manifests.rbac import rbac
from kubefort_coordinator.lifecycle.rollout import health_gates, unchecked
from kubefort_coordinator.lifecycle.upgrade.batched_updates import in_batches
from kubefort_coordinator.lifecycle.upgrade.compatibility import check_compatibility
from kubefort_coordinator.lifecycle.upgrade.smoke_test_phases import require_usable
from kubefort_coordinator.lifecycle.workloads.controllers import rollout_status

SNAPSHOT_COUNT = 10_000
"""The number of Raft log entries after which etcd takes a snapshot, unless its flag --snapshot-count says otherwise."""
AT_ONCE = 32
"""How many requests AdvanceEtcdSnapshot sends concurrently."""
COMPLETION_TIMER: Final = ("kube-proxy", "completion")
"""The purpose and subject of the timer that measures for how long CompleteUpgrade has seen no progress."""


def plan_of(coordinator: Coordinator) -> UpgradeRecord:
    """Return the upgrade in progress."""
    plan = coordinator.records.require_cluster().upgrade
    if plan is None:
        raise AssertionError("an upgrade phase ran before the upgrade was recorded")
    return plan


@dataclass(frozen=True)
class CheckCompatibility(Phase):
    """Warn about what the cluster uses and `version` no longer supports."""

    version: str = ""
    name: ClassVar[str] = "check-compatibility"

    @property
    def title(self) -> str:
        return f"Check the cluster's compatibility with {self.version}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return Done("\n".join(await check_compatibility(coordinator, self.version)))


@dataclass(frozen=True)
class DistributeArtifacts(Phase):
    """Download the new version's binaries and images to every host before the first host is upgraded.

    Control-plane hosts download one at a time: heavy disk writes slow down etcd, and a majority must never be slow.
    """

    version: str = ""
    name: ClassVar[str] = "distribute-artifacts"
    deadline: ClassVar[float] = 7200.0

    @property
    def title(self) -> str:
        return f"Download the {self.version} binaries and images to every host"

    async def run(self, coordinator: Coordinator) -> Outcome:
        hosts = self.recipients(coordinator)
        changes = {host.name: self.record_changes(coordinator, host) for host in hosts}

        def start_download(name: str) -> None:
            coordinator.publisher.update_host(name, **changes[name])

        workers = [host.name for host in hosts if host.role != CONTROL_PLANE and changes[host.name]]
        await in_batches(coordinator, workers, start_download)

        offline = unchecked.offline_workers(coordinator, hosts)
        online_hosts = [host for host in hosts if host.name not in offline]
        # There is one entry for each online host that has started its download; None if it has finished. A
        # control-plane host starts only when those before it have finished.
        waits: list[str | None] = []
        is_control_plane_downloading = False
        for host in online_hosts:
            if host.role != CONTROL_PLANE:
                waits.append(host_health.not_converged(coordinator, host.name))
            elif not is_control_plane_downloading:
                start_download(host.name)
                wait = host_health.not_converged(coordinator, host.name)
                waits.append(wait)
                is_control_plane_downloading = bool(wait)

        if not plan_of(coordinator).rollback:
            require_usable(coordinator, self.version, (host.name for host in online_hosts))
        if any(waits):
            not_started = len(online_hosts) - len(waits)
            return wait_for_all(waits, later=not_started)
        if offline:
            # These workers are checked when their own turn comes.
            return Done(unchecked.defer(coordinator, offline))
        return DONE

    def recipients(self, coordinator: Coordinator) -> list[HostRecord]:
        """Return the hosts that need the artifacts."""
        return health_gates.participants(coordinator)

    def record_changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        """Return the changes to the host's record that make it download the artifacts, or {} if it needs none."""
        if host.node_upgrade is not None or version_of(coordinator.records.require_cluster(), host) == self.version:
            return {}
        return {"node_upgrade": NodeUpgradeState(self.version)}


@dataclass(frozen=True)
class ApplyUpgradeRBAC(Phase):
    """Apply the roles and bindings that the new version's certificates need. They do not affect the old version."""

    version: str = ""
    name: ClassVar[str] = "apply-upgrade-rbac"

    @property
    def title(self) -> str:
        return f"Apply the RBAC rules for {self.version}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return await writes.send(coordinator, writes.of_objects(rbac()), is_repair=False)


@dataclass(frozen=True)
class CommitVersion(Phase):
    """Set the version that cluster objects are generated for. Hosts may still run an older or newer one."""

    version: str = ""
    name: ClassVar[str] = "commit-version"

    @property
    def title(self) -> str:
        return f"Set the cluster version to {self.version}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        cluster = coordinator.records.require_cluster().cluster
        coordinator.publisher.update_cluster(
            cluster=msgspec.structs.replace(cluster, kubernetes_version=self.version),
            upgrade=msgspec.structs.replace(plan_of(coordinator), adopted=True),
        )
        return DONE


@dataclass(frozen=True)
class CompleteUpgrade(Phase):
    """Wait for kube-proxy and CoreDNS to roll out, then mark the upgrade as done. Skipped hosts keep their version.

    Nothing restarts; hosts remove unused artifacts in the background. A rollback has put the hosts back by now, so it
    ends with a warning if the pods make no progress.
    """

    name: ClassVar[str] = "complete-upgrade"
    title: ClassVar[str] = "Wait for kube-proxy and CoreDNS, and clean up unused artifacts"

    async def run(self, coordinator: Coordinator) -> Outcome:
        """Wait for kube-proxy and CoreDNS, then end the upgrade. A rollback ends with a warning if they stall."""
        wait = await _core_components_wait(coordinator)
        plan = plan_of(coordinator)
        if wait is not None:
            gives_up = plan.rollback and _seconds_without_progress(coordinator, wait) >= kube_proxy.STALLED_S
            if not gives_up:
                return wait

        if not plan.done:
            with coordinator.publisher.transaction():
                coordinator.publisher.update_cluster(upgrade=msgspec.structs.replace(plan, done=True))
                version = coordinator.records.require_cluster().cluster.kubernetes_version
                coordinator.events.record("", "Upgraded", f"the cluster now runs {version}")
        await in_batches(coordinator, left_in_upgrade(coordinator), partial(leave_upgrade, coordinator))
        if wait is None:
            return DONE
        return Done(f"{wait.what}, and no more for {kube_proxy.STALLED_S:.0f} s; run `kfctl doctor` to see why")


async def _core_components_wait(coordinator: Coordinator) -> Wait | None:
    """Return a Wait for the rollout of kube-proxy, then for that of CoreDNS, or None if both have finished."""
    skipped_hosts = len(plan_of(coordinator).skipped)
    for kind, name in (("DaemonSet", "kube-proxy"), ("Deployment", "coredns")):
        # If the API server has refused the update, there is no rollout to wait for.
        if writes.was_refused(coordinator, kind, name, "kube-system"):
            continue
        workload = await coordinator.kubernetes().get(kind, name, "kube-system", "apps/v1")
        if workload is None:
            continue
        if status := rollout_status(workload, skipped_hosts):
            # Only the pods of kube-proxy count as progress.
            pods_left = kube_proxy.pods_left(workload) if kind == "DaemonSet" else 0
            return Wait(status, 1.0, left=pods_left)
    return None


def _seconds_without_progress(coordinator: Coordinator, wait: Wait) -> float:
    """Return the seconds since `wait.left` last fell. The first call starts the timer."""
    if wait.left is not None:
        coordinator.timers.note_progress(*COMPLETION_TIMER, wait.left)
    return coordinator.timers.elapsed(*COMPLETION_TIMER)


def left_in_upgrade(coordinator: Coordinator) -> list[str]:
    """Return the hosts whose records still describe an upgrade that has completed."""
    record = coordinator.records.require_cluster()
    plan = record.upgrade
    if plan is None or not plan.done:
        return []
    current = record.cluster.kubernetes_version
    hosts = health_gates.participants(coordinator)
    return [host.name for host in hosts if host.node_upgrade is not None or host.version == current]


def leave_upgrade(coordinator: Coordinator, name: str) -> None:
    """Remove what an upgrade has noted in a host's record."""
    record = coordinator.records.require_cluster()
    version = version_to_store(record, instructed_version(record, coordinator.records.require_host(name)))
    coordinator.publisher.update_host(name, version=version, node_upgrade=None, smoke_test=None, attempt=None)


def version_to_store(record: ClusterRecord, version: str) -> str:
    """Return HostRecord.version for a host that runs `version`. It is empty if the host follows the cluster's."""
    return "" if version == record.cluster.kubernetes_version else version


def instructed_version(record: ClusterRecord, host: HostRecord) -> str:
    """Return the version in a host's spec. Only a step that has drained the host may change it."""
    if host.node_upgrade is not None and host.node_upgrade.step == "node":
        return host.node_upgrade.version
    return version_of(record, host)


@dataclass(frozen=True)
class AdvanceEtcdSnapshot(Phase):
    """Force a Raft snapshot, so that etcd 3.6 does not replay v2 API requests from the write-ahead log.

    A starting member replays the log since its last snapshot. Each health check of etcd 3.4 left a v2 request there,
    on which 3.6 panics ("detected disallowed v2 WAL"). No API triggers such a snapshot, so this phase appends enough
    log entries to cause one. They change no data.
    """

    name: ClassVar[str] = "advance-etcd-snapshot"
    title: ClassVar[str] = "Flush v2 entries from the etcd write-ahead log for etcd 3.6"

    async def run(self, coordinator: Coordinator) -> Outcome:
        settings = coordinator.records.require_cluster().cluster.component("etcd")
        entries_per_snapshot = int(settings.flag("snapshot-count") or SNAPSHOT_COUNT)
        async with coordinator.etcd() as etcd:
            versions: list[str] = []
            for member in await list_members(etcd, coordinator.records):
                if member.client_urls:
                    status = await etcd.status(member.client_urls[0])
                    versions.append(status.version)
            if any(version.startswith("3.5.") for version in versions):  # only these members go to 3.6 next
                rounds = entries_per_snapshot // AT_ONCE + 1
                for _ in range(rounds):
                    # This reads the alarms, which goes through Raft and so appends an entry.
                    await asyncio.gather(*(etcd.full_members() for _ in range(AT_ONCE)))
        return DONE


def before_etcd(old: str, new: str) -> tuple[Phase, ...]:
    """Return the phases to run before the first member is upgraded from etcd version `old` to `new`."""
    if old.startswith("3.5.") and new.startswith("3.6."):
        return (AdvanceEtcdSnapshot(),)
    return ()
