"""Notice that etcd as a whole has come back with older data, or with the data of another cluster.

The coordinator keeps rewriting one key in etcd, the marker, and records the revision of each write afterwards. Data
without the marker is not this cluster's, and data with an earlier marker has lost writes. etcd's own values prove less:
a cluster that is founded again has the same cluster ID, and the revision of older data soon catches up. The marker is
read through a quorum, so a member that lags has no effect.

If the coordinator's state was rolled back with etcd, as by the snapshot of a virtual machine, the marker matches.
Only the snapshots that were saved since can then tell: see `compare_uploads` and `notice_copies`.
"""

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
from kubefort_coordinator.lifecycle.backups import retention
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_SUFFIX, SNAPSHOT_TABLE

PREFIX = "/kubefort-marker/"
"""Followed by the cluster's `data_id`, because several clusters may share an external etcd."""

_RESTORE_KINDS = ("etcd-restore", "restore")
_UPLOADS_SUFFIX = "/uploads"
"""Follows the marker's key. The value counts the uploads to S3."""


@dataclass
class _ForgottenSnapshots:
    """The snapshots that hosts have and the coordinator has no record of.

    Attributes:
        data_until: The time until which etcd's data goes, as YYYYMMDDhhmmss, or None if the marker was not read yet.
    """

    names: set[str] = field(default_factory=set)
    data_until: str | None = None


async def watch(coordinator: Coordinator) -> None:
    """Record in `data_problem` whether etcd has the expected data, and if so, renew the marker.

    `before` is the cluster's record from before etcd is read. The record is read again afterwards, because an
    operator can restore or accept data meanwhile. The marker is not renewed while the coordinator's state is from
    a backup that no operator has confirmed.

    Raises KubefortError if etcd cannot be read or written. The last result then stands.
    """
    before = coordinator.records.cluster()
    if before is None or not before.bootstrapped or _is_restoring(coordinator):
        return
    hosts = coordinator.hosts.control_planes("etcd")
    hosts.sort(key=lambda host: not coordinator.sessions.session(host.name).connections)  # connected hosts first
    async with coordinator.etcd(*hosts) as etcd:
        problem = await _compare_marker(before, etcd)
        newer_snapshot = None
        if problem is None:
            newer_snapshot = await _find_newer_snapshot(coordinator, etcd)
        if _is_restoring(coordinator) or coordinator.records.require_cluster().revision_time != before.revision_time:
            return  # an operator has replaced or accepted the data meanwhile

        if newer_snapshot is not None:
            _report_newer_snapshot(coordinator, newer_snapshot)
        if coordinator.records.require_cluster().newer_snapshot:
            return  # this problem stays until an operator restores or accepts the data

        _record_problem(coordinator, before, problem)
        if problem is None and not before.unconfirmed:
            await _renew_marker(coordinator, etcd)


def _record_problem(coordinator: Coordinator, record: ClusterRecord, problem: str | None) -> None:
    """Store `problem` in the cluster's record, or clear the stored one if it is None. Warn when a problem begins."""
    if problem is not None and not record.data_problem:
        coordinator.events.record("", "EtcdDataUnexpected", problem, warning=True)
    data_problem = problem or ""
    if data_problem != record.data_problem:
        coordinator.publisher.update_cluster(data_problem=data_problem)


def accept(coordinator: Coordinator) -> None:
    """Make the next `watch` accept the data that etcd has then, even if snapshots have later data."""
    coordinator.forget(_ForgottenSnapshots)
    coordinator.publisher.update_cluster(revision_time=0.0, data_problem="", newer_snapshot="", data_accepted=True)


def _ensure_marker_key(coordinator: Coordinator) -> str:
    """Return the marker's key in etcd. Create the cluster's `data_id` if it has none yet."""
    if not coordinator.records.require_cluster().data_id:
        coordinator.publisher.update_cluster(data_id=secrets.token_hex(8))
    return PREFIX + coordinator.records.require_cluster().data_id


async def _renew_marker(coordinator: Coordinator, etcd: EtcdClient) -> None:
    now = coordinator.clock()
    revision = await etcd.put(_ensure_marker_key(coordinator), utc(now).encode())
    coordinator.publisher.update_cluster(revision=revision, revision_time=now)


async def count_upload(coordinator: Coordinator) -> int:
    """Count an upload to S3 in etcd, and return the new count. Raises KubefortError."""
    async with coordinator.etcd() as etcd:
        count = await _read_upload_count(coordinator, etcd) + 1
        await etcd.put(_ensure_marker_key(coordinator) + _UPLOADS_SUFFIX, str(count).encode())
    return count


