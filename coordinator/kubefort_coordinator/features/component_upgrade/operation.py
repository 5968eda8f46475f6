"""The operation that upgrades only etcd, the kubelet or containerd, with the rollout and health gates of an upgrade."""

from __future__ import annotations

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

from kubefort_coordinator.core import feature, hooks, rollout
from kubefort_coordinator.core.artifacts.flag_names import try_flags
from kubefort_coordinator.core.checks import etcd_members, health_gates, host_health, runtimes
from kubefort_coordinator.core.checks.host_health import health_blocker, stability_blocker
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
from kubefort_coordinator.core.operations.upgrade.cluster import check_rollout, planned_etcd
from kubefort_coordinator.core.operations.upgrade.cluster_phases import before_etcd
from kubefort_coordinator.core.operations.upgrade.smoke_test_phases import TryArtifacts, end_smoke_tests
from kubefort_coordinator.core.phases import writes
from kubefort_coordinator.core.phases.change import ChangeHosts
from kubefort_coordinator.core.phases.cordon import return_to_service
from kubefort_coordinator.core.phases.drain import vacate
from kubefort_coordinator.core.phases.shift_traffic import downtime_warning
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import HealthBaseline, HostRecord
from kubefort_coordinator.features.backups.phases import SaveSnapshot, replication_phases
from kubefort_coordinator.features.backups.retention import BEFORE_UPGRADE
from kubefort_coordinator.features.reconfigure import restart


