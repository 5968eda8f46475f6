"""The upgrade operation: a rolling upgrade of Kubernetes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from functools import partial

import msgspec
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm import upgrades
from kubefort.kubeadm.kubelet import for_host
from kubefort.model.hosts.spec import minor_of
from kubefort.model.operations.operation import Loss, UpgradeArguments
from kubefort.model.releases import outdated
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster
from kubefort.model.settings.removed_flags import in_version, unknown
from kubefort.model.text import first_lines, format_names
from kubefort.model.versions import parse

from kubefort_coordinator.core import feature, hooks, rollout
from kubefort_coordinator.core.artifacts.flag_names import try_flags
from kubefort_coordinator.core.checks import runtimes
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired import version_overrides
from kubefort_coordinator.core.desired.load_balancers import require_image
from kubefort_coordinator.core.desired.render import run_modes, running_version, version_of
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import (
    Admission,
    Lifecycle,
    OperationType,
    Precedence,
    Preview,
    Replanning,
    Resumption,
)
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.operations.bootstrap import NEEDED
from kubefort_coordinator.core.operations.upgrade import rollback
from kubefort_coordinator.core.operations.upgrade.cluster_phases import (
    COMPLETION_TIMER,
    ApplyUpgradeRBAC,
    CheckCompatibility,
    CommitVersion,
    CompleteUpgrade,
    DistributeArtifacts,
    before_etcd,
    instructed_version,
    leave_upgrade,
    left_in_upgrade,
    plan_of,
)
from kubefort_coordinator.core.operations.upgrade.compatibility import check_compatibility, checks
from kubefort_coordinator.core.operations.upgrade.node_phases import UpgradeNodes, has_switched
from kubefort_coordinator.core.operations.upgrade.smoke_test_phases import TryArtifacts, end_smoke_tests
from kubefort_coordinator.core.phases import objects, writes
from kubefort_coordinator.core.phases.hosts import PreflightMembers
from kubefort_coordinator.core.phases.kube_proxy import UpdateKubeProxy
from kubefort_coordinator.core.phases.objects import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.core.phases.shift_traffic import downtime_warning
from kubefort_coordinator.core.state.records.documents import OperationRecord, UpgradeRecord


def phases(arguments: UpgradeArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    if arguments.rollback:
        return rollback.phases(arguments, coordinator)
    version = arguments.version
    ignored = arguments.ignored_checks
    proxy = UpdateKubeProxy(max_unavailable=arguments.max_unavailable)
    upgrade = rollout.phases(
        arguments,
        coordinator,
        lambda batch: [UpgradeNodes(hosts=batch, version=version, settings=arguments.drain, ignored=ignored)],
        drains=True,
        require_healthy=True,
        done=partial(coordinator.hosts.has_version, version=version),
        before=(
            CheckCompatibility(version=version),
            writes.TryWrites(
                writes=partial(_writes, arguments, coordinator),
                drained=partial(_hosts_to_change, arguments, coordinator),
                settings=arguments.drain,
                withdraws=True,
            ),
            PreflightMembers(version=version, ignored=ignored),
            DistributeArtifacts(version=version),
            TryArtifacts(version=version, ignored=ignored),
            *feature.phases(coordinator, hooks.BeforeUpgrade()),
            *before_etcd(*_etcd(arguments, coordinator, make_plan(arguments, coordinator).old)),
            ApplyUpgradeRBAC(version=version),
        ),
        before_workers=(CommitVersion(version=version), ApplyObjects(), proxy, ApplyCoreComponents()),
    )
    return (*upgrade, CompleteUpgrade())


def _hosts_to_change(arguments: UpgradeArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Return the hosts that do not run the version yet, in order."""
    record = coordinator.records.require_cluster()
    names = []
    for batch in rollout.batches(arguments, coordinator):
        for name in batch:
            if running_version(record, coordinator.records.require_host(name)) != arguments.version:
                names.append(name)
    return tuple(names)


