"""Phases of an upgrade that are about the whole cluster: checks, artifacts, a copy of etcd, objects, the end."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import msgspec
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.versions import parse, rules

from kubefort_coordinator.clients.kubernetes.install import install
from kubefort_coordinator.clients.kubernetes.objects.rbac import rbac
from kubefort_coordinator.clients.kubernetes.workloads import rollout_status
from kubefort_coordinator.cluster import health_gates, host_health, snapshots
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import version_of
from kubefort_coordinator.engine.phase import DONE, Done, Outcome, Phase, wait_for_all
from kubefort_coordinator.operations.upgrade.compatibility import check_compatibility
from kubefort_coordinator.state.records import HealthBaseline, HostRecord, NodeUpgradeState, UpgradeRecord
from kubefort_coordinator.state.records.changes import HostChanges


def plan_of(coordinator: Coordinator) -> UpgradeRecord:
    """The upgrade that is going on."""
    plan = coordinator.records.require_cluster().upgrade
    if plan is None:
        raise AssertionError("an upgrade's phases run after its beginning was recorded")
    return plan


@dataclass(frozen=True)
class CheckCluster(Phase):
    """Everything is well before anything is changed: who begins with a sick cluster ends with a sicker one."""

    version: str = ""
    name: ClassVar[str] = "check-cluster"
    deadline: ClassVar[float] = 120.0

    @property
    def title(self) -> str:
        return "Check that hosts, nodes and etcd are well"

    async def run(self, coordinator: Coordinator) -> Outcome:
        waits = [host_health.healthy(coordinator, host.name) for host in health_gates.participants(coordinator)]
        waits += [await check(coordinator, HealthBaseline()) for check in (health_gates.nodes, health_gates.etcd)]
        if any(waits):
            return wait_for_all(waits, 2.0)
        if coordinator.records.require_cluster().health_baseline is None:
            coordinator.publisher.update_cluster(health_baseline=await health_gates.measure_baseline(coordinator))
        return Done("\n".join(await check_compatibility(coordinator, self.version))) if self.version else DONE


@dataclass(frozen=True)
class DistributeArtifacts(Phase):
    """Binaries and images of the new version lie ready on every host before the first one changes.

    Control planes one after another: a host that writes much delays its etcd, and a majority must never be slow.
    """

    version: str = ""
    name: ClassVar[str] = "distribute-artifacts"
    deadline: ClassVar[float] = 7200.0

    @property
    def title(self) -> str:
        return f"Bring the artifacts of {self.version} to every host"

    async def run(self, coordinator: Coordinator) -> Outcome:
        hosts = self.hosts(coordinator)
        news = {host.name: self.record_changes(coordinator, host) for host in hosts}
        workers = [host.name for host in hosts if host.role != CONTROL_PLANE and news[host.name]]
        if workers:
            with coordinator.publisher.transaction(*workers):  # they may be hundreds
                for name in workers:
                    coordinator.publisher.update_host(name, **news[name])
        waits: list[str] = []
        writing = ""
        for host in hosts:
            plane = host.role == CONTROL_PLANE
            if plane and writing:
                continue
            coordinator.publisher.update_host(host.name, **news[host.name])
            wait = host_health.not_converged(coordinator, host.name)
            waits.append(wait)
            if plane:
                writing = wait
        return wait_for_all(waits)

    def hosts(self, coordinator: Coordinator) -> list[HostRecord]:
        """Those that need them."""
        return health_gates.participants(coordinator)

    def record_changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        """What changes in a host's record; {} where it was told already."""
        if host.node_upgrade is not None or version_of(coordinator.records.require_cluster(), host) == self.version:
            return {}
        return {"node_upgrade": NodeUpgradeState(self.version)}


@dataclass(frozen=True)
class SnapshotEtcd(Phase):
    """The last resort: etcd's data as they were before."""

    name: ClassVar[str] = "snapshot-etcd"
    exclusive: ClassVar[bool] = True

    @property
    def title(self) -> str:
        return "Copy etcd's data, and restore the copy in a test"

    async def run(self, coordinator: Coordinator) -> Outcome:
        plan = plan_of(coordinator)
        if all(record.name != plan.snapshot for record in coordinator.records.snapshots()):
            record = await snapshots.create(coordinator, f"before-{plan.new}-{coordinator.clock():.0f}")
            coordinator.publisher.update_cluster(upgrade=msgspec.structs.replace(plan, snapshot=record.name))
        return DONE


@dataclass(frozen=True)
class ApplyUpgradeRBAC(Phase):
    """Roles and bindings that the new version's certificates need; they do no harm to the old one."""

    version: str = ""
    name: ClassVar[str] = "apply-upgrade-rbac"

    @property
    def title(self) -> str:
        return f"Write the roles that {self.version} needs into the cluster"

    async def run(self, coordinator: Coordinator) -> Outcome:
        await install(coordinator.kubernetes(), rbac(rules(parse(self.version))))
        return DONE


@dataclass(frozen=True)
class CommitVersion(Phase):
    """From here on the cluster's objects are of this version; hosts may still be behind, or ahead."""

    version: str = ""
    name: ClassVar[str] = "commit-version"

    @property
    def title(self) -> str:
        return f"Record {self.version} as the cluster's version"

    async def run(self, coordinator: Coordinator) -> Outcome:
        cluster = coordinator.records.require_cluster().cluster
        coordinator.publisher.update_cluster(
            cluster=msgspec.structs.replace(cluster, kubernetes_version=self.version),
            upgrade=msgspec.structs.replace(plan_of(coordinator), adopted=True),
        )
        return DONE


@dataclass(frozen=True)
class CompleteUpgrade(Phase):
    """kube-proxy and CoreDNS have followed, and nothing is on its way any more. Skipped hosts keep their version.

    Nothing that runs changes by that: hosts tidy up in their own time.
    """

    name: ClassVar[str] = "complete-upgrade"

    @property
    def title(self) -> str:
        return "Wait for kube-proxy and CoreDNS, and let hosts remove the other version's artifacts"

    async def run(self, coordinator: Coordinator) -> Outcome:
        kubernetes = coordinator.kubernetes()
        proxy = await kubernetes.get("DaemonSet", "kube-proxy", "kube-system", "apps/v1")
        dns = await kubernetes.get("Deployment", "coredns", "kube-system", "apps/v1")
        absent = len(plan_of(coordinator).skipped)
        waits = [rollout_status(each, absent) for each in (proxy, dns) if each is not None]
        if any(waits):
            return wait_for_all(waits, 1.0)
        plan, hosts = plan_of(coordinator), health_gates.participants(coordinator)
        if not plan.done:
            with coordinator.publisher.transaction():
                coordinator.publisher.update_cluster(upgrade=msgspec.structs.replace(plan, done=True))
                for host in hosts:
                    coordinator.publisher.update_host(host.name, version="", node_upgrade=None)
            version = coordinator.records.require_cluster().cluster.kubernetes_version
            coordinator.events.record("", "Upgraded", f"the cluster is at {version}")
        return DONE