def phases(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    component = arguments.component
    version = arguments.version
    requested_at = coordinator.records.require_cluster().restarts.get(component, "")
    ahead = _ahead(arguments, coordinator)
    settings = arguments.drain.for_repair(is_repair=bool(ahead))

    def step(batch: rollout.Batch) -> list[Phase]:
        if component == "etcd" and not coordinator.publisher.spec(batch[0]).is_control_plane:
            return []
        return [UpgradeComponent("", component, version, requested_at, settings, hosts=batch)]

    if ahead:  # a repair, so the cluster need not be healthy
        order = [(host,) for host in ahead]
        drains = component != "etcd"
        return rollout.phases(
            arguments, coordinator, step, order=order, restarts=[component], drains=drains, is_rollback=True
        )
    bundled = is_override(component, version)
    before: list[Phase] = [TryArtifacts("", version, component, arguments.ignored_checks)] if bundled else []
    if component == "etcd":
        before += (SaveSnapshot(series=BEFORE_UPGRADE), *replication_phases(coordinator))
        before += before_etcd(*_etcd(arguments, coordinator))
    else:
        before.insert(0, writes.TryWrites(drained=partial(_drained, arguments, coordinator), settings=settings))
    after = [RecordComponent(component=component, version=version)] if bundled else []
    return rollout.phases(
        arguments,
        coordinator,
        step,
        restarts=[component],
        drains=component != "etcd",
        require_healthy=True,
        before=before,
        after=after,
    )


def _ahead(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> list[str]:
    """Return the hosts to roll back after a stopped upgrade, if the requested version is the cluster's current one."""
    record = coordinator.records.require_cluster()
    component = arguments.component
    own = record.cluster.kubernetes_version
    if arguments.version != record.overrides.get(component, own):
        return []
    ahead = [
        host.name for host in coordinator.hosts.members() if host.overrides.get(component, own) != arguments.version
    ]
    ahead = [name for name in ahead if component != "etcd" or coordinator.publisher.spec(name).is_control_plane]
    return sorted(ahead, key=lambda name: not health_blocker(coordinator, name))


def resolve(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> ComponentUpgradeArguments:
    etcd = planned_etcd(arguments, coordinator) if arguments.component == "etcd" else ""
    return replace(rollout.resolve(arguments, coordinator), planned_etcd=etcd)


def require_planned_etcd(arguments: UpgradeArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the bundle now has a later minor version of etcd than the operator has agreed to."""
    if not arguments.planned_etcd or coordinator.records.require_cluster().cluster.external_etcd:
        return
    found = coordinator.bundles.get(arguments.version).etcd_version
    if version_overrides.etcd_sort_key(found)[:2] > version_overrides.etcd_sort_key(arguments.planned_etcd):
        only = " --component etcd" if isinstance(arguments, ComponentUpgradeArguments) else ""
        raise Refused(
            f"cannot continue the upgrade: it was planned with etcd {arguments.planned_etcd}, but bundle "
            f"{arguments.version} now has etcd {found}",
            f"run `kfctl upgrade apply {arguments.version}{only}` to see and confirm the steps of etcd",
        )


def check(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the component cannot be upgraded to the version, and InvalidInput for invalid arguments."""
    record = coordinator.records.require_bootstrapped_cluster()
    version = arguments.version
    check_rollout(arguments, coordinator)
    if arguments.skipped and arguments.component != "etcd":  # only workers can be skipped
        raise Refused(
            f"cannot skip {', '.join(arguments.skipped)} in a component upgrade",
            "bring the host back online, or remove it with `kfctl node remove`",
        )
    if record.upgrade is not None and not record.upgrade.done:
        raise Refused(f"the upgrade to {record.upgrade.new} is not finished", "run `kfctl upgrade status`")
    if arguments.component == "containerd":
        _check_containerd(arguments, coordinator)
    if not is_override(arguments.component, version):
        return
    own = record.cluster.kubernetes_version
    component = arguments.component
    coordinator.bundles.require_signed(str(parse(version)), () if version == own else record.cluster.trusted_keys)
    if version_overrides.source(coordinator.bundles, own, {component: version}, component) != version:
        rule = (
            f"a newer {component}"
            if component != "kubelet"
            else "a newer patch release of the API servers' minor version"
        )
        raise Refused(
            f"cannot use {component} from bundle {version} in a {own} cluster (expected {rule})",
            "run `kfctl bundle list` to list the bundles",
        )
    if component == "etcd":
        coordinator.records.require_stacked_etcd()
        require_planned_etcd(arguments, coordinator)
        old, new = _etcd(arguments, coordinator)
        is_return = bool(_ahead(arguments, coordinator)) and etcd_members.can_return_to(coordinator, new)
        if not is_return and (blocker := version_overrides.etcd_blocker(old, new)):
            raise Refused(blocker, "run `kfctl bundle list` to see the etcd version of each bundle")
        check_etcd_bundle(coordinator, version, record.cluster)


def check_etcd_bundle(coordinator: Coordinator, version: str, cluster: Cluster) -> None:
    """Raise Refused if the members cannot run the etcd of bundle `version` with these settings."""
    bundles = coordinator.bundles
    own = cluster.kubernetes_version
    bundles.require_signed(version, () if version == own else cluster.trusted_keys)
    version_overrides.require_etcd_flags(cluster, bundles.get(version).etcd_version)
    try_flags(
        Cluster(own, components={"etcd": cluster.component("etcd")}), bundles, version, coordinator.pki.stored_file
    )
    bundles.restore_tool(version)
    if not any((artifact.kind, artifact.name) == ("image", "etcd") for artifact in bundles.artifacts(version)):
        raise Refused(f"bundle {version} has no image of etcd", "recreate it with `kfctl bundle create`, and add it")
    if any(run_modes(cluster, host)["etcd"] == "systemd" for host in coordinator.hosts.control_planes()):
        bundles.require_binaries(version, ["etcd"])


def _check_containerd(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> None:
    version = arguments.version
    bundled = runtimes.is_bundle_version(arguments.version)
    if not bundled and not PACKAGE_VERSION.fullmatch(version):
        raise InvalidInput(f"invalid package version {version!r}", "use a version such as 1.7.27-1")
    if not any(runtimes.is_affected(coordinator, name, version) for name in arguments.hosts):
        raise Refused(
            f"no host uses containerd from a {'bundle' if bundled else 'package'}",
            "specify a package version, such as 1.7.27-1" if bundled else "specify a version from `kfctl bundle list`",
        )
    kubernetes = parse(coordinator.records.require_cluster().cluster.kubernetes_version)
    target = version_of("containerd", coordinator.bundles.artifacts(version)) if bundled else version.split(":")[-1]
    if required := unmet_requirement(kubernetes, target):
        raise Refused(f"cannot use containerd {target} with Kubernetes {kubernetes}", f"use containerd {required}")


def _etcd(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> tuple[str, str]:
    """Return the current and target etcd versions. The oldest member determines the storage format."""
    bundles = coordinator.bundles
    own = coordinator.records.require_cluster().cluster.kubernetes_version
    members = (
        version_overrides.etcd_version(bundles, own, host.overrides) for host in coordinator.hosts.control_planes()
    )
    return min(members, key=version_overrides.etcd_sort_key), bundles.get(arguments.version).etcd_version


def warnings(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> tuple[str, ...]:
    if arguments.component == "containerd":
        others = [name for name in arguments.hosts if not runtimes.is_affected(coordinator, name, arguments.version)]
        source = "a package" if runtimes.is_bundle_version(arguments.version) else "a bundle"
        return (f"{format_names(others)}: containerd is from {source}, and is not upgraded",) if others else ()
    if arguments.component != "etcd":
        return ()
    found = [version_overrides.etcd_warning(*_etcd(arguments, coordinator))]
    return (*filter(None, found), *downtime_warning(coordinator))


def _drained(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> list[str]:
    """Return the hosts that an upgrade of the kubelet or of containerd has yet to drain, in order."""
    names = []
    for name in arguments.hosts:
        if coordinator.records.require_host(name).overrides.get(arguments.component) == arguments.version:
            continue
        if arguments.component != "containerd" or runtimes.is_affected(coordinator, name, arguments.version):
            names.append(name)
    return names


async def live_warnings(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> tuple[str | Loss, ...]:
    component = arguments.component
    version = arguments.version
    ahead = _ahead(arguments, coordinator)
    resolved = rollout.resolve(arguments, coordinator)
    planned = [name for batch in rollout.batches(resolved, coordinator) for name in batch]
    hosts = [] if component == "etcd" else ahead or planned
    drained = (name for name in hosts if component != "containerd" or runtimes.is_affected(coordinator, name, version))
    settings = arguments.drain.for_repair(is_repair=bool(ahead))
    kind = None if ahead else OPERATION_TYPE.name  # nothing that the upgrade has broken holds its rollback
    drain = hooks.PlannedDrain(
        tuple(drained), settings, maintenance=True, kind=kind, options=resolved, is_rollback=bool(ahead)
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
    named = arguments.component != "kubelet" and is_override(arguments.component, arguments.version)
    source = "the version in bundle " if named else ""
    return f"Upgrade {arguments.component} to {source}{arguments.version}"


OPERATION_TYPE: OperationType[ComponentUpgradeArguments] = OperationType(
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


def is_override(component: str, version: str) -> bool:
    """Return whether the component comes from the bundle `version`, and not from a package of that version."""
    return component != "containerd" or runtimes.is_bundle_version(version)


@dataclass(frozen=True)
class UpgradeComponent(ChangeHosts):
    """Upgrade the component on all `hosts` at once. Drain first, except for etcd. `requested_at` names the restart."""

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
        overrides = {self.component: self.version} if is_override(self.component, self.version) else {}
        # Two requests can have the same time, so that decides only for a package.
        is_requested = not overrides and host.restarts.get(self.component) == self.requested_at
        if is_requested or host.overrides.get(self.component) == self.version:
            return {}
        if self._is_unaffected(coordinator, host.name):
            return {"overrides": {**host.overrides, **overrides}} if overrides else {}
        restarts = {**host.restarts, self.component: self.requested_at}
        return {"overrides": {**host.overrides, **overrides}, "restarts": restarts, "containerd": ""}

    def _is_unaffected(self, coordinator: Coordinator, name: str) -> bool:
        return self.component == "containerd" and not runtimes.is_affected(coordinator, name, self.version)

    async def health_blocker(self, coordinator: Coordinator, name: str) -> str | None:
        version = running_version(coordinator.records.require_cluster(), coordinator.records.require_host(name))
        return await stability_blocker(coordinator, name, version)

    async def finish(self, coordinator: Coordinator, name: str) -> str | None:
        return await return_to_service(coordinator, name)

    def revert_blocker(self, coordinator: Coordinator, host: HostRecord) -> str:
        if not is_override(self.component, self.version):
            return f"the package manager has replaced {self.component}"
        if self.component != "etcd":
            return ""
        record = coordinator.records.require_cluster()
        bundles = coordinator.bundles
        old = version_overrides.etcd_version(bundles, record.cluster.kubernetes_version, record.overrides)
        new = bundles.get(self.version).etcd_version
        return version_overrides.etcd_revert_blocker(old, new, etcd_members.failure(coordinator, host.name)) or ""

    def hint(self, coordinator: Coordinator) -> str:
        record = coordinator.records.require_cluster()
        bundle = record.overrides.get(self.component, record.cluster.kubernetes_version)
        old = bundle if is_override(self.component, self.version) else "VERSION"
        return f"to roll every host back, run `kfctl upgrade apply --component {self.component} {old}`"

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str | None:
        coordinator.hosts.require_unpaused(host.name)
        if self._is_unaffected(coordinator, host.name):
            return None
        if self.component == "etcd":
            return await host_health.stop_blocker(coordinator, host.name, "etcd")
        if not host.containerd:
            wait = await vacate(coordinator, host.name, self.settings)
            # etcd keeps running, so do not transfer its leadership, which could fail a write.
            if not wait and host.etcd is not None:
                wait = await health_gates.etcd_blocker(coordinator, HealthBaseline())
            if wait or is_override(self.component, self.version):
                return wait
        coordinator.publisher.update_host(host.name, containerd=self.version)
        wait = host_health.not_converged(coordinator, host.name)
        status = coordinator.sessions.session(host.name).status
        failures = status.pending_with(PACKAGE_INSTALL_FAILED) if status else ()
        if failures and status and status.observed_generation == coordinator.publisher.spec(host.name).generation:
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