def _writes(arguments: UpgradeArguments, coordinator: Coordinator) -> list[writes.Write]:
    """Return what an upgrade or a rollback writes to the API, apart from cordons."""
    version = arguments.version
    planned = []
    if not arguments.rollback or rollback.require_upgrade(coordinator).adopted:
        settings = msgspec.structs.replace(coordinator.records.require_cluster().cluster, kubernetes_version=version)
        planned += objects.all_writes(coordinator, settings)
    for name in _hosts_to_change(arguments, coordinator):
        planned.append(objects.node_labels(coordinator, name, version))
    return planned


def make_plan(arguments: UpgradeArguments, coordinator: Coordinator) -> UpgradeRecord:
    """Return the record of the upgrade. It continues that of an earlier attempt at the same version."""
    record = coordinator.records.require_cluster()
    order = rollout.batches(arguments, coordinator)
    planes = {host.name for host in coordinator.hosts.control_planes()}
    plan = UpgradeRecord(
        old=record.cluster.kubernetes_version,
        new=arguments.version,
        control_planes=tuple(batch[0] for batch in order if batch[0] in planes),
        workers=tuple(batch for batch in order if batch[0] not in planes),
        skipped=arguments.skipped,
    )
    previous = record.upgrade
    if previous is None or previous.new != arguments.version:
        return plan
    plan = msgspec.structs.replace(plan, old=previous.old, adopted=previous.adopted)
    if previous.done:  # that upgrade skipped hosts, or was rolled back
        return plan
    return msgspec.structs.replace(plan, snapshot=previous.snapshot)


def planned_etcd(arguments: UpgradeArguments, coordinator: Coordinator) -> str:
    """Return the value of `planned_etcd` to journal. An operation that has one keeps it."""
    if arguments.planned_etcd or arguments.rollback or not coordinator.bundles.has(str(parse(arguments.version))):
        return arguments.planned_etcd
    return minor_of(coordinator.bundles.get(arguments.version).etcd_version)


def resolve(arguments: UpgradeArguments, coordinator: Coordinator) -> UpgradeArguments:
    resolved = rollout.resolve(arguments, coordinator)
    return msgspec.structs.replace(resolved, planned_etcd=planned_etcd(arguments, coordinator))


def check_rollout(arguments: UpgradeArguments, coordinator: Coordinator) -> None:
    """Check the rollout options of an upgrade. Raises InvalidInput unless it includes every host."""
    members = [host.name for host in coordinator.hosts.members()]
    if sorted(members) != sorted(arguments.hosts):
        raise InvalidInput(f"an upgrade must include all hosts: {format_names(members, 20)}", "list each host once")
    rollout.check(arguments, coordinator)


def check(
    arguments: UpgradeArguments, coordinator: Coordinator, settings: Cluster | None = None, etcd: str = ""
) -> None:
    """Raise Refused if the cluster cannot be upgraded to the version, and InvalidInput for invalid arguments.

    `settings` are those that the cluster will have by then, if they are not the current ones. Likewise, `etcd` is the
    bundle that etcd will come from.
    """
    record = coordinator.records.require_bootstrapped_cluster()
    target = parse(arguments.version)
    members = coordinator.hosts.members()
    check_rollout(arguments, coordinator)
    if arguments.rollback:
        rollback.check(arguments, coordinator)
        return
    unfinished = record.upgrade is not None and not record.upgrade.done
    if record.upgrade is not None and unfinished and record.upgrade.new != arguments.version:
        raise Refused(
            f"the upgrade to {record.upgrade.new} is not finished",
            f"run `kfctl upgrade apply {record.upgrade.new}` or `kfctl upgrade rollback` first",
        )
    if not unfinished and all(version_of(record, host) == arguments.version for host in members):
        raise Refused(f"the cluster already runs {arguments.version}", "run `kfctl upgrade plan` to list upgrades")
    kubelets = [(host.name, parse(version_of(record, host))) for host in members]
    blocker = upgrades.blocker(parse(record.cluster.kubernetes_version), target, kubelets)
    if blocker:
        is_rollback = record.upgrade is not None and record.upgrade.old == arguments.version
        hint = "run `kfctl upgrade rollback` instead" if is_rollback else "run `kfctl upgrade plan` to list upgrades"
        raise Refused(f"cannot upgrade to {arguments.version}: {blocker}", hint)
    feature.check(coordinator, arguments)
    check_bundle(arguments, coordinator, settings=settings, etcd=etcd)
    if not unfinished:  # afterwards, each host's own preflight decides
        runtimes.require_for_upgrade(coordinator, arguments, settings)


