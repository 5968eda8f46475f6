"""The upgrade operation: a rolling upgrade of Kubernetes."""

import asyncio
import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

import msgspec
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm import upgrades
from kubefort.kubeadm.kubelet import for_host
from kubefort.model.document import Object
from kubefort.model.hosts.spec import minor_of
from kubefort.model.operations.operation import Loss, UpgradeArguments
from kubefort.model.releases import outdated
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster
from kubefort.model.settings.removed_flags import in_version, unknown
from kubefort.model.text import first_lines, format_names
from kubefort.model.versions import parse

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.artifacts.flag_names import try_flags
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired import version_overrides
from kubefort_coordinator.core.desired.images import require_images
from kubefort_coordinator.core.desired.render import running_version, version_of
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
from kubefort_coordinator.core.state.records.documents import ClusterRecord, OperationRecord, UpgradeRecord
from kubefort_coordinator.lifecycle import rollout
from kubefort_coordinator.lifecycle.bootstrap.operation import NEEDED
from kubefort_coordinator.lifecycle.hosts import runtimes
from kubefort_coordinator.lifecycle.join.hosts import PreflightMembers
from kubefort_coordinator.lifecycle.objects import phases as objects
from kubefort_coordinator.lifecycle.objects import writes
from kubefort_coordinator.lifecycle.objects.kube_proxy import UpdateKubeProxy
from kubefort_coordinator.lifecycle.objects.phases import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.lifecycle.rollout import unattended
from kubefort_coordinator.lifecycle.rollout.shift_traffic import downtime_warning
from kubefort_coordinator.lifecycle.upgrade import helm_owners, rollback
from kubefort_coordinator.lifecycle.upgrade.cluster_phases import (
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
    version_to_store,
)
from kubefort_coordinator.lifecycle.upgrade.compatibility import check_compatibility, preflight_warnings
from kubefort_coordinator.lifecycle.upgrade.node_phases import UpgradeNodes, has_switched
from kubefort_coordinator.lifecycle.upgrade.requirements import require_systemd_binaries
from kubefort_coordinator.lifecycle.upgrade.smoke_test_phases import TryArtifacts, end_smoke_tests


