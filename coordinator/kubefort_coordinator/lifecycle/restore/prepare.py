"""Turn a backup into the state of a coordinator that restores the cluster on one new host.

Everything happens in a directory of its own, which no coordinator uses until `kfctl restore` renames it.
"""

import contextlib
import ipaddress
import shutil
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from kubefort.config import bgp
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.kubeadm.addresses import canonical, endpoint, host_port, split_endpoint
from kubefort.kubeadm.upgrades import sort_key
from kubefort.model import document
from kubefort.model.network.service_addresses import ServiceLoadBalancer, parse_range
from kubefort.model.operations.restore import RestoreClusterArguments, RestorePlan, RestoreRequest, StoredState
from kubefort.model.releases.bundle import read_manifest
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster, HostEntry, VirtualIP
from kubefort.model.text import format_names, printable
from kubefort.model.versions import parse
from kubefort.system import files
from msgspec.structs import replace

from kubefort_coordinator.core.api import bundle_admission, claims
from kubefort_coordinator.core.api.enrolment import check_families, check_unique
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.images import require_images
from kubefort_coordinator.core.desired.render import (
    defaults_for_new_host,
    free_pod_index,
    node_of,
    run_modes,
    running_version,
)
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings, HostRecord, LabelsAndTaints
from kubefort_coordinator.core.util.disk_space import require_disk_space
from kubefort_coordinator.lifecycle.addons import content
from kubefort_coordinator.lifecycle.backups import (
    backup,
    backup_coverage,
    backup_file,
    backup_origin,
    etcd_data,
    snapshots,
    snapshots_s3,
)
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_TABLE, SnapshotRecord
from kubefort_coordinator.lifecycle.replication import replica_status
from kubefort_coordinator.lifecycle.restore.cluster import OPERATION_TYPE
from kubefort_coordinator.lifecycle.restore.confirm_restore import operators_with_access

PAUSE_S = 7 * 86400.0
"""How long workers stay paused if the bundle is not the one that they run."""
_DOWNLOAD = "download"
_WORKERS_PAUSED_NOTE = (
    "the bundle has other files than the workers run, so the workers are paused for 7 days; pass the original bundle "
    "instead, or afterwards run `kfctl node unpause HOST` for one worker at a time"
)


class BackupSource(NamedTuple):
    """Where a backup is. The fields are those of RestoreRequest, and are empty if they were not given."""

    path_or_url: str
    s3_endpoint: str = ""
    downloads: str = ""


class _OpenedBackup(NamedTuple):
    """A decrypted backup.

    Attributes:
        state_files: The coordinator's files, by relative path.
        unverified_warning: Why the backup may be forged, or None if it is verified.
    """

    local: snapshots_s3.LocalBackup
    state_files: dict[str, bytes]
    unverified_warning: str | None