def check_bundle(
    arguments: UpgradeArguments,
    coordinator: Coordinator,
    old: str = "",
    settings: Cluster | None = None,
    etcd: str = "",
) -> None:
    """Raise Refused if the bundle is unsigned or incomplete, or its etcd cannot follow `old`'s (default: now)."""
    record = coordinator.records.require_cluster()
    members = coordinator.hosts.members()
    cluster = settings or record.cluster
    coordinator.bundles.require_signed(arguments.version, cluster.trusted_keys)
    for host in members:
        coordinator.bundles.get(arguments.version).require_architecture(host.name, host.facts.architecture)
    before, after = _etcd(arguments, coordinator, old, etcd)
    version_overrides.require_etcd_flags(cluster, after)
    if blocker := version_overrides.etcd_blocker(before, after):
        hint = f"run `kfctl upgrade plan {arguments.version}` to see the steps that etcd needs"
        raise Refused(f"cannot upgrade to {arguments.version}: {blocker}", hint)
    removed_gates(coordinator, arguments.version, cluster)
    artifacts = coordinator.bundles.artifacts(arguments.version)
    found = {artifact.name for artifact in artifacts}
    missing = [name for name in NEEDED if name not in found]
    if missing:
        raise Refused(
            f"bundle {arguments.version} is missing {', '.join(missing)}",
            "recreate it with `kfctl bundle create`, then run `kfctl bundle add DIRECTORY`",
        )
    modes = [run_modes(cluster, host) for host in members]
    units = {name: None for each in modes for name, mode in each.items() if mode == "systemd"}
    coordinator.bundles.require_binaries(arguments.version, units)
    require_image(in_version(cluster, arguments.version), artifacts)
    names = [addon.name for addon in record.cluster.all_addons]
    coordinator.bundles.require_addons(arguments.version, record.cluster.kubernetes_version, names)


def _etcd(arguments: UpgradeArguments, coordinator: Coordinator, old: str = "", etcd: str = "") -> tuple[str, ...]:
    """Return the etcd versions before (at `old`, default: now) and after. An external etcd does not change."""
    record = coordinator.records.require_cluster()
    before = etcd or _etcd_bundle(coordinator, old or record.cluster.kubernetes_version, record.overrides.get("etcd"))
    after = before if record.cluster.external_etcd else _etcd_bundle(coordinator, arguments.version, before)
    return tuple(coordinator.bundles.get(each).etcd_version for each in (before, after))


def _etcd_bundle(coordinator: Coordinator, version: str, other: str | None) -> str:
    """Return the bundle that has the newer etcd, or `version` if both have the same."""
    return version_overrides.source(coordinator.bundles, version, {"etcd": other} if other else {}, "etcd")


def _etcd_after(coordinator: Coordinator, version: str) -> str:
    """Return the bundle that provides etcd after an upgrade to `version`, which never downgrades it."""
    record = coordinator.records.require_cluster()
    now = _etcd_bundle(coordinator, record.cluster.kubernetes_version, record.overrides.get("etcd"))
    return version if record.cluster.external_etcd else _etcd_bundle(coordinator, version, now)


