"""Collect the facts from which `kfctl restore` decides, from the coordinator or from the hosts. Changes nothing."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Literal

from kubefort.errors import Refused
from kubefort.kubeadm.addresses import canonical
from kubefort.model import document
from kubefort.model.operations.etcd_operation import STOP_PHASE
from kubefort.model.operations.operation import OperationState
from kubefort.model.operations.restore import StoredState
from kubefort.model.reports.crash_signatures import explain
from kubefort.model.reports.etcd_status import EtcdMember
from kubefort.model.reports.fleet import BRIEF_HOSTS, CONTROL_PLANES
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.system import file_status, paths

from kfctl.actions.recovery import backup, cluster_view, restore_cluster
from kfctl.actions.recovery.restore_cluster import RestoreOptions
from kfctl.actions.recovery.restore_decision import ControlPlane, FactsFromCoordinator, FactsFromHosts
from kfctl.api.client import Client
from kfctl.local import coordinator_setup, probes, this_host
from kfctl.output.formatting import clock


async def from_coordinator(client: Client) -> FactsFromCoordinator:
    """Return what the coordinator knows. Raises Refused if it has no cluster."""
    overview = await client.overview(CONTROL_PLANES)
    members = (await client.etcd_status()).members
    if overview.cluster is None:
        raise Refused(
            f"the coordinator at {overview.address} has no cluster",
            f"to restore a backup on its host, first {restore_cluster.CLEAN}",
        )
    all_hosts = (await client.overview(BRIEF_HOSTS)).hosts
    control_planes_first = sorted(all_hosts, key=lambda host: (host.role != CONTROL_PLANE, host.name))
    connected_hosts = [host for host in control_planes_first if host.connected]
    voters_by_host = {member.host: member for member in members if not member.learner}
    control_planes = sorted(overview.hosts, key=lambda host: host.name)
    disconnected = [host for host in control_planes if not host.connected]
    return FactsFromCoordinator(
        address=overview.address,
        control_planes=tuple(_assess_control_plane(host, voters_by_host.get(host.name)) for host in control_planes),
        has_quorum=_has_quorum(members, control_planes),
        connected=tuple(host.name for host in connected_hosts),
        running=await _hosts_that_answer(disconnected),
        unconfirmed=overview.unconfirmed,
        operators_unconfirmed=overview.operators_unconfirmed,
        diverged=tuple(host.name for host in connected_hosts if host.diverged),
        external_etcd=bool(overview.cluster.external_etcd),
        data_problem=overview.data_problem or None,
        snapshots=tuple(snapshot.name for snapshot in overview.snapshots),
        newest_snapshot=_newest_snapshot_name(overview),
        unfinished=_last_unfinished_restore(overview),
    )


async def _hosts_that_answer(hosts: Sequence[HostOverview]) -> tuple[str, ...]:
    """Return the names of those hosts that can be reached on the network."""
    are_up = await asyncio.gather(*(probes.is_up(host.address) for host in hosts))
    return tuple(host.name for host, is_up in zip(hosts, are_up, strict=True) if is_up)


def _newest_snapshot_name(overview: Overview) -> str | None:
    if overview.newer_snapshot:
        return overview.newer_snapshot
    snapshot = overview.newest_snapshot
    return snapshot.name if snapshot else None


def _last_unfinished_restore(overview: Overview) -> OperationState | None:
    for operation in reversed(overview.operations):
        if _is_unfinished_restore(operation):
            return operation
    return None


def _has_quorum(members: Sequence[EtcdMember], control_planes: Sequence[HostOverview]) -> bool:
    has_any_answered = any(member.version for member in members)  # a member that answers reports its version
    if has_any_answered:
        # A full etcd is not healthy, but it has a leader.
        return any(member.healthy or member.leader for member in members)
    # No member has answered in time. Use the reports of the agents, which probe for longer.
    for host in control_planes:
        if host.connected and host.status:
            condition = host.status.condition("etcd")
            if condition and condition.ok:
                return True
    return False


def _assess_control_plane(host: HostOverview, member: EtcdMember | None) -> ControlPlane:
    """Combine what the coordinator knows of a host's agent and of its voting etcd member, if it has one."""
    agent: Literal["connected", "disconnected", "revoked"]
    if host.connected:
        agent = "connected"
    elif host.identity == "revoked":
        agent = "revoked"
    else:
        agent = "disconnected"
    if member is None:
        return ControlPlane(host.name, agent, etcd="none")
    return ControlPlane(host.name, agent, _assess_etcd_data(host, member), member.raft_index)


