"""Turn a backup into the state of a coordinator that restores the cluster on one new host.

Everything happens in a directory of its own, which no coordinator uses until `kfctl restore` renames it.
"""

from __future__ import annotations

import contextlib
import ipaddress
import shutil
from collections.abc import Collection, Iterator
from pathlib import Path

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
from kubefort.model.text import format_names
from kubefort.model.versions import parse
from kubefort.system import files
from msgspec.structs import replace

from kubefort_coordinator.core.api import bundle_admission, claims
from kubefort_coordinator.core.api.enrolment import check_families, check_unique
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.load_balancers import require_image
from kubefort_coordinator.core.desired.render import free_pod_index, node_of, run_modes, running_version
from kubefort_coordinator.core.engine import journal
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings, HostRecord, LabelsAndTaints
from kubefort_coordinator.core.util.disk_space import require_disk_space
from kubefort_coordinator.features.addons import content
from kubefort_coordinator.features.backups import (
    backup,
    backup_coverage,
    backup_file,
    backup_origin,
    etcd_data,
    snapshots,
    snapshots_s3,
)
from kubefort_coordinator.features.backups.records import SNAPSHOT_TABLE, SnapshotRecord
from kubefort_coordinator.features.replication import replica_status
from kubefort_coordinator.features.restore.cluster import OPERATION_TYPE
from kubefort_coordinator.features.restore.confirm_restore import operators_with_access

PAUSE_S = 7 * 86400.0
"""How long workers stay paused if the bundle is not the one that they run."""
_DOWNLOAD = "download"
_PAUSED = (
    "the bundle has other files than the workers run, so the workers are paused for 7 days; pass the original bundle "
    "instead, or afterwards run `kfctl node unpause HOST` for one worker at a time"
)


async def prepare(directory: Path, request: RestoreRequest, secret: str) -> RestorePlan:
    """Fill the empty `directory`, and verify the snapshot and the bundles. Raises KubefortError."""
    where = (request.source, request.s3_endpoint, request.downloads)
    found, contents, unverified = await _read(directory, *where, secret, request.ca_cert_hashes)
    file = Path(found.file)
    name = found.name
    require_disk_space(directory, 3 * sum(map(len, contents.values())), "unpacking the backup")
    old_coordinator = backup.restore(contents, directory, request.facts.address)
    with contextlib.closing(Coordinator(directory)) as coordinator:
        old = coordinator.records.require_bootstrapped_cluster().cluster
        snapshot = _take_snapshot(coordinator, file, contents.get(backup_file.SNAPSHOT_RECORD))
        shutil.rmtree(directory / _DOWNLOAD, ignore_errors=True)
        saved = f"the backup from {etcd_data.utc(backup_origin.created(contents))} is {name}"
        origin = (
            saved,
            _whose(coordinator, old_coordinator),
            *found.notes,
            *filter(None, [unverified]),
        )
        if snapshot is not None:
            await _require_intact(coordinator, snapshot, name)
        planes = coordinator.records.control_plane_hosts()
        moved = not any(_is_local(request, plane.address) for plane in planes)
        lost = [each for each in coordinator.records.hosts() if _is_lost(each, request)]
        _settle_operations(coordinator)
        cluster = _settings(coordinator.records.require_cluster().cluster, request, planes, moved=moved)
        host = _replace_hosts(coordinator, cluster, lost, request)
        with coordinator.publisher.transaction():
            for each in coordinator.hosts.members() if moved else ():
                coordinator.publisher.update_host(each.name, left_behind=not _is_local(request, each.address))
        workers = tuple(each.name for each in coordinator.records.hosts() if each.name != host.name)
        notes = (*origin, *_consequences(coordinator, old, snapshot, lost, host))
        addresses = {old_coordinator, *(plane.address for plane in planes)}
        spec = coordinator.publisher.spec(host.name)
        cas = _cas(coordinator)
        plan = RestorePlan(request, tuple(sorted(addresses)), cas, workers, notes, spec, cluster.trusted_keys)
        given = {read_manifest(Path(bundle)).kubernetes_version for bundle in request.bundles}
        if missing := {cluster.kubernetes_version, *host.overrides.values()} - given:
            return replace(plan, missing_bundles=tuple(sorted(missing)))
        notes += await _add_bundles(coordinator, request, host)
        if snapshot is not None:
            await snapshots.verify(coordinator, snapshot)
        nodes = tuple(each.name for each in lost if each.name != host.name)
        addons = content.using_endpoint(coordinator) if cluster.endpoint != old.endpoint else []
        names = tuple(addon.name for addon in addons)
        arguments = RestoreClusterArguments(host.name, snapshot.name if snapshot else "", nodes, names)
        state = Runner(coordinator, {OPERATION_TYPE.name: OPERATION_TYPE}).begin(
            "restore", arguments, requested_by="local/root"
        )
        steps = tuple(phase.title for phase in state.phases)
        spec = coordinator.publisher.spec(host.name)
        return replace(plan, consequences=notes, spec=spec, operation=state.id, steps=steps)