def _keep_newer_etcd(coordinator: Coordinator, version: str) -> None:
    """Add a version override if the cluster runs a newer etcd than that of bundle `version`."""
    overrides = coordinator.records.require_cluster().overrides
    kept = _etcd_after(coordinator, version)
    if kept not in (version, overrides.get("etcd")):
        coordinator.publisher.update_cluster(overrides={**overrides, "etcd": kept})
        for host in (each for each in coordinator.records.hosts() if each.role == CONTROL_PLANE):
            own = _etcd_bundle(coordinator, kept, host.overrides.get("etcd"))
            coordinator.publisher.update_host(host.name, overrides={**host.overrides, "etcd": own})


def removed_gates(coordinator: Coordinator, version: str, settings: Cluster) -> dict[str, int]:
    """Ask the binaries of `version`, and return ClusterRecord.removed_gates for it. Raises like `try_flags`."""
    record = coordinator.records.require_cluster()
    bundles = coordinator.bundles
    minor = parse(version).minor
    etcd = _etcd_after(coordinator, version)
    kubelets = (host.kubelet for host in coordinator.hosts.members())
    cluster = in_version(settings, version, record.removed_gates)
    found = try_flags(cluster, bundles, etcd, coordinator.pki.stored_file, kubelets)
    is_next = minor > parse(record.cluster.kubernetes_version).minor  # the settings of running hosts must not change
    return dict.fromkeys(sorted(found) if is_next else (), minor) | record.removed_gates


def omissions(coordinator: Coordinator, version: str, settings: Cluster) -> list[str]:
    """Return a warning about the settings that `version` has removed, if there are any."""
    gates = removed_gates(coordinator, version, settings)
    own = (host.kubelet for host in coordinator.hosts.members())
    variants = (settings, *(for_host(settings, each) for each in own if each.fields or each.flags))
    found = dict.fromkeys(name for variant in variants for name in unknown(variant, version, gates))
    return [f"{version} does not support {', '.join(found)}, which will be omitted"] if found else []


