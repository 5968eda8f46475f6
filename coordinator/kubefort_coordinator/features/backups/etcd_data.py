"""Notice that etcd as a whole has come back with older data, or with the data of another cluster.

The coordinator keeps rewriting one key in etcd, the marker, and records the revision of each write afterwards. Data
without the marker is not this cluster's, and data with an earlier marker has lost writes. etcd's own values prove less:
a cluster that is founded again has the same cluster ID, and the revision of older data soon catches up. The marker is
read through a quorum, so a member that lags has no effect.

If the coordinator's state was rolled back with etcd, as by the snapshot of a virtual machine, the marker matches.
Only the snapshots that were saved since can then tell: see `compare_uploads` and `notice_copies`.
"""

from __future__ import annotations

import re
import secrets
import time
from dataclasses import dataclass, field

from kubefort.errors import Refused
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.text import one_line

from kubefort_coordinator.core.clients.etcd.client import EtcdClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import ClusterRecord
from kubefort_coordinator.features.backups import retention
from kubefort_coordinator.features.backups.records import SNAPSHOT_SUFFIX, SNAPSHOT_TABLE

PREFIX = "/kubefort-marker/"
"""Followed by the cluster's `data_id`, because several clusters may share an external etcd."""

_RESTORES = ("etcd-restore", "restore")
_UPLOADS = "/uploads"
"""Follows the marker's key. The value counts the uploads to S3."""


@dataclass
class _Copies:
    """The snapshots that hosts have and the coordinator has forgotten, and the time until which etcd's data goes."""

    names: set[str] = field(default_factory=set)
    data_until: str = ""


async def watch(coordinator: Coordinator) -> None:
    """Record in `data_problem` whether etcd has the expected data, and if so, renew the marker.

    Raises KubefortError if etcd cannot be read or written. The last result then stands.
    """
    record = coordinator.records.cluster()
    if record is None or not record.bootstrapped or _is_restoring(coordinator):
        return
    hosts = coordinator.hosts.control_planes("etcd")
    hosts.sort(key=lambda host: not coordinator.sessions.session(host.name).connections)
    async with coordinator.etcd(*hosts) as etcd:
        problem = await _problem(record, etcd)
        newer = "" if problem else await _newer_copy(coordinator, etcd)
        if _is_restoring(coordinator) or coordinator.records.require_cluster().revision_time != record.revision_time:
            return  # an operator has replaced or accepted the data meanwhile
        if newer:
            _report_newer(coordinator, newer)
        if coordinator.records.require_cluster().newer_snapshot:
            return
        if problem and not record.data_problem:
            coordinator.events.record("", "EtcdDataUnexpected", problem, warning=True)
        if problem != record.data_problem:
            coordinator.publisher.update_cluster(data_problem=problem)
        if not problem and not record.unconfirmed:
            await _mark(coordinator, etcd)


def accept(coordinator: Coordinator) -> None:
    """Take whatever data etcd has at the next `watch` for the cluster's, even if snapshots have later data."""
    coordinator.forget(_Copies)
    coordinator.publisher.update_cluster(revision_time=0.0, data_problem="", newer_snapshot="", data_accepted=True)


def _marker(coordinator: Coordinator) -> str:
    if not coordinator.records.require_cluster().data_id:
        coordinator.publisher.update_cluster(data_id=secrets.token_hex(8))
    return PREFIX + coordinator.records.require_cluster().data_id


async def _mark(coordinator: Coordinator, etcd: EtcdClient) -> None:
    now = coordinator.clock()
    revision = await etcd.put(_marker(coordinator), utc(now).encode())
    coordinator.publisher.update_cluster(revision=revision, revision_time=now)


async def count_upload(coordinator: Coordinator) -> int:
    """Count an upload to S3 in etcd, and return the new count. Raises KubefortError."""
    async with coordinator.etcd() as etcd:
        count = await _uploads(coordinator, etcd) + 1
        await etcd.put(_marker(coordinator) + _UPLOADS, str(count).encode())
    return count