async def prepare(directory: Path, request: RestoreRequest, secret: str) -> RestorePlan:
    """Fill the empty `directory` with the restored state and the journalled restore, and return the plan.

    If a bundle is missing, the plan names its version and has no operation. Raises KubefortError.
    """
    source = BackupSource(request.source, request.s3_endpoint, request.downloads)
    opened = await _open_backup(directory, source, secret, request.ca_cert_hashes)
    state_size = sum(len(file_content) for file_content in opened.state_files.values())
    require_disk_space(directory, 3 * state_size, "unpacking the backup")
    old_coordinator_address = backup.restore(opened.state_files, directory, request.facts.address)
    with contextlib.closing(Coordinator(directory)) as coordinator:
        # Take the etcd snapshot from the backup.
        old_cluster = coordinator.records.require_bootstrapped_cluster().cluster
        snapshot = _import_snapshot(coordinator, opened)
        shutil.rmtree(directory / _DOWNLOAD, ignore_errors=True)
        notes = _describe_origin(coordinator, opened, old_coordinator_address)
        if snapshot is not None:
            await _require_intact(coordinator, snapshot, opened.local.name)

        # Put this host in the place of the lost ones.
        old_control_planes = coordinator.records.control_plane_hosts()
        is_on_other_network = not any(_is_on_local_network(request, plane.address) for plane in old_control_planes)
        lost_hosts = [host for host in coordinator.records.hosts() if _is_lost(host, request)]
        _end_unfinished_operations(coordinator)
        cluster = _new_settings(
            coordinator.records.require_cluster().cluster, request, old_control_planes, moved=is_on_other_network
        )
        new_host = _replace_hosts(coordinator, cluster, lost_hosts, request)
        with coordinator.publisher.transaction():
            if is_on_other_network:
                _mark_workers_left_behind(coordinator, request)

        notes += _consequences(coordinator, old_cluster, snapshot, lost_hosts, new_host)
        lost_addresses = {plane.address for plane in old_control_planes} | {old_coordinator_address}
        plan = RestorePlan(
            request=request,
            lost=tuple(sorted(lost_addresses)),
            workers=tuple(host.name for host in coordinator.records.hosts() if host.name != new_host.name),
            consequences=tuple(notes),
            spec=coordinator.publisher.spec(new_host.name),
            cas=_ca_certificates(coordinator),
            trusted_keys=cluster.trusted_keys,
        )
        if missing_bundles := _missing_bundles(request, cluster, new_host):
            return replace(plan, missing_bundles=missing_bundles)

        # The rest needs the bundles.
        notes += await _add_bundles(coordinator, request, new_host)
        if snapshot is not None:
            await snapshots.verify(coordinator, snapshot)
        addons = content.using_endpoint(coordinator) if cluster.endpoint != old_cluster.endpoint else []
        arguments = RestoreClusterArguments(
            host=new_host.name,
            snapshot=snapshot.name if snapshot else "",
            lost=tuple(host.name for host in lost_hosts if host.name != new_host.name),
            addons=tuple(addon.name for addon in addons),
        )
        runner = Runner(coordinator, {OPERATION_TYPE.name: OPERATION_TYPE})
        operation = runner.begin("restore", arguments, requested_by="local/root")
        return replace(
            plan,
            consequences=tuple(notes),
            spec=coordinator.publisher.spec(new_host.name),
            operation=operation.id,
            steps=tuple(phase.title for phase in operation.phases),
        )


def _mark_workers_left_behind(coordinator: Coordinator, request: RestoreRequest) -> None:
    """Record which workers are not on the new host's network."""
    for worker in coordinator.hosts.members():
        coordinator.publisher.update_host(worker.name, left_behind=not _is_on_local_network(request, worker.address))


def _missing_bundles(request: RestoreRequest, cluster: Cluster, host: HostRecord) -> tuple[str, ...]:
    """Return the Kubernetes versions that `host` needs a bundle of, and for which the request has none."""
    needed = {cluster.kubernetes_version, *host.overrides.values()}
    given = {read_manifest(Path(bundle)).kubernetes_version for bundle in request.bundles}
    return tuple(sorted(needed - given))


async def describe_backup(directory: Path, source: BackupSource, secret: str, trusted: Collection[str]) -> StoredState:
    """Unpack a backup into the empty `directory`, and describe its state. Raises KubefortError."""
    opened = await _open_backup(directory, source, secret, trusted)
    former_address = backup.restore(opened.state_files, directory, "127.0.0.1")
    with contextlib.closing(Coordinator(directory)) as coordinator:
        return replace(describe(coordinator), address=former_address, unverified=opened.unverified_warning or "")


def describe(coordinator: Coordinator) -> StoredState:
    """Return what `kfctl restore` must know about a coordinator that is down. Raises Refused without a cluster."""
    records = coordinator.records
    last_backup = backup_coverage.last_backup(coordinator.directory, coordinator.records)
    return StoredState(
        address=records.settings().address,
        replica=replica_status.describe(records, coordinator.directory),
        cas=_ca_certificates(coordinator),
        replicated=bool(records.require_cluster().store_epoch),
        unconfirmed=records.is_unconfirmed(),
        snapshots=tuple(snapshot.name for snapshot in SNAPSHOT_TABLE.all(records)),
        saved=last_backup.created if last_backup else 0.0,
    )


async def _open_backup(directory: Path, source: BackupSource, secret: str, trusted: Collection[str]) -> _OpenedBackup:
    """Download a backup if it is in S3, decrypt its state, and check it against the `trusted` CA certificate hashes."""
    if source.path_or_url.startswith("s3://"):
        downloads = Path(source.downloads or directory / _DOWNLOAD)
        local = await snapshots_s3.download_backup(source.path_or_url, source.s3_endpoint, downloads, secret, trusted)
    else:
        local = snapshots_s3.LocalBackup(file=source.path_or_url, name=source.path_or_url)
    try:
        state_files = backup_file.read_state(Path(local.file), secret)
    except InvalidInput as error:  # the operator does not know the path of a download
        raise InvalidInput(error.message.replace(local.file, local.name), error.hint) from error
    return _OpenedBackup(local, state_files, backup_origin.verify(state_files, local.name, secret, trusted))


