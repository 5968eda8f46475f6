"""The operation that upgrades only etcd, the kubelet or containerd, with the rollout and health gates of an upgrade."""

from __future__ import annotations

from kubefort.errors import InvalidInput, Refused
from kubefort.model.artifact_rules import PACKAGE_VERSION
from kubefort.model.operation import ComponentUpgradeArguments
from kubefort.model.runtimes import unmet_requirement, version_of
from kubefort.model.versions import parse

from kubefort_coordinator import rollout
from kubefort_coordinator.cluster import runtimes
from kubefort_coordinator.cluster.health.host_health import healthy
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired import version_overrides
from kubefort_coordinator.desired.render import run_modes
from kubefort_coordinator.engine.operation import OperationType
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.reconfigure import restart
from kubefort_coordinator.operations.upgrade.cluster import check_rollout
from kubefort_coordinator.operations.upgrade.component_phases import RecordComponent, UpgradeComponent, is_override
from kubefort_coordinator.operations.upgrade.etcd_phases import before_etcd
from kubefort_coordinator.operations.upgrade.smoke_test_phases import TryArtifacts, end_smoke_tests
from kubefort_coordinator.phases.shift_traffic import downtime_warning
from kubefort_coordinator.phases.snapshots import SaveSnapshot, replication_phases
from kubefort_coordinator.state.retention import BEFORE_UPGRADE
from kubefort_coordinator.util.text import format_names


def phases(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    component, version = arguments.component, arguments.version
    requested_at = coordinator.records.require_cluster().restarts.get(component, "")

    def step(batch: rollout.Batch) -> list[Phase]:
        if component == "etcd" and not coordinator.publisher.spec(batch[0]).is_control_plane:
            return []
        return [UpgradeComponent("", component, version, requested_at, arguments.drain, hosts=batch)]

    if ahead := _ahead(arguments, coordinator):  # a repair, so the cluster need not be healthy
        return rollout.phases(arguments, coordinator, step, order=[(host,) for host in ahead], restarts=[component])
    bundled = is_override(component, version)
    before: list[Phase] = [TryArtifacts("", version, component, arguments.ignored_checks)] if bundled else []
    if component == "etcd":
        before += (SaveSnapshot(series=BEFORE_UPGRADE), *replication_phases(coordinator))
        before += before_etcd(*_etcd(arguments, coordinator))
    after = [RecordComponent(component=component, version=version)] if bundled else []
    return rollout.phases(
        arguments, coordinator, step, restarts=[component], require_healthy=True, before=before, after=after
    )


def _ahead(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> list[str]:
    """Return the hosts to roll back after a stopped upgrade, if the requested version is the cluster's current one."""
    record, component = coordinator.records.require_cluster(), arguments.component
    own = record.cluster.kubernetes_version
    if arguments.version != record.overrides.get(component, own):
        return []
    ahead = [
        host.name for host in coordinator.hosts.members() if host.overrides.get(component, own) != arguments.version
    ]
    ahead = [name for name in ahead if component != "etcd" or coordinator.publisher.spec(name).is_control_plane]
    return sorted(ahead, key=lambda name: not healthy(coordinator, name))


def check(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the component cannot be upgraded to the version, and InvalidInput for invalid arguments."""
    record, version = coordinator.records.require_bootstrapped_cluster(), arguments.version
    check_rollout(arguments, coordinator)
    if arguments.skipped:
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
    own, component = record.cluster.kubernetes_version, arguments.component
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
        if blocker := version_overrides.etcd_blocker(*_etcd(arguments, coordinator)):
            raise Refused(blocker, "run `kfctl bundle list` to see the etcd version of each bundle")
        version_overrides.require_etcd_flags(record.cluster, coordinator.bundles.get(version).etcd_version)
        coordinator.bundles.restore_tool(version)
        if any(run_modes(record.cluster, host)["etcd"] == "systemd" for host in coordinator.hosts.control_planes()):
            coordinator.bundles.require_binaries(version, ["etcd"])


def _check_containerd(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> None:
    version, bundled = arguments.version, runtimes.is_bundle_version(arguments.version)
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
    bundles, own = coordinator.bundles, coordinator.records.require_cluster().cluster.kubernetes_version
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


OPERATION_TYPE = OperationType(
    name="upgrade-component",
    arguments=ComponentUpgradeArguments,
    title=title,
    hosts=lambda arguments: arguments.hosts,
    phases=phases,
    resolve=rollout.resolve,
    check=check,
    begin=begin,
    rechecks=(TryArtifacts.name,),  # the operator may have replaced the bundle
    ended=ended,
    warnings=warnings,
)
