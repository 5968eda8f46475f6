"""Back to the version that an upgrade came from: the same operation, the other way round.

Kubernetes promises that the former minor can read what the next one stores (its deprecation policy, rule 4b); etcd does
so only until all its members have the next minor.
"""

from __future__ import annotations

import msgspec
from kubefort.errors import Refused
from kubefort.kubeadm import upgrades
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.operation import UpgradeArguments
from kubefort.model.spec import minor_of

from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import version_of
from kubefort_coordinator.desired.version_overrides import etcd_version
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.upgrade import plan as turns
from kubefort_coordinator.operations.upgrade.cluster_phases import CommitVersion, CompleteUpgrade
from kubefort_coordinator.operations.upgrade.health_gate import HealthGate
from kubefort_coordinator.operations.upgrade.rollback_phases import DistributePreviousArtifacts, RollBackNodes
from kubefort_coordinator.phases.objects import ApplyAddons, ApplyObjects
from kubefort_coordinator.phases.shift_traffic import shift_traffic_phases
from kubefort_coordinator.state.records import HostRecord, UpgradeRecord


def phases(arguments: UpgradeArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    recorded = coordinator.records.require_cluster().upgrade
    plan = recorded if recorded and recorded.rollback else make_plan(arguments, coordinator)
    version, drain = plan.old, arguments.drain
    steps: list[tuple[Phase, ...]] = [
        *((RollBackNodes(turns.single_host(batch), version, batch, drain),) for batch in plan.workers),
        *(
            (*shift_traffic_phases(coordinator, host), RollBackNodes(host, version, (host,), drain))
            for host in plan.control_planes
        ),
    ]
    return (
        DistributePreviousArtifacts(version=version),
        *((CommitVersion(version=version), ApplyObjects(), ApplyAddons()) if plan.adopted else ()),
        # A gate behind each turn, not before it: the first host may be the one that is not well.
        *(phase for turn in steps for phase in (*turn, HealthGate(settings=arguments.gate))),
        CompleteUpgrade(),
    )


def make_plan(arguments: UpgradeArguments, coordinator: Coordinator) -> UpgradeRecord:
    """The hosts that left the former version, the last one first."""
    former = require_upgrade(coordinator)
    order = [*former.control_planes, *(name for batch in former.workers for name in batch)]
    hosts = [host for host in coordinator.hosts.members() if host.name not in arguments.skipped]
    left = [host for host in hosts if has_upgraded(coordinator, host, former)]
    left.sort(key=lambda host: order.index(host.name) if host.name in order else len(order), reverse=True)
    workers = [host.name for host in left if host.role != CONTROL_PLANE]
    return msgspec.structs.replace(
        former,
        control_planes=tuple(host.name for host in left if host.role == CONTROL_PLANE),
        workers=upgrades.batches(workers, arguments.max_unavailable),
        skipped=arguments.skipped,
        done=False,
        rollback=True,
    )


def require_upgrade(coordinator: Coordinator) -> UpgradeRecord:
    """The last upgrade; raises Refused where there was none."""
    upgrade = coordinator.records.require_cluster().upgrade
    if upgrade is None:
        raise Refused("the cluster was never upgraded: there is no version to go back to", "see `kfctl upgrade plan`")
    return upgrade


def has_upgraded(coordinator: Coordinator, host: HostRecord, upgrade: UpgradeRecord) -> bool:
    """Whether anything runs on a host in the version that the upgrade went to."""
    return coordinator.publisher.spec(host.name).running.cluster.kubernetes_version == upgrade.new


def check(arguments: UpgradeArguments, coordinator: Coordinator) -> None:
    """Raises Refused where there is nothing to go back from, or no way."""
    upgrade, record = require_upgrade(coordinator), coordinator.records.require_cluster()
    if arguments.version != upgrade.old:
        raise Refused(f"the last upgrade came from {upgrade.old}: only there the cluster can go back")
    if upgrade.done and record.cluster.kubernetes_version == upgrade.old:
        raise Refused(f"the cluster has {upgrade.old} already", "see `kfctl upgrade status`")
    ahead = [
        name for name in arguments.skipped if has_upgraded(coordinator, coordinator.records.require_host(name), upgrade)
    ]
    if ahead:
        raise Refused(
            f"{', '.join(ahead)} cannot stay at {upgrade.new}: no kubelet may be newer than its API server",
            "switch it on again, or let it go with `kfctl reset HOST --force`",
        )
    coordinator.bundles.artifacts(upgrade.old)
    old, new = (etcd_version(coordinator.bundles, each, record.overrides) for each in (upgrade.old, upgrade.new))
    versions = {
        coordinator.publisher.spec(host.name).running.cluster.kubernetes_version
        for host in coordinator.hosts.control_planes()
    }
    if minor_of(old) != minor_of(new) and versions == {upgrade.new} and not record.cluster.external_etcd:
        restore = f"`kfctl etcd restore {upgrade.snapshot} --discard-current-data`"
        raise Refused(
            f"all etcd members went from {old} to {new}, and the former version does not read what they store",
            f"{restore} brings back the data of before the upgrade, but not the version",
        )


def warnings(arguments: UpgradeArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """What the operator should know before."""
    upgrade = require_upgrade(coordinator)
    if minor_of(upgrade.old) == minor_of(upgrade.new):
        return ()
    return (f"what only {minor_of(upgrade.new)} knows of an object, {minor_of(upgrade.old)} ignores or drops",)


def begin(arguments: UpgradeArguments, coordinator: Coordinator) -> None:
    plan, record = make_plan(arguments, coordinator), coordinator.records.require_cluster()
    coordinator.publisher.update_cluster(upgrade=plan)
    for host in coordinator.hosts.members():
        coordinator.publisher.update_host(host.name, version=version_of(record, host))