def phases(arguments: UpgradeArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return the phases of an upgrade, in order."""
    if arguments.rollback:
        return rollback.phases(arguments, coordinator)
    version = arguments.version
    ignored = arguments.ignored_checks
    etcd = _etcd_versions(arguments, coordinator, old_version=make_plan(arguments, coordinator).old)
    upgrade_hosts = _rollout_sections(arguments, coordinator)
    return (
        # Check and prepare everything before any host changes.
        *upgrade_hosts.baseline,
        CheckCompatibility(version=version),
        _try_writes(arguments, coordinator),
        PreflightMembers(version=version, ignored=ignored),
        DistributeArtifacts(version=version),
        TryArtifacts(version=version, ignored=ignored),
        *feature.phases(coordinator, hooks.BeforeUpgrade()),
        *before_etcd(etcd.before, etcd.after),
        ApplyUpgradeRBAC(version=version),
        # Upgrade the control-plane hosts, one at a time.
        *upgrade_hosts.control_plane,
        # Upgrade the cluster's own objects.
        CommitVersion(version=version),
        ApplyObjects(),
        UpdateKubeProxy(max_unavailable=arguments.max_unavailable),
        ApplyCoreComponents(),
        # Upgrade the workers in batches, and check the result.
        *upgrade_hosts.workers,
        *upgrade_hosts.final_gate,
        CompleteUpgrade(),
    )


def _rollout_sections(arguments: UpgradeArguments, coordinator: Coordinator) -> rollout.RolloutSections:
    """Return the phases that drain and upgrade the hosts, with their health gates and traffic shifts."""
    version = arguments.version

    def upgrade_batch(batch: rollout.Batch) -> list[Phase]:
        return [UpgradeNodes(hosts=batch, version=version, settings=arguments.drain, ignored=arguments.ignored_checks)]

    is_upgraded = partial(coordinator.hosts.has_version, version=version)
    return rollout.sections(arguments, coordinator, upgrade_batch, drains=True, require_healthy=True, done=is_upgraded)


def _try_writes(arguments: UpgradeArguments, coordinator: Coordinator) -> Phase:
    """Return the phase that sends the upgrade's writes and cordons as dry runs. A refusal withdraws the upgrade."""
    return writes.TryWrites(
        writes=partial(_planned_writes, arguments, coordinator),
        drained=partial(_hosts_to_change, arguments, coordinator),
        settings=arguments.drain,
        withdraws=True,
    )


def _hosts_to_change(arguments: UpgradeArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Return the hosts that do not run the version yet, in order."""
    record = coordinator.records.require_cluster()
    names = []
    for batch in rollout.batches(arguments, coordinator):
        for name in batch:
            if running_version(record, coordinator.records.require_host(name)) != arguments.version:
                names.append(name)
    return tuple(names)


def _planned_writes(arguments: UpgradeArguments, coordinator: Coordinator) -> list[writes.Write]:
    """Return what an upgrade or a rollback writes to the API, apart from cordons."""
    planned: list[writes.Write] = []
    if settings := _settings_of_objects(arguments, coordinator):
        planned += objects.all_writes(coordinator, settings)
    for name in _hosts_to_change(arguments, coordinator):
        planned.append(objects.node_labels(coordinator, name, arguments.version))
    return planned


def _planned_core_components(arguments: UpgradeArguments, coordinator: Coordinator) -> list[Object]:
    """Return the objects of kube-proxy and CoreDNS that an upgrade or a rollback installs."""
    settings = _settings_of_objects(arguments, coordinator)
    return objects.core_components(coordinator, settings) if settings else []


def _settings_of_objects(arguments: UpgradeArguments, coordinator: Coordinator) -> Cluster | None:
    """Return the settings from which the operation builds the cluster's objects, or None if it changes none."""
    # A rollback changes the cluster's objects only if the upgrade has got as far as updating them.
    if arguments.rollback and not rollback.require_upgrade(coordinator).adopted:
        return None
    return msgspec.structs.replace(coordinator.records.require_cluster().cluster, kubernetes_version=arguments.version)


def make_plan(arguments: UpgradeArguments, coordinator: Coordinator) -> UpgradeRecord:
    """Return the record of the upgrade. It continues that of an earlier attempt at the same version."""
    record = coordinator.records.require_cluster()
    batches = rollout.batches(arguments, coordinator)
    control_planes = {host.name for host in coordinator.hosts.control_planes()}
    plan = UpgradeRecord(
        old=record.cluster.kubernetes_version,
        new=arguments.version,
        control_planes=tuple(batch[0] for batch in batches if batch[0] in control_planes),
        workers=tuple(batch for batch in batches if batch[0] not in control_planes),
        skipped=arguments.skipped,
    )
    previous = record.upgrade
    if previous is None or previous.new != arguments.version:
        return plan
    plan = msgspec.structs.replace(plan, old=previous.old, adopted=previous.adopted)
    if previous.done:
        # That upgrade skipped hosts, or was rolled back. This one needs a snapshot of its own.
        return plan
    return msgspec.structs.replace(plan, snapshot=previous.snapshot)


def planned_etcd(arguments: UpgradeArguments, coordinator: Coordinator) -> str:
    """Return UpgradeArguments.planned_etcd: the minor version of the etcd in the target bundle.

    The arguments keep their value, which may be empty, if it is set already, in a rollback, or without the bundle.
    """
    if arguments.planned_etcd or arguments.rollback:
        return arguments.planned_etcd
    if not coordinator.bundles.has(str(parse(arguments.version))):
        return arguments.planned_etcd
    return minor_of(coordinator.bundles.get(arguments.version).etcd_version)


def resolve(arguments: UpgradeArguments, coordinator: Coordinator) -> UpgradeArguments:
    resolved = rollout.resolve(arguments, coordinator)
    return msgspec.structs.replace(resolved, planned_etcd=planned_etcd(arguments, coordinator))


def replan(arguments: UpgradeArguments, coordinator: Coordinator) -> UpgradeArguments:
    """Follow joins and removals. A scheduled upgrade also follows a corrected cluster.yaml."""
    if arguments.drain.scheduled:
        arguments = unattended.with_consent(arguments, coordinator.records.require_cluster().cluster)
    return rollout.replan(arguments, coordinator)


def check_rollout(arguments: UpgradeArguments, coordinator: Coordinator) -> None:
    """Check the rollout options of an upgrade. Raises InvalidInput unless it includes every host."""
    members = [host.name for host in coordinator.hosts.members()]
    if sorted(members) != sorted(arguments.hosts):
        raise InvalidInput(f"an upgrade must include all hosts: {format_names(members, 20)}", "list each host once")
    rollout.check(arguments, coordinator)


def check(
    arguments: UpgradeArguments,
    coordinator: Coordinator,
    settings: Cluster | None = None,
    etcd_bundle: str | None = None,
) -> None:
    """Raise Refused if the cluster cannot be upgraded to the version, and InvalidInput for invalid arguments.

    If earlier steps of a plan change the cluster, pass the `settings` that it will have by then, and the version of the
    bundle that its etcd will come from.
    """
    record = coordinator.records.require_bootstrapped_cluster()
    target = parse(arguments.version)
    check_rollout(arguments, coordinator)
    if arguments.rollback:
        rollback.check(arguments, coordinator)
        return

    unfinished = _unfinished_upgrade(record)
    if unfinished is not None and unfinished.new != arguments.version:
        raise Refused(
            f"the upgrade to {unfinished.new} is not finished",
            f"run `kfctl upgrade apply {unfinished.new}` or `kfctl upgrade rollback` first",
        )
    members = coordinator.hosts.members()
    if unfinished is None and all(version_of(record, host) == arguments.version for host in members):
        raise Refused(f"the cluster already runs {arguments.version}", "run `kfctl upgrade plan` to list upgrades")

    kubelet_versions = [(host.name, parse(version_of(record, host))) for host in members]
    if blocker := upgrades.blocker(parse(record.cluster.kubernetes_version), target, kubelet_versions):
        is_previous = record.upgrade is not None and record.upgrade.old == arguments.version
        hint = "run `kfctl upgrade rollback` instead" if is_previous else "run `kfctl upgrade plan` to list upgrades"
        raise Refused(f"cannot upgrade to {arguments.version}: {blocker}", hint)

    feature.check(coordinator, arguments)
    check_bundle(arguments, coordinator, settings=settings, etcd_bundle=etcd_bundle)
    # Once the upgrade has begun, each host's own preflight checks its container runtime.
    if unfinished is None:
        runtimes.require_for_upgrade(coordinator, arguments, settings)


def _unfinished_upgrade(record: ClusterRecord) -> UpgradeRecord | None:
    """Return the upgrade or rollback that has begun and not completed, if any."""
    if record.upgrade is None or record.upgrade.done:
        return None
    return record.upgrade


def check_bundle(
    arguments: UpgradeArguments,
    coordinator: Coordinator,
    old_version: str | None = None,
    settings: Cluster | None = None,
    etcd_bundle: str | None = None,
) -> None:
    """Raise Refused if the target bundle is unsigned or incomplete, or cannot run with the cluster's etcd or settings.

    The last three arguments describe the cluster after the earlier steps of a plan: its Kubernetes version, its
    settings, and the bundle that its etcd comes from. None stands for the present value.
    """
    version = arguments.version
    bundles = coordinator.bundles
    record = coordinator.records.require_cluster()
    cluster = settings or record.cluster
    bundles.require_signed(version, cluster.trusted_keys)
    for host in coordinator.hosts.members():
        bundles.get(version).require_architecture(host.name, host.facts.architecture)

    etcd = _etcd_versions(arguments, coordinator, old_version=old_version, etcd_bundle=etcd_bundle)
    version_overrides.require_etcd_flags(cluster, etcd.after)
    if blocker := version_overrides.etcd_blocker(etcd.before, etcd.after):
        hint = f"run `kfctl upgrade plan {version}` to see the steps that etcd needs"
        raise Refused(f"cannot upgrade to {version}: {blocker}", hint)
    # This raises if a binary of the bundle rejects the cluster's flags.
    _probe_removed_gates(coordinator, version, cluster)

    artifacts = bundles.artifacts(version)
    available = {artifact.name for artifact in artifacts}
    missing = [name for name in NEEDED if name not in available]
    if missing:
        raise Refused(
            f"bundle {version} is missing {', '.join(missing)}",
            "recreate it with `kfctl bundle create`, then run `kfctl bundle add DIRECTORY`",
        )
    require_systemd_binaries(coordinator, cluster, version)
    require_images(in_version(cluster, version), artifacts)
    addon_names = [addon.name for addon in record.cluster.all_addons]
    bundles.require_addons(version, record.cluster.kubernetes_version, addon_names)


class _EtcdVersions(NamedTuple):
    before: str
    after: str


def _etcd_versions(
    arguments: UpgradeArguments,
    coordinator: Coordinator,
    *,
    old_version: str | None = None,
    etcd_bundle: str | None = None,
) -> _EtcdVersions:
    """Return the versions of etcd before and after an upgrade. An external etcd does not change.

    Before it, etcd comes from `etcd_bundle` if that is given. Otherwise it is the etcd that the cluster has at
    Kubernetes version `old_version`, by default the present one.
    """
    record = coordinator.records.require_cluster()
    bundle_before = etcd_bundle
    if not bundle_before:
        version_before = old_version or record.cluster.kubernetes_version
        bundle_before = _bundle_with_newer_etcd(coordinator, version_before, record.overrides.get("etcd"))
    if record.cluster.external_etcd:
        bundle_after = bundle_before
    else:
        bundle_after = _bundle_with_newer_etcd(coordinator, arguments.version, bundle_before)
    return _EtcdVersions(
        before=coordinator.bundles.get(bundle_before).etcd_version,
        after=coordinator.bundles.get(bundle_after).etcd_version,
    )


def _bundle_with_newer_etcd(coordinator: Coordinator, version: str, alternative: str | None) -> str:
    """Return the version of the bundle `alternative` if there is one and its etcd is newer, and else `version`."""
    overrides = {"etcd": alternative} if alternative else {}
    return version_overrides.source(coordinator.bundles, version, overrides, "etcd")


def _etcd_bundle_after(coordinator: Coordinator, version: str) -> str:
    """Return the bundle that provides etcd after an upgrade to `version`, which never downgrades it."""
    record = coordinator.records.require_cluster()
    current = _bundle_with_newer_etcd(coordinator, record.cluster.kubernetes_version, record.overrides.get("etcd"))
    if record.cluster.external_etcd:
        return version
    return _bundle_with_newer_etcd(coordinator, version, current)


def _keep_newer_etcd(coordinator: Coordinator, version: str) -> None:
    """Add a version override if the cluster runs a newer etcd than that of bundle `version`."""
    overrides = coordinator.records.require_cluster().overrides
    etcd_bundle = _etcd_bundle_after(coordinator, version)
    needs_no_override = etcd_bundle == version
    is_already_overridden = etcd_bundle == overrides.get("etcd")
    if needs_no_override or is_already_overridden:
        return
    coordinator.publisher.update_cluster(overrides={**overrides, "etcd": etcd_bundle})
    for host in coordinator.records.hosts():
        if host.role == CONTROL_PLANE:
            # A host may already have an override with an even newer etcd.
            bundle_of_host = _bundle_with_newer_etcd(coordinator, etcd_bundle, host.overrides.get("etcd"))
            coordinator.publisher.update_host(host.name, overrides={**host.overrides, "etcd": bundle_of_host})


def _probe_removed_gates(coordinator: Coordinator, version: str, settings: Cluster) -> dict[str, int]:
    """Run the binaries of `version` with these settings, to find the feature gates that they no longer know.

    Return ClusterRecord.removed_gates for that version: feature gate → the minor version that removed it.
    Raises like `try_flags` if a binary rejects any other setting.
    """
    record = coordinator.records.require_cluster()
    minor = parse(version).minor
    etcd_bundle = _etcd_bundle_after(coordinator, version)
    kubelet_settings = (host.kubelet for host in coordinator.hosts.members())
    cluster = in_version(settings, version, record.removed_gates)
    unknown_gates = try_flags(cluster, coordinator.bundles, etcd_bundle, coordinator.pki.stored_file, kubelet_settings)

    # A gate that is recorded for the present minor version would change the settings of running hosts.
    is_newer_minor = minor > parse(record.cluster.kubernetes_version).minor
    newly_removed = dict.fromkeys(sorted(unknown_gates), minor) if is_newer_minor else {}
    return newly_removed | record.removed_gates


def omissions(coordinator: Coordinator, version: str, settings: Cluster) -> list[str]:
    """Return a warning about the settings that `version` has removed, if there are any."""
    gates = _probe_removed_gates(coordinator, version, settings)
    variants = [settings]
    for host in coordinator.hosts.members():
        if host.kubelet.fields or host.kubelet.flags:
            variants.append(for_host(settings, host.kubelet))

    unsupported: list[str] = []
    for variant in variants:
        unsupported += unknown(variant, version, gates)
    if not unsupported:
        return []
    names = ", ".join(dict.fromkeys(unsupported))
    return [f"{version} does not support {names}, which will be omitted"]


def warnings(arguments: UpgradeArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Return the warnings to show before the operator confirms."""
    if arguments.rollback:
        return ()
    record = coordinator.records.require_cluster()
    # The functions that are called here return no text if they have no warning.
    messages = [
        upgrades.untested_version_warning(parse(arguments.version)),
        outdated.warning("Kubernetes", arguments.version),
        *runtimes.support_warnings(coordinator, arguments.version),
        *first_lines(list(_unreachable_warnings(arguments, coordinator))),
    ]
    etcd = _etcd_versions(arguments, coordinator)
    messages.append(version_overrides.etcd_warning(etcd.before, etcd.after))
    if not record.cluster.external_etcd:
        messages.append(outdated.warning("etcd", etcd.after))
    # After `check`, a flag is refused only in a plan, in which an earlier step corrects it.
    with contextlib.suppress(Refused):
        messages += omissions(coordinator, arguments.version, record.cluster)
    if len(coordinator.hosts.members()) == 1:
        messages.append(
            "the cluster has only one node, which is not drained: the new kubelet may restart its containers"
        )
    messages += downtime_warning(coordinator)
    return tuple(message for message in messages if message)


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
    losses_or_preflight: Sequence[str | Loss]
    if arguments.rollback:
        losses_or_preflight = rollback.losses(coordinator)
    else:
        losses_or_preflight = await preflight_warnings(coordinator, arguments.version, arguments.ignored_checks)

    resolved = rollout.resolve(arguments, coordinator)
    drain = _planned_drain(resolved, coordinator)
    incompatibilities, refused_writes, helm_releases, drain_blockers = await asyncio.gather(
        check_compatibility(coordinator, arguments.version),
        writes.plan_warnings(coordinator, _planned_writes(resolved, coordinator), is_repair=arguments.rollback),
        helm_owners.warnings(coordinator.kubernetes(), _planned_core_components(resolved, coordinator)),
        feature.blockers(coordinator, drain),
    )
    return (*losses_or_preflight, *incompatibilities, *refused_writes, *helm_releases, *drain_blockers)


def _planned_drain(arguments: UpgradeArguments, coordinator: Coordinator) -> hooks.PlannedDrain:
    """Return the drains of an upgrade or a rollback whose arguments are resolved."""
    hosts = _hosts_to_change(arguments, coordinator)
    if arguments.rollback:
        # A rollback goes in reverse, and nothing that the upgrade has broken holds it up.
        settings = arguments.drain.for_repair()
        return hooks.PlannedDrain(hosts[::-1], settings, maintenance=True, options=arguments, is_rollback=True)
    return hooks.PlannedDrain(hosts, arguments.drain, maintenance=True, kind=OPERATION_TYPE.name, options=arguments)


def begin(arguments: UpgradeArguments, coordinator: Coordinator) -> None:
    """Record the plan of the upgrade, and the version that each host runs now."""
    if arguments.rollback:
        rollback.begin(arguments, coordinator)
        return
    record = coordinator.records.require_cluster()
    # An upgrade that continues an unfinished one is still compared with the cluster's health before that.
    health_baseline = record.health_baseline if _unfinished_upgrade(record) else None
    plan = make_plan(arguments, coordinator)
    removed_gates = _probe_removed_gates(coordinator, arguments.version, record.cluster)
    coordinator.publisher.update_cluster(upgrade=plan, health_baseline=health_baseline, removed_gates=removed_gates)
    _keep_newer_etcd(coordinator, arguments.version)
    _drop_stale_overrides(coordinator, plan)

    for host in coordinator.hosts.members():
        # Record each host's version, because the cluster's version changes before the workers are upgraded.
        coordinator.publisher.update_host(host.name, version=version_of(record, host))
        if host.node_upgrade and host.node_upgrade.version != arguments.version:
            # This state was left by an earlier upgrade that skipped the host.
            coordinator.publisher.update_host(host.name, version=instructed_version(record, host), node_upgrade=None)


def _drop_stale_overrides(coordinator: Coordinator, plan: UpgradeRecord) -> None:
    """Drop the version overrides that apply neither before nor after an upgrade, so that their bundles can be deleted.

    This changes no spec. It cannot happen earlier, because a rollback of the previous upgrade would need them.
    """
    record = coordinator.records.require_cluster()
    bundles = coordinator.bundles
    versions = {plan.old, plan.new, record.cluster.kubernetes_version}
    coordinator.publisher.update_cluster(overrides=version_overrides.without_stale(bundles, versions, record.overrides))
    for host in coordinator.records.hosts():
        host_versions = versions | {version_of(record, host), instructed_version(record, host)}
        overrides = version_overrides.without_stale(bundles, host_versions, host.overrides)
        coordinator.publisher.update_host(host.name, overrides=overrides)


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
        coordinator.publisher.update_host(host.name, version=version_to_store(record, host.version), node_upgrade=None)


def preempts(arguments: UpgradeArguments, running: OperationRecord, coordinator: Coordinator) -> bool:
    """Return whether this is a rollback and `running` is an upgrade."""
    return arguments.rollback and running.state.kind == OPERATION_TYPE.name and not running.arguments.get("rollback")


def ended(coordinator: Coordinator) -> None:
    """Remove what only a running upgrade needs from the coordinator state."""
    rollout.ended(coordinator)
    end_smoke_tests(coordinator)
    coordinator.timers.reset(*COMPLETION_TIMER)
    # Hosts are left only if the upgrade was aborted during its last phase.
    if names := left_in_upgrade(coordinator):
        with coordinator.publisher.transaction():
            for name in names:
                leave_upgrade(coordinator, name)


OPERATION_TYPE: OperationType[UpgradeArguments] = rollout.operation_type(
    OperationType(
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
        replanning=Replanning(replan=replan, follows_joins=True),
        precedence=Precedence(preempts=preempts),
    )
)
