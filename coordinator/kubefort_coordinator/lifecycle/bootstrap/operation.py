"""The bootstrap operation: create a cluster from enrolled hosts."""

import contextlib
import secrets

import msgspec
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput, Refused, Unavailable
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS, components_of
from kubefort.model.hosts.spec import VipKeyReference
from kubefort.model.operations.operation import BootstrapArguments
from kubefort.model.settings import defaults
from kubefort.model.settings.cluster import CONTROL_PLANE, WORKER, HostEntry
from kubefort.model.settings.removed_flags import unknown

from kubefort_coordinator.core import coordinators as replication
from kubefort_coordinator.core import feature, hooks
from kubefort_coordinator.core.artifacts.flag_names import require_known_flags, try_flags
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.images import require_images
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
from kubefort_coordinator.core.pki import external_ca
from kubefort_coordinator.core.state.records.documents import ClusterRecord, HostRecord
from kubefort_coordinator.lifecycle.hosts import stored_files
from kubefort_coordinator.lifecycle.join.control_plane import (
    StartControlPlane,
    StartFirstControlPlane,
    WaitForApiServer,
)
from kubefort_coordinator.lifecycle.join.hosts import Preflight, PrepareHosts, WaitForHosts
from kubefort_coordinator.lifecycle.join.nodes import CompleteBootstrap, RegisterNodes, StartNodes
from kubefort_coordinator.lifecycle.objects.phases import ApplyCoreComponents, ApplyObjects

NEEDED = ("kubelet", *CONTROL_PLANE_COMPONENTS, "kube-proxy", "coredns", "pause")
"""The artifacts that every bundle must have."""
FIRST_VIP_KEY = 1


def entries(arguments: BootstrapArguments) -> tuple[HostEntry, ...]:
    """Return all expected hosts, starting with the first control-plane host."""
    first = HostEntry(arguments.first, CONTROL_PLANE)
    for entry in arguments.hosts:
        if entry.name == arguments.first:
            first = entry
            break
    others = [entry for entry in arguments.hosts if entry.name != arguments.first]
    return (first, *others)