async def describe_backup(
    directory: Path, source: str, s3_endpoint: str, downloads: str, secret: str, trusted: Collection[str]
) -> StoredState:
    """Unpack a backup into the empty `directory`, and describe its state. Raises KubefortError."""
    _, contents, unverified = await _read(directory, source, s3_endpoint, downloads, secret, trusted)
    former = backup.restore(contents, directory, "127.0.0.1")
    with contextlib.closing(Coordinator(directory)) as coordinator:
        return replace(describe(coordinator), address=former, unverified=unverified)


def describe(coordinator: Coordinator) -> StoredState:
    """Return what `kfctl restore` must know about a coordinator that is down. Raises Refused without a cluster."""
    records = coordinator.records
    last = backup_coverage.last_backup(coordinator.directory, coordinator.records)
    return StoredState(
        address=records.settings().address,
        replica=replica_status.describe(records, coordinator.directory),
        cas=_cas(coordinator),
        replicated=bool(records.require_cluster().store_epoch),
        unconfirmed=records.is_unconfirmed(),
        snapshots=tuple(each.name for each in SNAPSHOT_TABLE.all(records)),
        saved=last.created if last else 0.0,
    )


async def _read(
    directory: Path, source: str, s3_endpoint: str, downloads: str, secret: str, trusted: Collection[str]
) -> tuple[snapshots_s3.Found, dict[str, bytes], str]:
    """Return a backup, the files of its state, and the result of `backup_origin.verify`."""
    found = snapshots_s3.Found(source, source)
    if source.startswith("s3://"):
        place = Path(downloads or directory / _DOWNLOAD)
        found = await snapshots_s3.download_backup(source, s3_endpoint, place, secret, trusted)
    try:
        state = backup_file.read_state(Path(found.file), secret)
    except InvalidInput as error:  # the operator does not know the path of a download
        raise InvalidInput(error.message.replace(found.file, found.name), error.hint) from error
    return found, state, backup_origin.verify(state, found.name, secret, trusted)


def _whose(coordinator: Coordinator, address: str) -> str:
    """Say which cluster saved the backup. A restored copy has the name and the keys of its original."""
    record = coordinator.records.require_cluster()
    planes = format_names([f"{host.name} ({host.address})" for host in coordinator.records.control_plane_hosts()])
    text = f"it is from the cluster {record.cluster.name} on {planes}, with its coordinator at {address}"
    if record.reverted_term:
        restored = etcd_data.utc(record.reverted_term)
        return f"{text}; that cluster was itself restored from a backup at {restored}, and may have been a test"
    return text


def _cas(coordinator: Coordinator) -> str:
    ca = coordinator.credentials.ca  # an external etcd may still run at the address of a lost host
    is_external = coordinator.records.require_cluster().cluster.external_etcd
    signers = (ca("kubernetes"), *(() if is_external else (ca("etcd"),)))
    return "\n".join((coordinator.pki.fleet_bundle, *(signer.certificate for signer in signers)))


def _take_snapshot(coordinator: Coordinator, file: Path, described: bytes | None) -> SnapshotRecord | None:
    """Replace the records of snapshots, whose files are lost, with the one in the backup. None for an external etcd."""
    for each in SNAPSHOT_TABLE.all(coordinator.records):
        SNAPSHOT_TABLE.delete(coordinator.records, each.name)
    if coordinator.records.require_cluster().cluster.external_etcd:
        return None
    if described is None:
        raise Refused(
            "the backup contains no etcd snapshot, because etcd was down when it was made",
            "use another backup; this one can restore only the coordinator, if a control-plane host has survived",
        )
    record = document.decode(described, SnapshotRecord, "the backup's snapshot record")
    snapshots.check_syntax(record.name)
    snapshots.require_space_for(coordinator, record.data_size)
    target = snapshots.directory(coordinator) / record.artifact.name
    member = target.with_name(backup_file.SNAPSHOT)
    backup_file.copy_snapshot(file, member)
    backup_file.write(target, member)  # without the state, which the hosts need not keep
    member.unlink()
    size = target.stat().st_size
    sha256 = files.sha256(target)
    record = replace(record, size=size, sha256=sha256, imported=True, uploaded=False, backup=False)
    SNAPSHOT_TABLE.put(coordinator.records, record)
    return record


