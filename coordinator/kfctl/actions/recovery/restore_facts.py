"""Collect the facts for kfctl.actions.recovery.restore_decision, from the coordinator or from the hosts. Changes
nothing.
"""

from __future__ import annotations

import asyncio
import dataclasses
import os
from collections.abc import Callable, Sequence

from kubefort.diagnosis.backups import newest_snapshot
from kubefort.errors import Refused
from kubefort.kubeadm.addresses import canonical
from kubefort.model import document
from kubefort.model.operations.etcd_operation import STOP_PHASE
from kubefort.model.operations.operation import OperationState
from kubefort.model.operations.restore import StoredState
from kubefort.model.reports.crash_signatures import explain
from kubefort.model.reports.etcd_status import EtcdMember
from kubefort.model.reports.fleet import BRIEF_HOSTS, CONTROL_PLANES
from kubefort.model.reports.overview import HostOverview
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.system import paths

from kfctl.actions.recovery import backup, cluster_view, restore_cluster
from kfctl.actions.recovery.restore_cluster import RestoreOptions
from kfctl.actions.recovery.restore_decision import ControlPlane, Served, Unserved
from kfctl.api.client import Client
from kfctl.local import coordinator_setup, probes, this_host
from kfctl.output.formatting import clock


async def from_coordinator(client: Client) -> Served:
    """Return what the coordinator knows. Raises Refused if it has no cluster."""
    overview = await client.overview(CONTROL_PLANES)
    members = (await client.etcd_status()).members
    if overview.cluster is None:
        raise Refused(
            f"the coordinator at {overview.address} has no cluster",
            f"to restore a backup on its host, first {restore_cluster.CLEAN}",
        )
    hosts = sorted((await client.overview(BRIEF_HOSTS)).hosts, key=lambda each: (each.role != CONTROL_PLANE, each.name))
    voters = {member.host: member for member in members if not member.learner}
    newest = newest_snapshot(overview)
    planes = sorted(overview.hosts, key=lambda each: each.name)
    away = [plane for plane in planes if not plane.connected]
    are_up = await asyncio.gather(*(probes.is_up(each.address) for each in away))
    return Served(
        address=overview.address,
        control_planes=tuple(_control_plane(plane, voters.get(plane.name)) for plane in planes),
        has_quorum=_has_quorum(members, planes),
        connected=tuple(host.name for host in hosts if host.connected),
        running=tuple(each.name for each, is_up in zip(away, are_up, strict=True) if is_up),
        unconfirmed=overview.unconfirmed,
        operators_unconfirmed=overview.operators_unconfirmed,
        diverged=tuple(host.name for host in hosts if host.diverged and host.connected),
        external_etcd=bool(overview.cluster.external_etcd),
        data_problem=overview.data_problem,
        snapshots=tuple(snapshot.name for snapshot in overview.snapshots),
        newest_snapshot=overview.newer_snapshot or (newest.name if newest else ""),
        unfinished=next(filter(_is_unfinished, reversed(overview.operations)), None),
    )


def _has_quorum(members: Sequence[EtcdMember], planes: Sequence[HostOverview]) -> bool:
    """A full etcd has a leader, but is not healthy. If no member answers in time, the agents have probed for longer."""
    if any(member.version for member in members):
        return any(member.healthy or member.leader for member in members)
    reports = (plane.status.condition("etcd") for plane in planes if plane.connected and plane.status)
    return any(report.ok for report in reports if report)


def _control_plane(host: HostOverview, member: EtcdMember | None) -> ControlPlane:
    found = ControlPlane(
        host.name,
        "connected" if host.connected else "revoked" if host.identity == "revoked" else "disconnected",
        "present" if member else "none",
        member.raft_index if member else 0,
    )
    report = host.status.condition("etcd") if host.status else None
    if member is None or member.version or host.status is None:
        return found
    if host.status.missing_data:  # whatever etcd has logged
        return dataclasses.replace(found, etcd="disk-missing")
    cause = explain("etcd", report.log) if report and report.failed else None
    return dataclasses.replace(found, etcd="lost") if cause and cause.unusable else found


def _is_unfinished(operation: OperationState) -> bool:
    if operation.kind != "etcd-restore" or operation.status == "succeeded":
        return False
    has_stopped_etcd = any(phase.name == STOP_PHASE and phase.started for phase in operation.phases)
    return operation.status == "running" or (has_stopped_etcd and operation.resumable and not operation.superseded_by)


async def from_hosts(problem: str, options: RestoreOptions, lost: Sequence[str], secret: Callable[[], str]) -> Unserved:
    """Ask the hosts that this host or the backup knows. Needs root. Raises KubefortError if the state is unreadable."""
    own = await probes.own_state()
    if own.state == "none" and not options.source:
        return Unserved(await cluster_view.gather(own, is_member=bool(own.ca)), problem)
    stored = own.stored or await (_of_backup(options, secret()) if own.state == "none" else probes.stored_state())
    planes = stored.replica.control_planes
    replicated = stored.replicated
    if own.state == "none" and own.ca and own.spec:  # the host knows better than an old backup
        current = {plane.name: plane.address for plane in own.spec.control_planes()}
        planes = current if own.spec.is_control_plane else planes | current
        replicated = bool(own.spec.store_epoch)
    is_member = bool(own.ca) or (own.host in planes and os.path.exists(paths.ETCD_DATA / "member"))
    names = {canonical(address): name for name, address in planes.items()}
    coordinator = names.get(canonical(stored.address), "" if replicated else stored.address)
    hosts = planes | ({coordinator: stored.address} if coordinator else {})
    if not is_member and own.state == "none" and set(hosts) <= set(lost):
        hosts = {}  # the restore of a whole cluster itself refuses if they still run
    return Unserved(
        view=await cluster_view.gather(own, hosts, stored.cas, is_member),
        problem=problem,
        state="restored" if own.state == "single" and stored.unconfirmed else own.state,
        coordinator=coordinator,
        is_outside=coordinator not in planes,
        has_its_address=canonical(stored.address) in map(canonical, await this_host.addresses()),
        replicated=replicated,
        addresses=(stored.address, *planes.values()),
        snapshots=stored.snapshots,
        saved=clock(stored.saved),
        unverified=stored.unverified,
    )


async def _of_backup(options: RestoreOptions, secret: str) -> StoredState:
    with restore_cluster.workspace() as work:
        found = await coordinator_setup.call(
            "cannot read the backup",
            *("--state-dir", str(work), "--log-level", "error", "describe"),
            *("--backup", options.source, "--s3-endpoint", options.s3_endpoint, "--downloads", options.downloads),
            *options.trust_flags,
            stdin=f"{secret}\n",
            timeout=backup.TIMEOUT_S,
        )
    return document.decode(found, StoredState, "the output of `kubefort-coordinator describe`")