def _describe_origin(coordinator: Coordinator, opened: _OpenedBackup, coordinator_address: str) -> list[str]:
    """Return notes that tell the operator which backup this is, and which cluster saved it."""
    saved_at = etcd_data.utc(backup_origin.created(opened.state_files))
    record = coordinator.records.require_cluster()
    hosts = format_names([f"{host.name} ({host.address})" for host in coordinator.records.control_plane_hosts()])
    cluster_note = (
        f"it is from the cluster {record.cluster.name} on {hosts}, with its coordinator at {coordinator_address}"
    )
    if record.reverted_term:  # a restored copy has the name and the keys of its original
        restored_at = etcd_data.utc(record.reverted_term)
        cluster_note += f"; that cluster was itself restored from a backup at {restored_at}, and may have been a test"
    notes = [f"the backup from {saved_at} is {opened.local.name}", cluster_note, *opened.local.notes]
    if opened.unverified_warning is not None:
        notes.append(opened.unverified_warning)
    for error in coordinator.records.unreadable_operations().values():
        notes.append(f"the history omits an operation that succeeded: {printable(error)}")
    return notes


def _ca_certificates(coordinator: Coordinator) -> str:
    """Return the certificates (PEM) of the CAs by which a lost host that still runs can be recognized."""
    has_external_etcd = bool(coordinator.records.require_cluster().cluster.external_etcd)
    certificates = [coordinator.credentials.ca("kubernetes").certificate]
    if not has_external_etcd:  # an external etcd may still run at the address of a lost host
        certificates.append(coordinator.credentials.ca("etcd").certificate)
    return "\n".join([coordinator.pki.fleet_bundle, *certificates])


def _import_snapshot(coordinator: Coordinator, opened: _OpenedBackup) -> SnapshotRecord | None:
    """Make the snapshot in the backup the coordinator's only one, because the files of the others are lost.

    Return its record, or None for a cluster with an external etcd.
    """
    for lost_snapshot in SNAPSHOT_TABLE.all(coordinator.records):
        SNAPSHOT_TABLE.delete(coordinator.records, lost_snapshot.name)
    if coordinator.records.require_cluster().cluster.external_etcd:
        return None
    encoded_record = opened.state_files.get(backup_file.SNAPSHOT_RECORD)
    if encoded_record is None:
        raise Refused(
            "the backup contains no etcd snapshot, because etcd was down when it was made",
            "use another backup; this one can restore only the coordinator, if a control-plane host has survived",
        )
    record = document.decode(encoded_record, SnapshotRecord, "the backup's snapshot record")
    snapshots.check_syntax(record.name)
    snapshots.require_space_for(coordinator, record.data_size)

    # Pack the etcd data again without the coordinator's state, which the hosts need not keep.
    target = snapshots.directory(coordinator) / record.artifact.name
    encrypted_data = target.with_name(backup_file.SNAPSHOT)
    backup_file.copy_snapshot(Path(opened.local.file), encrypted_data)
    backup_file.write(target, encrypted_data)
    encrypted_data.unlink()

    size = target.stat().st_size
    sha256 = files.sha256(target)
    record = replace(record, size=size, sha256=sha256, imported=True, uploaded=False, backup=False)
    SNAPSHOT_TABLE.put(coordinator.records, record)
    return record


async def _require_intact(coordinator: Coordinator, snapshot: SnapshotRecord, name: str) -> None:
    """Raise InvalidInput unless the backup `name` has the etcd data that was saved. This needs no bundle."""
    problem = None
    try:
        async with snapshots.decrypted(coordinator, snapshot) as plain:
            if files.sha256(plain) != snapshot.data_sha256:
                problem = "it is not the one that was saved"
    except KubefortError as error:
        problem = str(error.__cause__ or error.message)
    if problem:
        raise InvalidInput(
            f"the etcd snapshot in {name} is damaged: {problem}",
            "use another copy or an earlier backup (in S3, pass its full URL); nothing was changed",
        )


def _without_prefix_length(address: str) -> str:
    return address.partition("/")[0]