async def _require_intact(coordinator: Coordinator, snapshot: SnapshotRecord, name: str) -> None:
    """Raise InvalidInput unless the backup `name` has the etcd data that was saved. This needs no bundle."""
    try:
        async with snapshots.decrypted(coordinator, snapshot) as plain:
            why = "" if files.sha256(plain) == snapshot.data_sha256 else "it is not the one that was saved"
    except KubefortError as error:
        why = str(error.__cause__ or error.message)
    if why:
        raise InvalidInput(
            f"the etcd snapshot in {name} is damaged: {why}",
            "use another copy or an earlier backup (in S3, pass its full URL); nothing was changed",
        )


def _is_local(request: RestoreRequest, address: str) -> bool:
    own = ipaddress.ip_address(address.partition("/")[0])
    networks = (*request.networks, request.facts.address)  # no route contains an address on lo, or a /32
    return any(own in ipaddress.ip_network(network, strict=False) for network in networks)


def _is_lost(host: HostRecord, request: RestoreRequest) -> bool:
    """Return whether a host is removed: any but a worker that is a full member, and that is not replaced."""
    facts = request.facts
    is_replaced = host.name == facts.hostname or canonical(host.address) == canonical(facts.address)
    is_replaced |= bool(facts.machine_id) and host.facts.machine_id == facts.machine_id
    return host.role == CONTROL_PLANE or is_replaced or not host.joined or host.leaving or host.stage == "absent"


def _settle_operations(coordinator: Coordinator) -> None:
    """End what was unfinished at the time of the backup. An upgrade stops at the oldest control-plane version."""
    records = coordinator.records
    for each in records.operations():
        if each.deferred:
            records.delete_operation(each.state.id)
        elif each.state.status != "succeeded":
            journal.update(records, each, status="aborted", phases=(), hint="", next="")
    record = records.require_cluster()
    versions = {host.name: running_version(record, host) for host in records.hosts()}
    planes = (versions[host.name] for host in records.control_plane_hosts())
    version = min(planes, key=lambda each: sort_key(parse(each)), default=record.cluster.kubernetes_version)
    with coordinator.publisher.transaction():
        for host in records.hosts():  # no operation is left to withdraw its requests
            coordinator.publisher.update_host(
                host.name,
                version="" if versions[host.name] == version else versions[host.name],
                node_upgrade=None,
                smoke_test=None,
                self_upgrade=None,
                containerd="",
                reboot=replace(host.reboot, request=None),
            )
        cluster = replace(record.cluster, kubernetes_version=version)
        coordinator.publisher.update_cluster(
            cluster=cluster, upgrade=None, health_baseline=None, store_epoch=0, other_vips=()
        )


def _settings(old: Cluster, request: RestoreRequest, planes: list[HostRecord], *, moved: bool) -> Cluster:
    """Return the settings for the new host. Raises Refused if an address that they keep is on another network."""
    vip = old.vip
    pool = old.service_load_balancer
    stale = {}
    if request.vip and vip is not None:
        vip = replace(vip, address=request.vip, interface="" if moved else vip.interface)
    elif request.vip:
        raise InvalidInput("the cluster has no virtual IP", "omit --vip, and add one with `kfctl apply` afterwards")
    elif vip is not None and vip.mode == "layer2" and moved and not _is_local(request, vip.address):
        stale["--vip"] = f"the virtual IP {vip.address}"
    ranges = pool.ranges("layer2") if pool else ()
    if request.service_addresses:
        pool = (pool or ServiceLoadBalancer()).with_layer2(request.service_addresses)
    elif ranges and moved and not any(_is_local(request, str(parse_range(each).first)) for each in ranges):
        stale["--service-addresses"] = f"the Service addresses {', '.join(ranges)}"
    if stale:
        raise Refused(
            f"this host ({request.facts.address}) is on another network than {' and '.join(stale.values())}",
            f"pass {' and '.join(stale)} with unused addresses in this network; nothing was changed",
        )
    cluster = replace(old, vip=vip, service_load_balancer=pool)
    cluster = replace(cluster, endpoint=request.endpoint or _endpoint(old, vip, request.facts.address, planes))
    known = {str(each) for each in validate(old)}
    if errors := [str(each) for each in validate(cluster) if each.severity == "error" and str(each) not in known]:
        raise InvalidInput("; ".join(errors), "fix --vip, --endpoint or --service-addresses; nothing was changed")
    return cluster


def _endpoint(old: Cluster, vip: VirtualIP | None, address: str, planes: list[HostRecord]) -> str:
    """Return the endpoint, which follows the virtual IP, and moves from a lost host to the new one."""
    if not old.endpoint:
        return ""
    known, port = split_endpoint(old.endpoint)
    successors = {canonical(each): address for host in planes for each in (host.address, host.name)}
    if old.vip is not None and vip is not None:
        successors[canonical(old.vip.address.partition("/")[0])] = vip.address.partition("/")[0]
    return host_port(successors[canonical(known)], port) if canonical(known) in successors else old.endpoint