def warnings(arguments: UpgradeArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Return the warnings to show before the operator confirms."""
    if arguments.rollback:
        return ()
    record = coordinator.records.require_cluster()
    found = [
        upgrades.untested_version_warning(parse(arguments.version)),
        outdated.warning("Kubernetes", arguments.version),
        *runtimes.support_warnings(coordinator, arguments.version),
        *first_lines(list(_unreachable_warnings(arguments, coordinator))),
    ]
    found.append(version_overrides.etcd_warning(*_etcd(arguments, coordinator)))
    with contextlib.suppress(Refused):  # only in a plan, in which an earlier step corrects the flag
        found += omissions(coordinator, arguments.version, record.cluster)
    if len(coordinator.hosts.members()) == 1:
        found.append("the cluster has only one node, which is not drained: the new kubelet may restart its containers")
    return tuple(filter(None, [*found, *downtime_warning(coordinator)]))


def _unreachable_warnings(arguments: UpgradeArguments, coordinator: Coordinator) -> Iterator[str]:
    """Yield a warning for each host that is skipped or unreachable."""
    record = coordinator.records.require_cluster()
    skipped = set(arguments.skipped)
    for host in coordinator.hosts.members():
        if host.name in skipped:
            later = f"run `kfctl upgrade apply {arguments.version}` to upgrade it when it is reachable again"
            yield f"{host.name} stays at {version_of(record, host)}; {later}"
        elif not coordinator.sessions.session(host.name).connections:
            hint = "; pass --on-unreachable=skip to skip it" if host.role != CONTROL_PLANE else ""
            yield f"{host.name} is unreachable: the upgrade will wait for it before changing anything{hint}"


async def live_warnings(arguments: UpgradeArguments, coordinator: Coordinator) -> tuple[str | Loss, ...]:
    """Collect warnings from host preflight checks and from the cluster. Rollbacks skip preflight."""
    own = (
        rollback.losses(coordinator)
        if arguments.rollback
        else await checks(coordinator, arguments.version, arguments.ignored_checks)
    )
    resolved = rollout.resolve(arguments, coordinator)
    hosts = _hosts_to_change(resolved, coordinator)
    if arguments.rollback:  # it goes in reverse, and nothing that the upgrade has broken holds it
        settings = arguments.drain.for_repair()
        drain = hooks.PlannedDrain(hosts[::-1], settings, maintenance=True, options=resolved, is_rollback=True)
    else:
        drain = hooks.PlannedDrain(hosts, arguments.drain, maintenance=True, kind=OPERATION_TYPE.name, options=resolved)
    incompatible, refused, blockers = await asyncio.gather(
        check_compatibility(coordinator, arguments.version),
        writes.plan_warnings(coordinator, _writes(resolved, coordinator), is_repair=arguments.rollback),
        feature.blockers(coordinator, drain),
    )
    return (*own, *incompatible, *refused, *blockers)


def begin(arguments: UpgradeArguments, coordinator: Coordinator) -> None:
    if arguments.rollback:
        rollback.begin(arguments, coordinator)
        return
    record = coordinator.records.require_cluster()
    before = record.health_baseline if record.upgrade and not record.upgrade.done else None
    plan = make_plan(arguments, coordinator)
    gates = removed_gates(coordinator, arguments.version, record.cluster)
    coordinator.publisher.update_cluster(upgrade=plan, health_baseline=before, removed_gates=gates)
    _keep_newer_etcd(coordinator, arguments.version)
    for host in coordinator.hosts.members():
        # Record each host's version, because the cluster's version changes before the workers are upgraded.
        coordinator.publisher.update_host(host.name, version=version_of(record, host))
        if host.node_upgrade and host.node_upgrade.version != arguments.version:  # left by an upgrade that skipped it
            coordinator.publisher.update_host(host.name, version=instructed_version(record, host), node_upgrade=None)


def withdraw(coordinator: Coordinator) -> None:
    """End the upgrade and remove its artifacts from the hosts, unless an earlier run of it has upgraded a host.

    It remains the last upgrade, so that a rollback after the failure does not undo the upgrade before it.
    """
    record = coordinator.records.require_cluster()
    hosts = coordinator.hosts.members()
    if any(has_switched(coordinator, host.name) for host in hosts):
        return
    coordinator.publisher.update_cluster(upgrade=msgspec.structs.replace(plan_of(coordinator), done=True))
    for host in hosts:
        version = "" if host.version == record.cluster.kubernetes_version else host.version
        coordinator.publisher.update_host(host.name, version=version, node_upgrade=None)


def preempts(arguments: UpgradeArguments, running: OperationRecord, coordinator: Coordinator) -> bool:
    """Return whether this is a rollback and `running` is an upgrade."""
    return arguments.rollback and running.state.kind == OPERATION_TYPE.name and not running.arguments.get("rollback")


def ended(coordinator: Coordinator) -> None:
    rollout.ended(coordinator)
    end_smoke_tests(coordinator)
    coordinator.timers.reset(*COMPLETION_TIMER)
    if names := left_in_upgrade(coordinator):  # aborted during its last phase
        with coordinator.publisher.transaction():
            for name in names:
                leave_upgrade(coordinator, name)


OPERATION_TYPE: OperationType[UpgradeArguments] = OperationType(
    name="upgrade",
    arguments=UpgradeArguments,
    title=lambda arguments: f"{'Roll back' if arguments.rollback else 'Upgrade'} to {arguments.version}",
    phases=phases,
    hosts=lambda arguments: arguments.hosts,
    needs=concurrency.UPGRADE,
    admission=Admission(resolve=resolve, check=check),
    preview=Preview(warnings=warnings, live_warnings=live_warnings),
    lifecycle=Lifecycle(on_begin=begin, on_withdraw=withdraw, on_end=ended),
    # The artifacts are tried again, because the operator may have replaced the bundle.
    resumption=Resumption(repeated_phases=(TryArtifacts.name,)),
    replanning=Replanning(replan=rollout.replan, follows_joins=True),
    precedence=Precedence(preempts=preempts),
)