def phases(arguments: BootstrapArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Return the phases of a bootstrap, in order."""
    expected = entries(arguments)
    all_hosts = tuple(entry.name for entry in expected)
    first = arguments.first
    other_control_planes = tuple(
        entry.name for entry in expected if entry.role == CONTROL_PLANE and entry.name != first
    )
    workers = tuple(entry.name for entry in expected if entry.role == WORKER)
    install_addons = feature.phases(coordinator, hooks.Install(arguments.cluster))
    verify_cluster = feature.phases(coordinator, hooks.Verify(arguments.cluster, all_hosts))

    # Start the first control-plane host, without waiting until the other hosts are prepared.
    sequence: list[Phase] = [
        WaitForHosts(hosts=all_hosts),
        Preflight(hosts=all_hosts),
        PrepareHosts(hosts=all_hosts, needed=(first,)),
        StartFirstControlPlane(first, others=other_control_planes),
    ]
    if other_control_planes or workers:
        sequence.append(PrepareHosts(hosts=(*other_control_planes, *workers)))
    sequence.append(WaitForApiServer(first))

    # Add the other control-plane hosts, one at a time.
    for host in other_control_planes:
        sequence.append(StartControlPlane(host))

    # Install the cluster's own objects, and start the kubelets that need only the first API server, which is ready.
    sequence.append(ApplyObjects())
    sequence.append(StartNodes(hosts=(first, *workers)))
    sequence.append(ApplyCoreComponents())

    # The kubelet of each other control-plane host connects to its own API server, which has been starting meanwhile.
    # With `early`, it starts as soon as that server responds. RegisterNodes then waits for the server to be ready.
    if other_control_planes:
        sequence.append(StartNodes(hosts=other_control_planes, early=True))
    sequence.append(RegisterNodes(hosts=all_hosts, before_addons=bool(install_addons)))
    if other_control_planes:
        # As after a join, check that cluster-info lists all control-plane hosts. Only outdated objects are written.
        sequence.append(ApplyObjects())

    if install_addons:
        # The cluster is complete before its add-ons are, so that `kfctl apply` can fix one that fails.
        sequence += [CompleteBootstrap(), *install_addons, RegisterNodes(hosts=all_hosts), *verify_cluster]
    else:
        sequence += [*verify_cluster, CompleteBootstrap()]
    sequence += feature.phases(coordinator, hooks.AfterBootstrap(arguments.cluster))
    return tuple(sequence)


def check(arguments: BootstrapArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the hosts already run a cluster. See `check_settings` for further errors."""
    etcd_hosts = [host.name for host in coordinator.records.hosts() if reaches(host, "etcd")]
    if etcd_hosts:
        raise Refused(
            f"a cluster already exists on {', '.join(etcd_hosts)}",
            "run `kfctl operation resume` to continue, or `kfctl node remove --no-drain` for each host to delete it",
        )
    check_settings(arguments, coordinator, new=True)


def check_settings(arguments: BootstrapArguments, coordinator: Coordinator, *, new: bool) -> None:
    """Raise InvalidInput or Refused if the settings are invalid or the bundle lacks an artifact that they need.

    `new` is false for the adoption of a cluster that already runs with these settings.
    """
    cluster = arguments.cluster
    version = cluster.kubernetes_version
    _require_valid_settings(arguments, new=new)
    # The signature is verified before any binary of the bundle runs.
    coordinator.bundles.require_signed(version, cluster.trusted_keys)
    _require_pools_of_enrolled_hosts(arguments, coordinator)
    feature.check(coordinator, arguments)
    require_known_flags(cluster, coordinator.bundles)
    require_etcd_flags(cluster, coordinator.bundles.get(version).etcd_version)
    if new:
        try_flags(cluster, coordinator.bundles, version, coordinator.pki.stored_file)
    _require_artifacts(arguments, coordinator)


def _require_valid_settings(arguments: BootstrapArguments, *, new: bool) -> None:
    """Raise InvalidInput or Refused for an error that cluster.yaml alone shows."""
    cluster = arguments.cluster
    expected = entries(arguments)
    if expected[0].role != CONTROL_PLANE:
        raise Refused(
            f"{arguments.first} is the first host and must be a control-plane host", "change its role in cluster.yaml"
        )
    errors = [str(problem) for problem in validate(cluster, expected, new=new) if problem.severity == "error"]
    if errors:
        raise InvalidInput("; ".join(errors), "fix cluster.yaml and check it with `kfctl config validate`")
    for ca in cluster.certificate_authorities.values():
        # Reading a CA raises if it is invalid.
        external_ca.read(ca)
    version = cluster.kubernetes_version
    if unsupported := unknown(cluster, version):
        raise InvalidInput(f"{version} does not support {', '.join(unsupported)}", "remove it from cluster.yaml")


def _require_pools_of_enrolled_hosts(arguments: BootstrapArguments, coordinator: Coordinator) -> None:
    """Raise Refused if a repeated bootstrap would put an enrolled host into another pool, or remove its pool."""
    listed_pools = {entry.name: entry.pool for entry in entries(arguments)}
    for host in coordinator.records.hosts():
        pool_name = listed_pools.get(host.name, host.pool_name)
        # The host has picked its own name, perhaps before cluster.yaml listed it.
        if pool_name and pool_name != host.pool_name:
            raise Refused(
                f"cannot put {host.name} into the pool {pool_name}: it has enrolled without a token for that pool",
                f"omit the pool of {host.name} for now, and move it with `kfctl apply` when the cluster is ready",
            )
        if pool_name and arguments.cluster.node_pool(pool_name) is None:
            raise Refused(
                f"cannot remove the pool {pool_name}: it has the host {host.name}",
                f"keep the pool in cluster.yaml, or list {host.name} under hosts",
            )


def _require_artifacts(arguments: BootstrapArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the bundle lacks an image or a binary that the cluster needs."""
    version = arguments.cluster.kubernetes_version
    artifacts = coordinator.bundles.artifacts(version)
    components = components_of(CONTROL_PLANE)
    # A component is available only if the bundle has its image, even if systemd runs its binary.
    images = {artifact.name for artifact in artifacts if artifact.kind == "image"}
    non_components = {artifact.name for artifact in artifacts if artifact.name not in components}
    available = images | non_components
    missing = [name for name in NEEDED if name not in available]
    if missing:
        raise Refused(f"bundle {version} is missing {', '.join(missing)}", "recreate it with `kfctl bundle create`")
    require_images(arguments.cluster, artifacts)

    modes_by_component = {name: {arguments.cluster.component(name).run_mode} for name in components}
    for entry in arguments.hosts:
        for name, mode in entry.run_modes.items():
            modes_by_component[name].add(mode)
    run_by_systemd = [name for name, modes in modes_by_component.items() if "systemd" in modes]
    coordinator.bundles.require_binaries(version, run_by_systemd)


def warnings(arguments: BootstrapArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Return the warnings about how the planned control-plane hosts replicate the cluster."""
    coordinator_address = coordinator.records.settings().address
    names_by_address: dict[str, str] = {}
    for entry in entries(arguments):
        if entry.role != CONTROL_PLANE:
            continue
        # The first host runs this coordinator. For another host without an address, its name stands in.
        default_address = coordinator_address if entry.name == arguments.first else entry.name
        names_by_address[entry.address or default_address] = entry.name
    return tuple(replication.warnings(arguments.cluster, names_by_address))


def begin(arguments: BootstrapArguments, coordinator: Coordinator, defaults_version: int = defaults.CURRENT) -> None:
    """Create the cluster's keys and its record, and give each enrolled host its settings from cluster.yaml."""
    cluster = arguments.cluster
    expected = entries(arguments)
    stored_files.require(coordinator, cluster)
    stored_files.require_of_bmcs(coordinator, (entry.bmc for entry in arguments.hosts))

    given_cas = {name: external_ca.read(ca) for name, ca in cluster.certificate_authorities.items()}
    coordinator.pki.ensure_cluster_keys(cluster.key_algorithm, given_cas)
    vip_keys: tuple[VipKeyReference, ...] = ()
    if cluster.vip:
        vip_keys = (VipKeyReference(FIRST_VIP_KEY, coordinator.pki.ensure_vip_key(FIRST_VIP_KEY)),)
    coordinator.records.put_cluster(
        ClusterRecord(
            cluster=cluster,
            id=secrets.token_hex(6),
            first=arguments.first,
            expected=expected,
            ignored_checks=arguments.ignored_checks,
            vip_keys=vip_keys,
            vip_rotated=coordinator.clock(),
            defaults_version=defaults_version,
        )
    )
    if cluster.external_cas:
        _create_client_csrs(coordinator)

    for host in coordinator.records.hosts():
        entry = next((entry for entry in expected if entry.name == host.name), None)
        pool = cluster.node_pool(entry.pool if entry else host.pool_name)
        updated = msgspec.structs.replace(host, pool=pool, defaults_version=defaults_version)
        if entry is not None:
            updated = _with_settings(updated, entry)
        if updated != host:
            coordinator.records.put_host(updated)


def _create_client_csrs(coordinator: Coordinator) -> None:
    """Create the CSRs for the coordinator's client certificates now, so that they are signed with the first ones.

    Asking for a client creates its CSR, and raises Unavailable until the external CA has signed that.
    """
    with contextlib.suppress(Unavailable):
        coordinator.kubernetes()
    with contextlib.suppress(Unavailable):
        coordinator.etcd()


def _with_settings(host: HostRecord, entry: HostEntry) -> HostRecord:
    """Return the host's record with its settings from cluster.yaml. An adopted host keeps its kubelet settings."""
    return msgspec.structs.replace(
        host,
        role=entry.role,
        labels=entry.labels,
        taints=entry.taints,
        run_modes=entry.run_modes,
        kubelet=host.kubelet if host.adopted else entry.own_kubelet,
        bmc=entry.bmc,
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