def _is_on_local_network(request: RestoreRequest, address: str) -> bool:
    """Return whether the new host reaches `address` without a gateway."""
    ip = ipaddress.ip_address(_without_prefix_length(address))
    # The host's own address is added, because no route contains an address on lo, or a /32.
    networks = (*request.networks, request.facts.address)
    return any(ip in ipaddress.ip_network(network, strict=False) for network in networks)


def _is_lost(host: HostRecord, request: RestoreRequest) -> bool:
    """Return whether the restore removes a host. Only joined workers stay, unless the new host takes their place."""
    facts = request.facts
    is_same_machine = bool(facts.machine_id) and host.facts.machine_id == facts.machine_id
    is_replaced = host.name == facts.hostname or canonical(host.address) == canonical(facts.address) or is_same_machine
    is_full_member = host.joined and not host.leaving and host.stage != "absent"
    return host.role == CONTROL_PLANE or is_replaced or not is_full_member


def _end_unfinished_operations(coordinator: Coordinator) -> None:
    """End what was unfinished at the time of the backup. An upgrade stops at the oldest control-plane version."""
    records = coordinator.records
    for operation in records.operations():
        if operation.deferred:  # it was queued behind another
            records.delete_operation(operation.state.id)
        elif operation.state.status != "succeeded":
            # Without its phases, it cannot be resumed.
            journal.update(records, operation, status="aborted", phases=(), hint="", next="")

    record = records.require_cluster()
    host_versions = {host.name: running_version(record, host) for host in records.hosts()}
    control_plane_versions = [host_versions[host.name] for host in records.control_plane_hosts()]
    cluster_version = min(
        control_plane_versions, key=lambda version: sort_key(parse(version)), default=record.cluster.kubernetes_version
    )
    with coordinator.publisher.transaction():
        for host in records.hosts():
            # A host without a version of its own follows the cluster's.
            version = "" if host_versions[host.name] == cluster_version else host_versions[host.name]
            # No operation is left to withdraw its requests.
            coordinator.publisher.update_host(
                host.name,
                version=version,
                node_upgrade=None,
                smoke_test=None,
                self_upgrade=None,
                containerd="",
                reboot_request=None,
            )
        cluster = replace(record.cluster, kubernetes_version=cluster_version)
        coordinator.publisher.update_cluster(
            cluster=cluster, upgrade=None, health_baseline=None, store_epoch=0, other_vips=()
        )


def _new_settings(
    old: Cluster, request: RestoreRequest, old_control_planes: list[HostRecord], *, moved: bool
) -> Cluster:
    """Return the cluster's settings with the addresses of the request. Raises InvalidInput or Refused.

    `moved` means that the new host is on another network than all former control-plane hosts.
    """
    vip = old.vip
    if request.vip:
        if vip is None:
            raise InvalidInput("the cluster has no virtual IP", "omit --vip, and add one with `kfctl apply` afterwards")
        vip = replace(vip, address=request.vip, interface="" if moved else vip.interface)
    pool = old.service_load_balancer
    if request.service_addresses:
        pool = (pool or ServiceLoadBalancer()).with_layer2(request.service_addresses)
    if moved:
        _require_kept_addresses_local(old, request)

    new_endpoint = request.endpoint or _new_endpoint(old, vip, request.facts.address, old_control_planes)
    cluster = replace(old, vip=vip, service_load_balancer=pool, endpoint=new_endpoint)
    # Only errors that the new addresses cause are the operator's to fix.
    old_problems = {str(problem) for problem in validate(old)}
    errors = [str(problem) for problem in validate(cluster) if problem.severity == "error"]
    new_errors = [error for error in errors if error not in old_problems]
    if new_errors:
        raise InvalidInput("; ".join(new_errors), "fix --vip, --endpoint or --service-addresses; nothing was changed")
    return cluster


def _require_kept_addresses_local(old: Cluster, request: RestoreRequest) -> None:
    """Raise Refused if the request keeps layer 2 addresses that are not on the new host's network."""
    unusable_by_flag = {}
    if not request.vip and old.vip is not None and old.vip.mode == "layer2":
        if not _is_on_local_network(request, old.vip.address):
            unusable_by_flag["--vip"] = f"the virtual IP {old.vip.address}"
    if not request.service_addresses and old.service_load_balancer is not None:
        ranges = old.service_load_balancer.ranges("layer2")
        first_addresses = (str(parse_range(address_range).first) for address_range in ranges)
        if ranges and not any(_is_on_local_network(request, address) for address in first_addresses):
            unusable_by_flag["--service-addresses"] = f"the Service addresses {', '.join(ranges)}"
    if unusable_by_flag:
        raise Refused(
            f"this host ({request.facts.address}) is on another network than {' and '.join(unusable_by_flag.values())}",
            f"pass {' and '.join(unusable_by_flag)} with unused addresses in this network; nothing was changed",
        )