def _replace_hosts(
    coordinator: Coordinator, cluster: Cluster, lost: list[HostRecord], request: RestoreRequest
) -> HostRecord:
    """Delete the lost hosts, and record the new one. With a lost host's name, it takes over that host's Node."""
    records = coordinator.records
    facts = request.facts
    record = coordinator.records.require_cluster()
    names = {each.name for each in lost}
    metadata = {each.name: LabelsAndTaints(each.labels, each.taints, each.untainted) for each in lost}
    metadata = {name: each for name, each in metadata.items() if each != LabelsAndTaints()}
    with coordinator.publisher.transaction():
        for name in names:
            records.delete_host(name)
        check_unique(facts, records.hosts())
        host = HostRecord(
            name=facts.hostname,
            role=CONTROL_PLANE,
            address=facts.address,
            facts=facts,
            pod_index=free_pod_index(records.hosts()),
            key_step=record.rotation.done if record.rotation else "",
            overrides=record.overrides,
            ignored_checks=request.ignored_checks,
            enrolled=coordinator.clock(),
            untainted=any(each.untainted for each in lost),  # the pods of that host need a place
        )
        for each in (each for each in lost if each.name == host.name):
            own = {name: getattr(each, name) for name in ("pod_index", "labels", "taints", "run_modes", "kubelet")}
            host = replace(host, **own)
        _require_peers(cluster, host, lost)
        records.put_host(host)
        records.put_settings(
            CoordinatorSettings(host.address, moved=True)
        )  # workers that reach the API read it from their Nodes
        coordinator.publisher.update_cluster(
            cluster=replace(cluster, endpoint=endpoint(cluster, node_of(cluster, host))),
            first=host.name,
            expected=tuple(each for each in record.expected if each.name not in {*names, host.name}),
            node_metadata={name: each for name, each in (record.node_metadata | metadata).items() if name != host.name},
            reverted_term=record.term,
        )
        check_families(cluster, host)
        claims.check_addresses(records.require_cluster(), host, records)
    return host


def _require_peers(cluster: Cluster, host: HostRecord, lost: list[HostRecord]) -> None:
    """Raise Refused if the host has no BGP peer for what it must announce. Peers follow a host's name and labels."""
    is_ignored = {"bgp", "all"} & {name.lower() for name in host.ignored_checks}
    if not is_ignored and list(bgp.host_problems(cluster, HostEntry(host.name, host.role, labels=host.labels))):
        names = format_names([each.name for each in lost if each.role == CONTROL_PLANE])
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
        except Refused:  # the old bundle may be lost with the hosts, which must not prevent the restore
            with coordinator.publisher.transaction():
                for worker in coordinator.hosts.members():
                    coordinator.publisher.update_host(worker.name, paused_until=coordinator.clock() + PAUSE_S)
            notes = (_PAUSED,)
        await bundle_admission.add(coordinator, directory)
    cluster = coordinator.records.require_cluster().cluster
    require_image(cluster, coordinator.bundles.artifacts(cluster.kubernetes_version))
    units = [name for name, mode in run_modes(cluster, host).items() if mode == "systemd"]
    coordinator.bundles.require_binaries(cluster.kubernetes_version, units)
    return notes


def _consequences(
    coordinator: Coordinator, old: Cluster, snapshot: SnapshotRecord | None, lost: list[HostRecord], host: HostRecord
) -> Iterator[str]:
    record = coordinator.records.require_cluster()
    cluster = record.cluster
    if snapshot is None:
        yield f"the external etcd at {format_names(cluster.external_etcd)} is not changed, and keeps its data"
    else:
        yield f"all changes made after {etcd_data.utc(snapshot.created)} will be lost"
    dropped = format_names([f"{each.name} ({each.address})" for each in lost], 20)
    yield f"these hosts are removed, with the data on their disks, and must stay powered off: {dropped}"
    if workers := [member.name for member in coordinator.hosts.members()]:
        yield f"these workers stay, and get secrets once you confirm them: {format_names(workers, 20)}"
    if away := [member.name for member in coordinator.hosts.members() if member.left_behind]:
        yield f"these workers are on another subnet, and get pod routes when they connect: {format_names(away, 20)}"
    yield f"these operators can read, and act once you confirm them: {operators_with_access(coordinator)}"
    address = canonical(split_endpoint(cluster.endpoint)[0])
    if address not in map(canonical, (host.address, cluster.vip.address.partition("/")[0] if cluster.vip else "")):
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