async def compare_uploads(coordinator: Coordinator, s3_count: int, snapshot: str) -> None:
    """Detect a rollback of etcd: report `snapshot` as newer if etcd has counted fewer uploads than S3 has.

    The count is in etcd, so a rollback of only the coordinator changes nothing. It depends on no clock, and unlike a
    revision it cannot catch up, because it grows only after a comparison. Raises KubefortError.
    """
    before = coordinator.records.require_cluster()
    async with coordinator.etcd() as etcd:
        is_etcd_behind = await _read_upload_count(coordinator, etcd) < s3_count
        if is_etcd_behind and before.data_accepted:
            # An operator has chosen this data, so it continues with the count in S3.
            await etcd.put(_ensure_marker_key(coordinator) + _UPLOADS_SUFFIX, str(s3_count).encode())
        marker_problem = await _compare_marker(before, etcd)

    after = coordinator.records.require_cluster()
    was_replaced_or_accepted = after.restored != before.restored or after.data_accepted != before.data_accepted
    if _is_restoring(coordinator) or was_replaced_or_accepted:
        return
    # An operator's acceptance excuses only this one comparison with S3.
    if after.data_accepted:
        coordinator.publisher.update_cluster(data_accepted=False)
        return
    # A problem that the marker shows is left to `watch`, which clears it when the right disks are back.
    if is_etcd_behind and marker_problem is None and not after.data_problem:
        _report_newer_snapshot(coordinator, snapshot)


async def _read_upload_count(coordinator: Coordinator, etcd: EtcdClient) -> int:
    entry = await etcd.entry(_ensure_marker_key(coordinator) + _UPLOADS_SUFFIX)
    if entry is None or not re.fullmatch(rb"[0-9]{1,18}", entry.value):
        return 0
    return int(entry.value)


def notice_copies(coordinator: Coordinator, name: str, host_spec: NodeSpec) -> None:
    """Keep the snapshots that a control-plane host has and the coordinator has forgotten.

    `host_spec` is the spec that the host `name` reported when it connected. If it has a later generation in the same
    term, the coordinator's state was rolled back without a restore.
    """
    published = coordinator.publisher.spec(name)
    host = coordinator.records.require_host(name)
    is_host_ahead = host_spec.term == published.term and host_spec.generation > published.generation
    if not (published.is_control_plane and host.joined and is_host_ahead):
        return
    recorded_names = {snapshot.name for snapshot in host.snapshots}
    forgotten = [snapshot for snapshot in host_spec.snapshots if snapshot.name not in recorded_names]
    if forgotten:
        coordinator.publisher.update_host(name, snapshots=(*host.snapshots, *forgotten))
        forgotten_names = {snapshot.name.removesuffix(SNAPSHOT_SUFFIX) for snapshot in forgotten}
        coordinator.memory(_ForgottenSnapshots).names |= forgotten_names


async def _find_newer_snapshot(coordinator: Coordinator, etcd: EtcdClient) -> str | None:
    """Return the newest forgotten snapshot if it was saved after the end of etcd's data, and otherwise None."""
    forgotten = coordinator.memory(_ForgottenSnapshots)
    record = coordinator.records.require_cluster()
    marker = await etcd.entry(PREFIX + record.data_id)
    if marker is None:
        return None
    # The marker holds the time until which the data goes. Remember the first one that is read, because after this
    # process has renewed it, it shows the present. Only a marker that another process has written replaces that time.
    is_from_another_process = marker.mod_revision > record.revision
    if not forgotten.data_until or is_from_another_process:
        forgotten.data_until = _sortable_time(marker.value.decode(errors="replace"))

    recorded_names = {snapshot.name for snapshot in SNAPSHOT_TABLE.all(coordinator.records)}
    # Only the name of a snapshot in a series has a time.
    timed_names = [name for name in forgotten.names - recorded_names if retention.series_of(name)]
    if not timed_names:
        return None
    newest = max(timed_names, key=_sortable_time)
    return newest if _sortable_time(newest) > forgotten.data_until else None


def _sortable_time(text: str) -> str:
    """Return the time in a marker or in a snapshot's name as YYYYMMDDhhmmss."""
    return re.sub("[^0-9]", "", text)


def _report_newer_snapshot(coordinator: Coordinator, snapshot: str) -> None:
    problem = f"etcd has gone back to older data than this cluster saved in the snapshot {snapshot}"
    coordinator.publisher.update_cluster(newer_snapshot=snapshot, data_problem=problem)
    coordinator.events.record("", "EtcdDataUnexpected", problem, warning=True)


async def require_expected(coordinator: Coordinator, etcd: EtcdClient) -> None:
    """Raise Refused if etcd has unexpected data now, whose snapshots would replace good ones."""
    if problem := await _compare_marker(coordinator.records.require_cluster(), etcd):
        raise Refused(f"cannot save a snapshot: {problem}", "run `kfctl doctor` to see how to continue")


async def _compare_marker(record: ClusterRecord, etcd: EtcdClient) -> str | None:
    """Return how etcd's data differs from what the record expects, or None if it does not."""
    if record.newer_snapshot:
        return record.data_problem or None  # this problem stays until an operator restores or accepts the data
    accepts_any_data = not record.data_id or not record.revision_time
    if accepts_any_data:
        return None
    marker = await etcd.entry(PREFIX + record.data_id)
    if marker is None:
        return "etcd has the data of a new or another cluster"
    if marker.mod_revision >= record.revision:
        return None
    marker_time = one_line(marker.value.decode(errors="replace"), 32)
    expected_time = utc(record.revision_time)
    return f"etcd has gone back to its data from {marker_time}, and has lost the writes until {expected_time}"


def _is_restoring(coordinator: Coordinator) -> bool:
    return any(
        operation.state.kind in _RESTORE_KINDS and operation.state.status == "running"
        for operation in coordinator.records.operations()
    )


def utc(seconds: float) -> str:
    """Format a time in seconds since 1970 for a message."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds))