def _new_endpoint(
    old: Cluster, vip: VirtualIP | None, new_address: str, old_control_planes: Sequence[HostRecord]
) -> str:
    """Return the `endpoint` setting. It follows the virtual IP, or moves from a lost host to `new_address`.

    Any other endpoint, and an unset one, stay as they are.
    """
    if not old.endpoint:
        return old.endpoint
    endpoint_host, port = split_endpoint(old.endpoint)
    endpoint_host = canonical(endpoint_host)
    if old.vip is not None and vip is not None and endpoint_host == canonical(_without_prefix_length(old.vip.address)):
        return host_port(_without_prefix_length(vip.address), port)
    for host in old_control_planes:
        if endpoint_host in (canonical(host.address), canonical(host.name)):
            return host_port(new_address, port)
    return old.endpoint


def _replace_hosts(
    coordinator: Coordinator, cluster: Cluster, lost: list[HostRecord], request: RestoreRequest
) -> HostRecord:
    """Delete the lost hosts, record the new one and the settings `cluster`, and return the new host."""
    records = coordinator.records
    record = records.require_cluster()
    lost_names = {host.name for host in lost}
    with coordinator.publisher.transaction():
        for name in lost_names:
            records.delete_host(name)
        check_unique(request.facts, records.hosts(), coordinator.sessions)
        new_host = _new_host_record(coordinator, lost, request)
        _require_bgp_peers(cluster, new_host, lost)
        records.put_host(new_host)
        # With `moved`, workers that reach the API read the coordinator's address from their Nodes.
        records.put_settings(CoordinatorSettings(new_host.address, moved=True))

        node_metadata = record.node_metadata | _labels_and_taints_of(lost)
        node_metadata.pop(new_host.name, None)
        settled_names = lost_names | {new_host.name}
        coordinator.publisher.update_cluster(
            cluster=replace(cluster, endpoint=endpoint(cluster, node_of(cluster, new_host))),
            first=new_host.name,
            expected=tuple(entry for entry in record.expected if entry.name not in settled_names),
            node_metadata=node_metadata,
            reverted_term=record.term,
        )
        check_families(cluster, new_host)
        claims.check_addresses(records.require_cluster(), new_host, records)
    return new_host


def _new_host_record(coordinator: Coordinator, lost: list[HostRecord], request: RestoreRequest) -> HostRecord:
    """Return the record of the new host. If it has a lost host's name, it takes over that host's Node."""
    record = coordinator.records.require_cluster()
    new_host = HostRecord(
        name=request.facts.hostname,
        role=CONTROL_PLANE,
        address=request.facts.address,
        facts=request.facts,
        pod_index=free_pod_index(coordinator.records.hosts()),
        key_step=record.rotation.done if record.rotation else "",
        overrides=record.overrides,
        ignored_checks=request.ignored_checks,
        enrolled=coordinator.clock(),
        untainted=any(host.untainted for host in lost),  # the pods of that host need a place
        defaults_version=defaults_for_new_host(record, coordinator.records.control_plane_hosts()),
    )
    for host in lost:
        if host.name == new_host.name:
            return replace(
                new_host,
                pod_index=host.pod_index,
                labels=host.labels,
                taints=host.taints,
                run_modes=host.run_modes,
                kubelet=host.kubelet,
            )
    return new_host


def _labels_and_taints_of(hosts: list[HostRecord]) -> dict[str, LabelsAndTaints]:
    """Return the labels, taints and pools of the hosts that have any, for when a host of that name joins again."""
    by_name = {}
    for host in hosts:
        metadata = LabelsAndTaints(host.labels, host.taints, host.untainted, pool=host.pool_name)
        if metadata != LabelsAndTaints():
            by_name[host.name] = metadata
    return by_name


