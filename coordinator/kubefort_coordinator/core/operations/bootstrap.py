"""The bootstrap operation: create a cluster from enrolled hosts."""

from __future__ import annotations

import contextlib

import msgspec
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput, Refused, Unavailable
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS, components_of
from kubefort.model.hosts.spec import VipKeyReference
from kubefort.model.operations.operation import BootstrapArguments
from kubefort.model.settings.cluster import CONTROL_PLANE, WORKER, HostEntry
from kubefort.model.settings.removed_flags import unknown

from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.artifacts.flag_names import require_known_flags, try_flags
from kubefort_coordinator.core.checks import replication
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.load_balancers import require_image
from kubefort_coordinator.core.desired.render import reaches
from kubefort_coordinator.core.desired.version_overrides import require_etcd_flags
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import (
    Admission,
    Lifecycle,
    OperationType,
    Preview,
    Resumption,
    checked_by_phases,
)
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.operations import stored_files
from kubefort_coordinator.core.phases.control_plane import StartControlPlane, StartFirstControlPlane, WaitForApiServer
from kubefort_coordinator.core.phases.hosts import Preflight, PrepareHosts, WaitForHosts
from kubefort_coordinator.core.phases.nodes import CompleteBootstrap, RegisterNodes, StartNodes
from kubefort_coordinator.core.phases.objects import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.core.pki import external_ca
from kubefort_coordinator.core.state.records.documents import ClusterRecord

NEEDED = ("kubelet", *CONTROL_PLANE_COMPONENTS, "kube-proxy", "coredns", "pause")


def entries(arguments: BootstrapArguments) -> tuple[HostEntry, ...]:
    """Return all expected hosts, starting with the first control-plane host."""
    first = next((host for host in arguments.hosts if host.name == arguments.first), None)
    others = tuple(host for host in arguments.hosts if host.name != arguments.first)
    return (first or HostEntry(arguments.first, CONTROL_PLANE), *others)


