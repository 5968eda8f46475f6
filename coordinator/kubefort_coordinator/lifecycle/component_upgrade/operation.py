"""The operation that upgrades only etcd, the kubelet or containerd, with the rollout and health gates of an upgrade."""

from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar

from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model.hosts.reasons import PACKAGE_INSTALL_FAILED
from kubefort.model.operations.operation import ComponentUpgradeArguments, DrainSettings, Loss, UpgradeArguments
from kubefort.model.releases.artifact_rules import PACKAGE_VERSION
from kubefort.model.releases.runtimes import unmet_requirement, version_of
from kubefort.model.settings.cluster import Cluster
from kubefort.model.text import format_names
from kubefort.model.versions import parse
from msgspec.structs import replace

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.artifacts.flag_names import try_flags
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired import version_overrides
from kubefort_coordinator.core.desired.render import run_modes, running_version
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import (
    Admission,
    Lifecycle,
    OperationType,
    Preview,
    Replanning,
    Resumption,
)
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import HealthBaseline, HostRecord
from kubefort_coordinator.lifecycle import rollout
from kubefort_coordinator.lifecycle.backups.phases import SaveSnapshot, replication_phases
from kubefort_coordinator.lifecycle.backups.retention import BEFORE_UPGRADE
from kubefort_coordinator.lifecycle.hosts import etcd_members, host_health, runtimes
from kubefort_coordinator.lifecycle.hosts.host_health import health_blocker, stability_blocker
from kubefort_coordinator.lifecycle.objects import writes
from kubefort_coordinator.lifecycle.reconfigure import restart
from kubefort_coordinator.lifecycle.rollout import health_gates
from kubefort_coordinator.lifecycle.rollout.change import ChangeHosts
from kubefort_coordinator.lifecycle.rollout.cordon import return_to_service
from kubefort_coordinator.lifecycle.rollout.drain import vacate
from kubefort_coordinator.lifecycle.rollout.shift_traffic import downtime_warning
from kubefort_coordinator.lifecycle.upgrade.cluster_phases import before_etcd
from kubefort_coordinator.lifecycle.upgrade.operation import check_rollout, planned_etcd
from kubefort_coordinator.lifecycle.upgrade.smoke_test_phases import TryArtifacts, end_smoke_tests


