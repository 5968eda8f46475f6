"""etcd, kubelet or containerd alone go to another version, with the turns and gates of an upgrade."""

from __future__ import annotations

import re

from kubefort.errors import InvalidInput, Refused
from kubefort.model.operation import ComponentUpgradeArguments, GateSettings
from kubefort.model.versions import parse

from kubefort_coordinator.cluster import vip
from kubefort_coordinator.cluster.host_health import healthy
from kubefort_coordinator.cluster.rollout_order import in_journalled_order
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired import version_overrides
from kubefort_coordinator.desired.render import run_modes
from kubefort_coordinator.engine.operation import Kind
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.reconfigure import restart
from kubefort_coordinator.operations.upgrade import plan as turns
from kubefort_coordinator.operations.upgrade.cluster_phases import CheckCluster
from kubefort_coordinator.operations.upgrade.component_phases import RecordComponent, UpgradeComponent
from kubefort_coordinator.operations.upgrade.etcd_phases import before_etcd
from kubefort_coordinator.operations.upgrade.health_gate import HealthGate
from kubefort_coordinator.phases.shift_traffic import downtime_warning
from kubefort_coordinator.phases.snapshots import SaveSnapshot, replication_phases


def phases(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    component, version, plan = arguments.component, arguments.version, turns.make_plan(arguments, coordinator)
    asked = coordinator.records.require_cluster().restarts.get(component, "")
    *gates, last = turns.gates(arguments, plan)
    planes = in_journalled_order(plan.control_planes, arguments.hosts)
    workers = () if component == "etcd" else zip(plan.workers, gates, strict=True)

    def turn(hosts: tuple[str, ...], gate: GateSettings) -> tuple[Phase, ...]:
        return (
            HealthGate(turns.single_host(hosts), hosts, settings=gate),
            *restart.traffic_shift_phases(coordinator, hosts[0], [component]),
            UpgradeComponent(turns.single_host(hosts), hosts, component, version, asked, arguments.drain),
        )

    if ahead := _ahead(arguments, coordinator):  # no gate before a turn: the first host may be the one that is not well
        return tuple(phase for host in ahead for phase in (*turn((host,), last)[1:], HealthGate(settings=last)))
    return (
        CheckCluster(),
        *(
            (SaveSnapshot(), *replication_phases(coordinator), *before_etcd(*_etcd(arguments, coordinator)))
            if component == "etcd"
            else ()
        ),
        *(phase for host in planes for phase in turn((host,), arguments.gate)),
        *(phase for batch, gate in workers for phase in turn(batch, gate)),
        *((RecordComponent(component=component, version=version),) if component in version_overrides.PARTS else ()),
        HealthGate(settings=last),
    )


def _ahead(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> list[str]:
    """Where the version is the one that the cluster has: the hosts that go back to it from an upgrade that stopped."""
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
    """Raises Refused where the component may not go there, InvalidInput where the arguments make no sense."""
    record, version = coordinator.records.require_bootstrapped_cluster(), arguments.version
    turns.check(arguments, coordinator)
    if arguments.skipped:
        raise Refused(f"{', '.join(arguments.skipped)} cannot be left out here", "switch it on again, or remove it")
    coordinator.hosts.require_unpaused(*arguments.hosts)
    if record.upgrade is not None and not record.upgrade.done:
        raise Refused(f"the upgrade to {record.upgrade.new} is not finished", "see `kfctl upgrade status`")
    if arguments.component == "containerd":
        if not re.fullmatch(r"[0-9][0-9A-Za-z.+~:_-]*", version):
            raise InvalidInput(f"{version!r} is no version of a package", "write it like 1.7.27-1")
        return
    own, component = record.cluster.kubernetes_version, arguments.component
    coordinator.bundles.get(str(parse(version)))
    if version_overrides.source(coordinator.bundles, own, {component: version}, component) != version:
        rule = "a newer one" if component == "etcd" else "a newer patch release of the API servers' minor"
        raise Refused(
            f"the {component} of {version} cannot follow that of {own}: only {rule} can", "see `kfctl bundle list`"
        )
    if component == "etcd":
        coordinator.records.require_stacked_etcd()
        if blocker := version_overrides.etcd_blocker(*_etcd(arguments, coordinator)):
            raise Refused(blocker, "`kfctl bundle list` says which etcd each bundle has")
        coordinator.bundles.restore_tool(version)
        if any(run_modes(record.cluster, host)["etcd"] == "systemd" for host in coordinator.hosts.control_planes()):
            coordinator.bundles.require_binaries(version, ["etcd"])


def _etcd(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> tuple[str, str]:
    """From which version to which etcd goes. It stores its data for its oldest member."""
    bundles, own = coordinator.bundles, coordinator.records.require_cluster().cluster.kubernetes_version
    members = (
        version_overrides.etcd_version(bundles, own, host.overrides) for host in coordinator.hosts.control_planes()
    )
    return min(members, key=version_overrides.etcd_sort_key), bundles.get(arguments.version).etcd_version


def warnings(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> tuple[str, ...]:
    if arguments.component != "etcd":
        return ()
    found = [version_overrides.etcd_warning(*_etcd(arguments, coordinator))]
    return (*filter(None, found), *downtime_warning(coordinator))


def begin(arguments: ComponentUpgradeArguments, coordinator: Coordinator) -> None:
    coordinator.publisher.update_cluster(health_baseline=None)
    restart.request_restart(coordinator, arguments.component)


def ended(coordinator: Coordinator) -> None:
    """No host goes on trying to install a package."""
    vip.clear_preferences(coordinator)
    for host in coordinator.hosts.members():
        coordinator.publisher.update_host(host.name, containerd="")


KIND = Kind(
    name="upgrade-component",
    arguments=ComponentUpgradeArguments,
    title=lambda said: f"Upgrade {said.component} to {'that of ' if said.component == 'etcd' else ''}{said.version}",
    hosts=lambda arguments: arguments.hosts,
    phases=phases,
    resolve=turns.resolve,
    check=check,
    begin=begin,
    ended=ended,
    warnings=warnings,
)
