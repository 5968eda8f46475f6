"""Describe a coordinator's copy of the state to a host that has found no leader."""

import shutil
from pathlib import Path

from kubefort.model.document import decode
from kubefort.model.hosts.coordinators import ReplicaStatus
from kubefort.system import file_status, paths

from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.lifecycle.backups.records import LEFT_OUT
from kubefort_coordinator.lifecycle.replication.etcd_store import HEAD, PREFIX, Head


def describe(
    records: Records, directory: Path, *, sees_leader: bool = False, own_address: str | None = None
) -> ReplicaStatus:
    """Describe the state in a coordinator's `directory`. Raises Refused without a cluster.

    `own_address` is the recorded address of this host, if that is known.
    """
    cluster = records.require_cluster()
    control_planes = records.control_plane_hosts()
    encoded_head = records.store.get(HEAD, f"{PREFIX}{cluster.store_epoch}/")
    head = decode(encoded_head, Head, "the head of the log") if encoded_head else Head()
    return ReplicaStatus(
        control_planes={host.name: host.address for host in control_planes},
        position=(cluster.term, cluster.store_epoch, head.last),
        keep_off=tuple(host.name for host in control_planes if LEFT_OUT.of(host) or not host.key_hashes),
        sees_leader=sees_leader,
        taking_over=file_status.exists(directory / paths.FORCE_TAKEOVER.name),
        host=next((host.name for host in control_planes if host.address == own_address), ""),
        etcd_free_mib=_etcd_free_mib(),
    )


def _etcd_free_mib() -> int | None:
    try:
        return shutil.disk_usage(paths.ETCD_DATA).free >> 20
    except OSError:
        return None