def phases(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return the phases of a rollback, host by host, or else those of an upgrade with its checks and its snapshot."""
    component = arguments.component
    version = arguments.version
    requested_at = coordinator.records.require_cluster().restarts.get(component, "")
    rollback_hosts = _hosts_to_roll_back(arguments, coordinator)
    drain_settings = arguments.drain.for_repair(is_repair=bool(rollback_hosts))
    drains = component != "etcd"

    def step(batch: rollout.Batch) -> list[Phase]:
        if component == "etcd" and not coordinator.publisher.spec(batch[0]).is_control_plane:
            return []
        return [
            UpgradeComponent(
                hosts=batch, component=component, version=version, requested_at=requested_at, settings=drain_settings
            )
        ]

    if rollback_hosts:
        # A rollback is a repair, so the cluster need not be healthy.
        order = [(host,) for host in rollback_hosts]
        return rollout.phases(
            arguments, coordinator, step, order=order, restarts=[component], drains=drains, is_rollback=True
        )

    before: list[Phase] = []
    after: list[Phase] = []
    if drains:
        hosts_to_drain = partial(_hosts_to_drain, arguments, coordinator)
        before.append(writes.TryWrites(drained=hosts_to_drain, settings=drain_settings))
    if comes_from_bundle(component, version):
        before.append(TryArtifacts(version=version, component=component, ignored=arguments.ignored_checks))
        after.append(RecordComponent(component=component, version=version))
    if component == "etcd":
        before.append(SaveSnapshot(series=BEFORE_UPGRADE))
        before += replication_phases(coordinator)
        old_etcd, new_etcd = _old_and_new_etcd(arguments, coordinator)
        before += before_etcd(old_etcd, new_etcd)
    return rollout.phases(
        arguments,
        coordinator,
        step,
        restarts=[component],
        drains=drains,
        require_healthy=True,
        before=before,
        after=after,
    )


def _hosts_to_roll_back(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> list[str]:
    """Return the hosts that a stopped upgrade has changed, unhealthy ones first, or none if this is not a rollback.

    A request is a rollback if it names the bundle from which the cluster as a whole still takes the component.
    """
    record = coordinator.records.require_cluster()
    component = arguments.component
    default_bundle = record.cluster.kubernetes_version
    if arguments.version != record.overrides.get(component, default_bundle):
        return []
    names = []
    for host in coordinator.hosts.members():
        is_unchanged = host.overrides.get(component, default_bundle) == arguments.version
        if is_unchanged:
            continue
        runs_component = component != "etcd" or coordinator.publisher.spec(host.name).is_control_plane
        if runs_component:
            names.append(host.name)
    unhealthy = [name for name in names if health_blocker(coordinator, name)]
    return unhealthy + rollout.zones_of(arguments).in_order(name for name in names if name not in unhealthy)


def resolve(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> ComponentUpgradeArguments:
    etcd = planned_etcd(arguments, coordinator) if arguments.component == "etcd" else ""
    return replace(rollout.resolve(arguments, coordinator), planned_etcd=etcd)


def require_planned_etcd(arguments: UpgradeArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the bundle now has a later minor version of etcd than the operator has agreed to."""
    if not arguments.planned_etcd or coordinator.records.require_cluster().cluster.external_etcd:
        return
    bundled_etcd = coordinator.bundles.get(arguments.version).etcd_version
    bundled_minor = version_overrides.etcd_sort_key(bundled_etcd)[:2]
    planned_minor = version_overrides.etcd_sort_key(arguments.planned_etcd)
    if bundled_minor > planned_minor:
        component_flag = " --component etcd" if isinstance(arguments, ComponentUpgradeArguments) else ""
        raise Refused(
            f"cannot continue the upgrade: it was planned with etcd {arguments.planned_etcd}, but bundle "
            f"{arguments.version} now has etcd {bundled_etcd}",
            f"run `kfctl upgrade apply {arguments.version}{component_flag}` to see and confirm the steps of etcd",
        )


def check(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the component cannot be upgraded to the version, and InvalidInput for invalid arguments."""
    record = coordinator.records.require_bootstrapped_cluster()
    check_rollout(arguments, coordinator)
    # Only workers can be skipped, and etcd is the only component that does not run on them.
    if arguments.skipped and arguments.component != "etcd":
        raise Refused(
            f"cannot skip {', '.join(arguments.skipped)} in a component upgrade",
            "bring the host back online, or remove it with `kfctl node remove`",
        )
    if record.upgrade is not None and not record.upgrade.done:
        raise Refused(f"the upgrade to {record.upgrade.new} is not finished", "run `kfctl upgrade status`")
    if arguments.component == "containerd":
        _check_containerd(arguments, coordinator)
    if comes_from_bundle(arguments.component, arguments.version):
        _check_bundle(arguments, coordinator, record.cluster)
    if arguments.component == "etcd":
        _check_etcd(arguments, coordinator, record.cluster)


def _check_bundle(arguments: ComponentUpgradeArguments, coordinator: Coordinator, cluster: Cluster) -> None:
    """Raise Refused if the bundle is not trusted, or if the cluster would not use the component from it."""
    component = arguments.component
    version = arguments.version
    current = cluster.kubernetes_version
    coordinator.bundles.require_signed(str(parse(version)), _required_signers(cluster, version))
    # Hosts take the component from the requested bundle only if it is newer than that of the cluster's own bundle.
    effective_bundle = version_overrides.source(coordinator.bundles, current, {component: version}, component)
    if effective_bundle != version:
        expected = f"a newer {component}"
        if component == "kubelet":
            expected = "a newer patch release of the API servers' minor version"
        raise Refused(
            f"cannot use {component} from bundle {version} in a {current} cluster (expected {expected})",
            "run `kfctl bundle list` to list the bundles",
        )


def _required_signers(cluster: Cluster, bundle: str) -> tuple[str, ...]:
    """Return the keys of which one must have signed a bundle. The bundle that the cluster already runs needs none."""
    return () if bundle == cluster.kubernetes_version else cluster.trusted_keys


def _check_etcd(arguments: ComponentUpgradeArguments, coordinator: Coordinator, cluster: Cluster) -> None:
    """Raise Refused if the members cannot go from their etcd version to that of the bundle."""
    coordinator.records.require_stacked_etcd()
    require_planned_etcd(arguments, coordinator)
    old, new = _old_and_new_etcd(arguments, coordinator)
    is_rollback = bool(_hosts_to_roll_back(arguments, coordinator))
    is_safe_rollback = is_rollback and etcd_members.can_return_to(coordinator, new)
    if not is_safe_rollback:
        blocker = version_overrides.etcd_blocker(old, new)
        if blocker:
            raise Refused(blocker, "run `kfctl bundle list` to see the etcd version of each bundle")
    check_etcd_bundle(coordinator, arguments.version, cluster)


def check_etcd_bundle(coordinator: Coordinator, version: str, cluster: Cluster) -> None:
    """Raise Refused if the members cannot run the etcd of bundle `version` with these settings."""
    bundles = coordinator.bundles
    bundles.require_signed(version, _required_signers(cluster, version))
    version_overrides.require_etcd_flags(cluster, bundles.get(version).etcd_version)
    only_etcd_settings = Cluster(cluster.kubernetes_version, components={"etcd": cluster.component("etcd")})
    try_flags(only_etcd_settings, bundles, version, coordinator.pki.stored_file)
    bundles.restore_tool(version)  # raises Refused if the bundle has no tool that restores a snapshot
    if not any(artifact.kind == "image" and artifact.name == "etcd" for artifact in bundles.artifacts(version)):
        raise Refused(f"bundle {version} has no image of etcd", "recreate it with `kfctl bundle create`, and add it")
    if any(run_modes(cluster, host)["etcd"] == "systemd" for host in coordinator.hosts.control_planes()):
        bundles.require_binaries(version, ["etcd"])


def _check_containerd(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput or Refused unless the version, of a bundle or of a package, suits the hosts and Kubernetes."""
    version = arguments.version
    is_bundle = runtimes.is_bundle_version(version)
    if not is_bundle and not PACKAGE_VERSION.fullmatch(version):
        raise InvalidInput(f"invalid package version {version!r}", "use a version such as 1.7.27-1")
    if not any(runtimes.is_affected(coordinator, name, version) for name in arguments.hosts):
        if is_bundle:
            raise Refused("no host uses containerd from a bundle", "specify a package version, such as 1.7.27-1")
        raise Refused("no host uses containerd from a package", "specify a version from `kfctl bundle list`")
    kubernetes = parse(coordinator.records.require_cluster().cluster.kubernetes_version)
    if is_bundle:
        target = version_of("containerd", coordinator.bundles.artifacts(version))
    else:
        target = version.split(":")[-1]  # without the package's epoch, such as "1:"
    if required := unmet_requirement(kubernetes, target):
        raise Refused(f"cannot use containerd {target} with Kubernetes {kubernetes}", f"use containerd {required}")


def _old_and_new_etcd(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> tuple[str, str]:
    """Return the current and target etcd versions. The oldest member determines the storage format."""
    bundles = coordinator.bundles
    kubernetes_version = coordinator.records.require_cluster().cluster.kubernetes_version
    member_versions = (
        version_overrides.etcd_version(bundles, kubernetes_version, host.overrides)
        for host in coordinator.hosts.control_planes()
    )
    return min(member_versions, key=version_overrides.etcd_sort_key), bundles.get(arguments.version).etcd_version


def warnings(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> tuple[str, ...]:
    lines = []
    if arguments.component == "containerd":
        unaffected = [
            name for name in arguments.hosts if not runtimes.is_affected(coordinator, name, arguments.version)
        ]
        their_source = "a package" if runtimes.is_bundle_version(arguments.version) else "a bundle"
        if unaffected:
            lines.append(f"{format_names(unaffected)}: containerd is from {their_source}, and is not upgraded")
    elif arguments.component == "etcd":
        old, new = _old_and_new_etcd(arguments, coordinator)
        if warning := version_overrides.etcd_warning(old, new):
            lines.append(warning)
        lines += downtime_warning(coordinator)
    return tuple(lines)


def _hosts_to_drain(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> list[str]:
    """Return the hosts that an upgrade of the kubelet or of containerd has yet to drain, in order."""
    names = []
    for name in arguments.hosts:
        if coordinator.records.require_host(name).overrides.get(arguments.component) == arguments.version:
            continue
        if arguments.component != "containerd" or runtimes.is_affected(coordinator, name, arguments.version):
            names.append(name)
    return names


async def live_warnings(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> tuple[str | Loss, ...]:
    """Return what will stop or delay the drains of this upgrade, and what they lose."""
    resolved = rollout.resolve(arguments, coordinator)
    rollback_hosts = _hosts_to_roll_back(resolved, coordinator)
    is_rollback = bool(rollback_hosts)
    upgrade_hosts: list[str] = []
    for batch in rollout.batches(resolved, coordinator):
        upgrade_hosts += batch

    drained = rollback_hosts if is_rollback else upgrade_hosts
    if arguments.component == "etcd":
        drained = []
    elif arguments.component == "containerd":
        drained = [name for name in drained if runtimes.is_affected(coordinator, name, arguments.version)]

    settings = arguments.drain.for_repair(is_repair=is_rollback)
    # A rollback has no kind, so that nothing that the upgrade has broken holds it up.
    kind = None if is_rollback else OPERATION_TYPE.name
    drain = hooks.PlannedDrain(
        tuple(drained), settings, maintenance=True, kind=kind, options=resolved, is_rollback=is_rollback
    )
    return await feature.blockers(coordinator, drain)


def begin(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> None:
    coordinator.publisher.update_cluster(health_baseline=None)
    restart.request_restart(coordinator, arguments.component)


def ended(coordinator: Coordinator) -> None:
    """Stop hosts from retrying the package installation, and clean up after the rollout."""
    rollout.ended(coordinator)
    end_smoke_tests(coordinator)
    for host in coordinator.hosts.members():
        coordinator.publisher.update_host(host.name, containerd="")


def title(arguments: ComponentUpgradeArguments) -> str:
    # The kubelet has the version of its bundle. etcd and containerd have versions of their own.
    if arguments.component != "kubelet" and comes_from_bundle(arguments.component, arguments.version):
        return f"Upgrade {arguments.component} to the version in bundle {arguments.version}"
    return f"Upgrade {arguments.component} to {arguments.version}"


OPERATION_TYPE: OperationType[ComponentUpgradeArguments] = rollout.operation_type(
    OperationType(
        name="upgrade-component",
        arguments=ComponentUpgradeArguments,
        title=title,
        phases=phases,
        hosts=lambda arguments: arguments.hosts,
        needs=concurrency.UPGRADE,
        admission=Admission(resolve=resolve, check=check),
        preview=Preview(warnings=warnings, live_warnings=live_warnings),
        lifecycle=Lifecycle(on_begin=begin, on_end=ended),
        # The artifacts are tried again, because the operator may have replaced the bundle.
        resumption=Resumption(repeated_phases=(TryArtifacts.name,)),
        replanning=Replanning(replan=rollout.replan, follows_joins=True),
    )
)


def comes_from_bundle(component: str, version: str) -> bool:
    """Return whether the component comes from the bundle `version`, and not from a package of that version."""
    return component != "containerd" or runtimes.is_bundle_version(version)


@dataclass(frozen=True)
class UpgradeComponent(ChangeHosts):
    """Upgrade the component on all `hosts` at once. Drain first, except for etcd.

    Attributes:
        version: The Kubernetes version of a bundle, or the version of a containerd package.
        requested_at: The time of the request. Writing it to a host's `restarts` restarts the component.
    """

    component: str = ""
    version: str = ""
    requested_at: str = ""
    settings: DrainSettings = field(default_factory=DrainSettings)
    name: ClassVar[str] = "upgrade-component"
    deadline: ClassVar[float] = 86400.0

    @property
    def title(self) -> str:
        if self.component == "etcd":
            return f"Upgrade etcd on {format_names(self.hosts)}"
        return f"Drain {format_names(self.hosts)} and upgrade {self.component} to {self.version}"

    @property
    def change_id(self) -> str:
        return f"upgrade {self.component} {self.version}"

    @property
    def stops_etcd(self) -> bool:
        return self.component == "etcd"

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        """Return the changes to the host's record that upgrade the component, or none if they have been made."""
        from_bundle = comes_from_bundle(self.component, self.version)
        has_new_bundle = host.overrides.get(self.component) == self.version
        if has_new_bundle:
            return {}
        # A package leaves no override, so the time of the restart has to tell. Two requests can have the same time.
        if not from_bundle and host.restarts.get(self.component) == self.requested_at:
            return {}

        overrides = dict(host.overrides)
        if from_bundle:
            overrides[self.component] = self.version
        if self._is_unaffected(coordinator, host.name):
            # Such a host needs no restart, and at most records the bundle.
            return {"overrides": overrides} if from_bundle else {}
        restarts = {**host.restarts, self.component: self.requested_at}
        # An empty `containerd` ends the package installation that `prepare` has requested.
        return {"overrides": overrides, "restarts": restarts, "containerd": ""}

    def _is_unaffected(self, coordinator: Coordinator, name: str) -> bool:
        """Return whether the host takes containerd from a package and the upgrade from a bundle, or the reverse."""
        return self.component == "containerd" and not runtimes.is_affected(coordinator, name, self.version)

    async def health_blocker(self, coordinator: Coordinator, name: str) -> str | None:
        version = running_version(coordinator.records.require_cluster(), coordinator.records.require_host(name))
        return await stability_blocker(coordinator, name, version)

    async def finish(self, coordinator: Coordinator, name: str) -> str | None:
        return await return_to_service(coordinator, name)

    def revert_blocker(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        if not comes_from_bundle(self.component, self.version):
            return f"the package manager has replaced {self.component}"
        if self.component != "etcd":
            return None
        record = coordinator.records.require_cluster()
        bundles = coordinator.bundles
        old = version_overrides.etcd_version(bundles, record.cluster.kubernetes_version, record.overrides)
        new = bundles.get(self.version).etcd_version
        return version_overrides.etcd_revert_blocker(old, new, etcd_members.failure(coordinator, host.name))

    def hint(self, coordinator: Coordinator) -> str:
        record = coordinator.records.require_cluster()
        bundle = record.overrides.get(self.component, record.cluster.kubernetes_version)
        old = bundle if comes_from_bundle(self.component, self.version) else "VERSION"
        return f"to roll every host back, run `kfctl upgrade apply --component {self.component} {old}`"

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        """Get the host ready for the component's restart. Return what to wait for, or None once it is ready."""
        coordinator.hosts.require_unpaused(host.name)
        if self._is_unaffected(coordinator, host.name):
            return None
        if self.component == "etcd":
            return await host_health.stop_blocker(coordinator, host.name, "etcd")
        is_installing_package = bool(host.containerd)
        if not is_installing_package:
            if wait := await self._drain(coordinator, host):
                return wait
            if comes_from_bundle(self.component, self.version):
                return None
        return self._install_package(coordinator, host)

    async def _drain(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        """Drain the host, and wait for a healthy etcd if it has a member. Return what to wait for, or None."""
        if wait := await vacate(coordinator, host.name, self.settings):
            return wait
        if host.etcd is None:
            return None
        # etcd keeps running, so do not transfer its leadership, which could fail a write.
        return await health_gates.etcd_blocker(coordinator, HealthBaseline())

    def _install_package(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        """Make the host install the containerd package. Return what to wait for, or raise KubefortError if it fails."""
        coordinator.publisher.update_host(host.name, containerd=self.version)
        wait = host_health.not_converged(coordinator, host.name)
        status = coordinator.sessions.session(host.name).status
        if status is None:
            return wait
        failures = status.pending_with(PACKAGE_INSTALL_FAILED)
        # A failure that the host reports for an older spec is not about this request.
        if failures and status.observed_generation == coordinator.publisher.spec(host.name).generation:
            hint = (
                f"run `apt-cache madison containerd` or `dnf list --showduplicates 'containerd*'` on {host.name} "
                "to list the available versions"
            )
            raise KubefortError(f"{host.name}: {failures[0].message}", hint)
        return wait


@dataclass(frozen=True)
class RecordComponent(Phase):
    """Store the version override, so that hosts that join later get it too."""

    component: str = ""
    version: str = ""
    name: ClassVar[str] = "record-component"

    @property
    def title(self) -> str:
        return f"Record that {self.component} comes from bundle {self.version}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        overrides = {**coordinator.records.require_cluster().overrides, self.component: self.version}
        with coordinator.publisher.transaction():
            coordinator.publisher.update_cluster(overrides=overrides)
            for host in coordinator.records.hosts():
                if not host.joined:  # its join waits for this operation
                    coordinator.publisher.update_host(host.name, overrides=overrides)
        return DONE