def _assess_etcd_data(host: HostOverview, member: EtcdMember) -> Literal["present", "disk-missing", "lost"]:
    """Judge a member's data. It counts as present unless the agent's report shows otherwise."""
    has_answered = bool(member.version)
    if has_answered or host.status is None:
        return "present"
    if host.status.missing_data:  # whatever etcd has logged
        return "disk-missing"
    condition = host.status.condition("etcd")
    if condition and condition.failed:
        cause = explain("etcd", condition.log)
        if cause and cause.unusable:
            return "lost"
    return "present"


def _is_unfinished_restore(operation: OperationState) -> bool:
    if operation.kind != "etcd-restore" or operation.status == "succeeded":
        return False
    has_stopped_etcd = any(phase.name == STOP_PHASE and phase.started for phase in operation.phases)
    return operation.status == "running" or (has_stopped_etcd and operation.resumable and not operation.superseded_by)


async def from_hosts(
    problem: str, options: RestoreOptions, lost: Sequence[str], secret: Callable[[], str]
) -> FactsFromHosts:
    """Ask the hosts that this host or the backup knows. Needs root. Raises KubefortError if the state is unreadable.

    `problem` says why no coordinator can be used. `secret` returns the key of the backup, and may prompt for it.
    """
    local = await probes.local_state()
    has_joined = bool(local.ca)
    has_no_state = local.state == "none"
    if has_no_state and not options.source:
        return FactsFromHosts(await cluster_view.gather(local, is_member=has_joined), problem)
    # Learn the cluster's hosts from this host's coordinator state or, if it has none, from the backup.
    if local.stored is not None:
        stored = local.stored
    elif has_no_state:
        stored = await _read_backup(options, secret())
    else:
        stored = await probes.stored_state()

    control_planes = stored.replica.control_planes
    replicated = stored.replicated
    if has_no_state and has_joined and local.spec:  # the host knows better than an old backup
        in_spec = {host.name: host.address for host in local.spec.control_planes()}
        if local.spec.is_control_plane:
            control_planes = in_spec
        else:
            control_planes = control_planes | in_spec
        # The epoch is 0 unless every control-plane host runs a coordinator.
        replicated = bool(local.spec.store_epoch)
    # A control-plane host that has lost its agent's identity is still a member if it has its etcd data.
    is_member = has_joined or (local.host in control_planes and file_status.exists(paths.ETCD_DATA / "member"))

    coordinator = _coordinator_name(stored.address, control_planes, replicated=replicated)
    hosts_to_ask = dict(control_planes)
    if coordinator:
        hosts_to_ask[coordinator] = stored.address
    if has_no_state and not is_member and all(name in lost for name in hosts_to_ask):
        # This is a new host, and the operator has named all others as lost. Ask none of them here: the restore of a
        # whole cluster has its own check that they no longer run.
        hosts_to_ask = {}
    view = await cluster_view.gather(local, hosts_to_ask, stored.cas, is_member=is_member)
    own_addresses = {canonical(address) for address in await this_host.addresses()}
    is_restored_from_backup = local.state == "single" and stored.unconfirmed
    return FactsFromHosts(
        view=view,
        problem=problem,
        state="restored" if is_restored_from_backup else local.state,
        coordinator=coordinator,
        is_outside=coordinator not in control_planes,
        has_its_address=canonical(stored.address) in own_addresses,
        replicated=replicated,
        addresses=(stored.address, *control_planes.values()),
        snapshots=stored.snapshots,
        saved=clock(stored.saved),
        unverified=stored.unverified or None,
    )


def _coordinator_name(address: str, control_planes: Mapping[str, str], *, replicated: bool) -> str | None:
    """Return the name of the control-plane host at the coordinator's address.

    If there is none, return the address for a single coordinator, which can run outside the cluster, or else None.
    """
    names_by_address = {canonical(host_address): name for name, host_address in control_planes.items()}
    if canonical(address) in names_by_address:
        return names_by_address[canonical(address)]
    return None if replicated else address


async def _read_backup(options: RestoreOptions, secret: str) -> StoredState:
    with restore_cluster.workspace() as work:
        arguments = ["--state-dir", str(work), "--log-level", "error", "describe", "--backup", options.source]
        arguments += ["--s3-endpoint", options.s3_endpoint, "--downloads", options.downloads, *options.trust_flags]
        answer = await coordinator_setup.call(
            "cannot read the backup", *arguments, stdin=f"{secret}\n", timeout=backup.TIMEOUT_S
        )
    return document.decode(answer, StoredState, "the output of `kubefort-coordinator describe`")
