"""Notice that etcd as a whole has come back with older data, or with the data of another cluster.

The coordinator keeps rewriting one key in etcd, the marker, and records the revision of each write afterwards. Data
without the marker is not this cluster's, and data with an earlier marker has lost writes. etcd's own values prove less:
a cluster that is founded again has the same cluster ID, and the revision of older data soon catches up. The marker is
read through a quorum, so a member that lags has no effect.
"""

from __future__ import annotations

import secrets
import time

from kubefort.errors import Refused
from kubefort.model.text import one_line

from kubefort_coordinator.core.clients.etcd.client import EtcdClient
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import ClusterRecord

PREFIX = "/kubefort-marker/"
"""Followed by the cluster's `data_id`, because several clusters may share an external etcd."""

_RESTORES = ("etcd-restore", "restore")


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
        if _is_restoring(coordinator) or coordinator.records.require_cluster().revision_time != record.revision_time:
            return  # an operator has replaced or accepted the data meanwhile
        if problem and not record.data_problem:
            coordinator.events.record("", "EtcdDataUnexpected", problem, warning=True)
        if problem != record.data_problem:
            coordinator.publisher.update_cluster(data_problem=problem)
        if not problem and not record.unconfirmed:
            await _mark(coordinator, etcd)


def accept(coordinator: Coordinator) -> None:
    """Take whatever data etcd has at the next `watch` for the cluster's."""
    coordinator.publisher.update_cluster(revision_time=0.0, data_problem="")


async def _mark(coordinator: Coordinator, etcd: EtcdClient) -> None:
    if not coordinator.records.require_cluster().data_id:
        coordinator.publisher.update_cluster(data_id=secrets.token_hex(8))
    now = coordinator.clock()
    revision = await etcd.put(PREFIX + coordinator.records.require_cluster().data_id, _utc(now).encode())
    coordinator.publisher.update_cluster(revision=revision, revision_time=now)


async def require_expected(coordinator: Coordinator, etcd: EtcdClient) -> None:
    """Raise Refused if etcd has unexpected data now, whose snapshots would replace good ones."""
    if problem := await _problem(coordinator.records.require_cluster(), etcd):
        raise Refused(f"cannot save a snapshot: {problem}", "run `kfctl doctor` to see how to continue")


async def _problem(record: ClusterRecord, etcd: EtcdClient) -> str:
    """Return how etcd's data differs from what the record expects, or "" if it does not."""
    if not record.data_id or not record.revision_time:
        return ""
    marker = await etcd.entry(PREFIX + record.data_id)
    if marker is None:
        return "etcd has the data of a new or another cluster"
    if marker.mod_revision >= record.revision:
        return ""
    found = one_line(marker.value.decode(errors="replace"), 32)
    return f"etcd has gone back to its data from {found}, and has lost the writes until {_utc(record.revision_time)}"


def _is_restoring(coordinator: Coordinator) -> bool:
    return any(
        each.state.kind in _RESTORES and each.state.status == "running" for each in coordinator.records.operations()
    )


def _utc(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds))