async def compare_uploads(coordinator: Coordinator, count: int, snapshot: str) -> None:
    """Report `snapshot` as newer if etcd has counted fewer uploads than the `count` that S3 has. Raises KubefortError.

    The count is in etcd, so a rollback of only the coordinator changes nothing. It depends on no clock, and unlike a
    revision it cannot catch up, because it grows only after a comparison.
    """
    before = coordinator.records.require_cluster()
    async with coordinator.etcd() as etcd:
        is_behind = await _uploads(coordinator, etcd) < count
        if is_behind and before.data_accepted:
            await etcd.put(_marker(coordinator) + _UPLOADS, str(count).encode())
        is_reported = await _problem(before, etcd)  # if only etcd is older, the right disks still end the error
    record = coordinator.records.require_cluster()
    if _is_restoring(coordinator) or (record.restored, record.data_accepted) != (before.restored, before.data_accepted):
        return  # an operator has replaced or accepted the data meanwhile
    if record.data_accepted:
        coordinator.publisher.update_cluster(data_accepted=False)
    elif is_behind and not is_reported and not record.data_problem:
        _report_newer(coordinator, snapshot)


async def _uploads(coordinator: Coordinator, etcd: EtcdClient) -> int:
    entry = await etcd.entry(_marker(coordinator) + _UPLOADS)
    return int(entry.value) if entry and re.fullmatch(rb"[0-9]{1,18}", entry.value) else 0


def notice_copies(coordinator: Coordinator, name: str, held: NodeSpec) -> None:
    """Keep the snapshots of a control-plane host whose spec is ahead of the coordinator's without a restore."""
    spec = coordinator.publisher.spec(name)
    host = coordinator.records.require_host(name)
    if not spec.is_control_plane or not host.joined or held.term != spec.term or held.generation <= spec.generation:
        return
    known = {snapshot.name for snapshot in host.snapshots}
    if unknown := [snapshot for snapshot in held.snapshots if snapshot.name not in known]:
        coordinator.publisher.update_host(name, snapshots=(*host.snapshots, *unknown))
        coordinator.memory(_Copies).names |= {each.name.removesuffix(SNAPSHOT_SUFFIX) for each in unknown}


async def _newer_copy(coordinator: Coordinator, etcd: EtcdClient) -> str:
    """Return a forgotten snapshot from after the end of etcd's data, or "" if only the coordinator is older."""
    copies = coordinator.memory(_Copies)
    record = coordinator.records.require_cluster()
    if (marker := await etcd.entry(PREFIX + record.data_id)) is None:
        return ""
    if not copies.data_until or marker.mod_revision > record.revision:  # otherwise this process wrote the marker
        copies.data_until = _digits(marker.value.decode(errors="replace"))
    names = copies.names - {each.name for each in SNAPSHOT_TABLE.all(coordinator.records)}
    newest = max(filter(retention.series_of, names), key=_digits, default="")
    return newest if _digits(newest) > copies.data_until else ""


def _digits(text: str) -> str:
    """Return the time in a marker or in a snapshot's name as YYYYMMDDhhmmss."""
    return re.sub("[^0-9]", "", text)


def _report_newer(coordinator: Coordinator, snapshot: str) -> None:
    problem = f"etcd has gone back to older data than this cluster saved in the snapshot {snapshot}"
    coordinator.publisher.update_cluster(newer_snapshot=snapshot, data_problem=problem)
    coordinator.events.record("", "EtcdDataUnexpected", problem, warning=True)


async def require_expected(coordinator: Coordinator, etcd: EtcdClient) -> None:
    """Raise Refused if etcd has unexpected data now, whose snapshots would replace good ones."""
    if problem := await _problem(coordinator.records.require_cluster(), etcd):
        raise Refused(f"cannot save a snapshot: {problem}", "run `kfctl doctor` to see how to continue")


async def _problem(record: ClusterRecord, etcd: EtcdClient) -> str:
    """Return how etcd's data differs from what the record expects, or "" if it does not."""
    if record.newer_snapshot:
        return record.data_problem
    if not record.data_id or not record.revision_time:
        return ""
    marker = await etcd.entry(PREFIX + record.data_id)
    if marker is None:
        return "etcd has the data of a new or another cluster"
    if marker.mod_revision >= record.revision:
        return ""
    found = one_line(marker.value.decode(errors="replace"), 32)
    return f"etcd has gone back to its data from {found}, and has lost the writes until {utc(record.revision_time)}"


def _is_restoring(coordinator: Coordinator) -> bool:
    return any(
        operation.state.kind in _RESTORES and operation.state.status == "running"
        for operation in coordinator.records.operations()
    )


def utc(seconds: float) -> str:
    """Format a time in seconds since 1970 for a message."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds))