def phases(arguments: BootstrapArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    expected = entries(arguments)
    all_hosts = tuple(each.name for each in expected)
    first = arguments.first
    others = tuple(each.name for each in expected if each.role == CONTROL_PLANE and each.name != first)
    workers = tuple(each.name for each in expected if each.role == WORKER)
    addons = feature.phases(coordinator, hooks.Install(arguments.cluster))
    checks = feature.phases(coordinator, hooks.Verify(arguments.cluster, all_hosts))
    # The cluster is complete before its add-ons are, so that `kfctl apply` can fix one that fails.
    last = (
        (CompleteBootstrap(), *addons, RegisterNodes(hosts=all_hosts), *checks)
        if addons
        else (*checks, CompleteBootstrap())
    )
    return (
        WaitForHosts(hosts=all_hosts),
        Preflight(hosts=all_hosts),
        PrepareHosts(hosts=all_hosts, needed=(first,)),
        StartFirstControlPlane(first, others=others),
        *((PrepareHosts(hosts=(*others, *workers)),) if others or workers else ()),
        WaitForApiServer(first),
        *(StartControlPlane(host) for host in others),
        ApplyObjects(),
        StartNodes(hosts=(first, *workers)),
        ApplyCoreComponents(),
        *((StartNodes(hosts=others, early=True),) if others else ()),
        RegisterNodes(hosts=all_hosts, before_addons=bool(addons)),
        *((ApplyObjects(),) if others else ()),
        *last,
        *feature.phases(coordinator, hooks.AfterBootstrap(arguments.cluster)),
    )


def check(arguments: BootstrapArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the hosts already run a cluster. See `check_settings` for further errors."""
    used = [host.name for host in coordinator.records.hosts() if reaches(host, "etcd")]
    if used:
        raise Refused(
            f"a cluster already exists on {', '.join(used)}",
            "run `kfctl operation resume` to continue, or `kfctl node remove --no-drain` for each host to delete it",
        )
    check_settings(arguments, coordinator, new=True)


def check_settings(arguments: BootstrapArguments, coordinator: Coordinator, *, new: bool) -> None:
    """Raise InvalidInput or Refused if the settings are invalid or the bundle lacks an artifact that they need."""
    if entries(arguments)[0].role != CONTROL_PLANE:
        raise Refused(
            f"{arguments.first} is the first host and must be a control-plane host", "change its role in cluster.yaml"
        )
    problems = [each for each in validate(arguments.cluster, entries(arguments), new=new) if each.severity == "error"]
    if problems:
        raise InvalidInput("; ".join(map(str, problems)), "fix cluster.yaml and check it with `kfctl config validate`")
    for given in arguments.cluster.certificate_authorities.values():
        external_ca.read(given)
    version = arguments.cluster.kubernetes_version
    if unsupported := unknown(arguments.cluster, version):
        raise InvalidInput(f"{version} does not support {', '.join(unsupported)}", "remove it from cluster.yaml")
    coordinator.bundles.require_signed(version, arguments.cluster.trusted_keys)  # before any of its binaries runs
    feature.check(coordinator, arguments)
    require_known_flags(arguments.cluster, coordinator.bundles)
    require_etcd_flags(arguments.cluster, coordinator.bundles.get(version).etcd_version)
    if new:
        try_flags(arguments.cluster, coordinator.bundles, version, coordinator.pki.stored_file)
    artifacts = coordinator.bundles.artifacts(version)
    found = {
        artifact.name
        for artifact in artifacts
        if artifact.kind == "image" or artifact.name not in components_of(CONTROL_PLANE)
    }
    missing = [name for name in NEEDED if name not in found]
    if missing:
        raise Refused(f"bundle {version} is missing {', '.join(missing)}", "recreate it with `kfctl bundle create`")
    require_image(arguments.cluster, artifacts)
    modes = {name: {arguments.cluster.component(name).run_mode} for name in components_of(CONTROL_PLANE)}
    for name, mode in (each for entry in arguments.hosts for each in entry.run_modes.items()):
        modes[name].add(mode)
    coordinator.bundles.require_binaries(version, [name for name, some in modes.items() if "systemd" in some])


def warnings(arguments: BootstrapArguments, coordinator: Coordinator) -> tuple[str, ...]:
    known = {arguments.first: coordinator.records.settings().address}
    planes = (entry for entry in entries(arguments) if entry.role == CONTROL_PLANE)
    by_address = {plane.address or known.get(plane.name, plane.name): plane.name for plane in planes}
    return tuple(replication.warnings(arguments.cluster, by_address))


def begin(arguments: BootstrapArguments, coordinator: Coordinator) -> None:
    stored_files.require(coordinator, arguments.cluster)
    stored_files.require_of_bmcs(coordinator, (each.bmc for each in arguments.hosts))
    given = {name: external_ca.read(each) for name, each in arguments.cluster.certificate_authorities.items()}
    coordinator.pki.ensure_cluster_keys(arguments.cluster.key_algorithm, given)
    keys = (VipKeyReference(1, coordinator.pki.ensure_vip_key(1)),) if arguments.cluster.vip else ()
    coordinator.records.put_cluster(
        ClusterRecord(
            cluster=arguments.cluster,
            first=arguments.first,
            expected=entries(arguments),
            ignored_checks=arguments.ignored_checks,
            vip_keys=keys,
            vip_rotated=coordinator.clock(),
        )
    )
    if arguments.cluster.external_cas:
        for client in (coordinator.kubernetes, coordinator.etcd):
            with contextlib.suppress(Unavailable):  # creates the coordinator's own CSRs along with the first ones
                client()
    for host in coordinator.records.hosts():
        entry = next((each for each in entries(arguments) if each.name == host.name), None)
        if entry is not None:
            kubelet = host.kubelet if host.adopted else entry.own_kubelet
            coordinator.records.put_host(
                msgspec.structs.replace(
                    host,
                    role=entry.role,
                    labels=entry.labels,
                    taints=entry.taints,
                    run_modes=entry.run_modes,
                    kubelet=kubelet,
                    bmc=entry.bmc,
                )
            )


OPERATION_TYPE: OperationType[BootstrapArguments] = OperationType(
    name="bootstrap",
    arguments=BootstrapArguments,
    title=lambda arguments: f"Bootstrap {arguments.cluster.name} ({arguments.cluster.kubernetes_version})",
    phases=phases,
    hosts=lambda arguments: tuple(entry.name for entry in entries(arguments)),
    needs=concurrency.BOOTSTRAP,
    admission=Admission(check=check),
    preview=Preview(warnings=warnings),
    lifecycle=Lifecycle(on_begin=begin),
    resumption=Resumption(revalidate=checked_by_phases),
)