def _require_bgp_peers(cluster: Cluster, host: HostRecord, lost: list[HostRecord]) -> None:
    """Raise Refused if the host has no BGP peer for what it must announce. Peers follow a host's name and labels."""
    ignored_checks = {name.lower() for name in host.ignored_checks}
    if "bgp" in ignored_checks or "all" in ignored_checks:
        return
    problems = list(bgp.host_problems(cluster, HostEntry(host.name, host.role, labels=host.labels)))
    if problems:
        names = format_names([lost_host.name for lost_host in lost if lost_host.role == CONTROL_PLANE])
        raise Refused(
            f"{host.name} lacks the BGP peers that a control-plane host of this cluster needs",
            f"give this host the hostname of the lost host in its rack ({names}); nothing was changed",
        )


async def _add_bundles(coordinator: Coordinator, request: RestoreRequest, host: HostRecord) -> tuple[str, ...]:
    """Add the bundles, and return the consequences. Raises Refused if they lack what `host` needs."""
    notes: tuple[str, ...] = ()
    for directory in map(Path, request.bundles):
        try:
            bundle_admission.require_no_replacement(coordinator, read_manifest(directory))
        except Refused:
            # The bundle has other files than the workers run. The original may be lost with the hosts, so go on, but
            # keep the workers from all switching to the new files at once.
            with coordinator.publisher.transaction():
                for worker in coordinator.hosts.members():
                    coordinator.publisher.update_host(worker.name, paused_until=coordinator.clock() + PAUSE_S)
            notes = (_WORKERS_PAUSED_NOTE,)
        await bundle_admission.add(coordinator, directory)
    cluster = coordinator.records.require_cluster().cluster
    require_images(cluster, coordinator.bundles.artifacts(cluster.kubernetes_version))
    units = [name for name, mode in run_modes(cluster, host).items() if mode == "systemd"]
    coordinator.bundles.require_binaries(cluster.kubernetes_version, units)
    return notes


def _consequences(
    coordinator: Coordinator, old: Cluster, snapshot: SnapshotRecord | None, lost: list[HostRecord], host: HostRecord
) -> Iterator[str]:
    """Yield what the operator must know before confirming. `old` has the settings in the backup."""
    record = coordinator.records.require_cluster()
    cluster = record.cluster
    if snapshot is None:
        yield f"the external etcd at {format_names(cluster.external_etcd)} is not changed, and keeps its data"
    else:
        yield f"all changes made after {etcd_data.utc(snapshot.created)} will be lost"
    removed = format_names([f"{lost_host.name} ({lost_host.address})" for lost_host in lost], 20)
    yield f"these hosts are removed, with the data on their disks, and must stay powered off: {removed}"
    if workers := [member.name for member in coordinator.hosts.members()]:
        yield f"these workers stay, and get secrets once you confirm them: {format_names(workers, 20)}"
    if left_behind := [member.name for member in coordinator.hosts.members() if member.left_behind]:
        names = format_names(left_behind, 20)
        yield f"these workers are on another subnet, and get pod routes when they connect: {names}"
    yield f"these operators can read, and act once you confirm them: {operators_with_access(coordinator)}"
    if not _endpoint_reaches(cluster, host):
        yield f"you must point the endpoint {cluster.endpoint} at {host.address}, or pass --endpoint"
    if old.endpoint and cluster.endpoint != old.endpoint:
        yield f"the API moves from {old.endpoint} to {cluster.endpoint}, so other kubeconfigs must be updated"
    if cluster.service_load_balancer != old.service_load_balancer:
        yield "Services lose any address outside the new pool"
    if cluster.etcd_snapshots.s3 is not None:
        store = snapshots_s3.bucket(coordinator)
        yield f"new snapshots go to {store}, which a later restore must name; the earlier ones in S3 stay"
    if cluster.external_cas:
        yield "the restore waits until you have signed the new host's CSRs; see `kfctl certs csr`"
    if record.rotation is not None:
        yield f"the rotation of {', '.join(record.rotation.keys)} is unfinished: run its `kfctl certs` command again"


def _endpoint_reaches(cluster: Cluster, host: HostRecord) -> bool:
    """Return whether the API endpoint is the address of `host`, or the virtual IP."""
    endpoint_host, _ = split_endpoint(cluster.endpoint)
    addresses = [canonical(host.address)]
    if cluster.vip is not None:
        addresses.append(canonical(_without_prefix_length(cluster.vip.address)))
    return canonical(endpoint_host) in addresses
