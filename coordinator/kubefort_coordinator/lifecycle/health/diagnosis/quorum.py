"""Detect that etcd has lost its quorum, from what the control-plane hosts report, and suggest how to get it back."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from kubefort import findings
from kubefort.model.hosts.status import Condition
from kubefort.model.operations.etcd_operation import JOIN_PHASE
from kubefort.model.reports import fixes
from kubefort.model.reports.crash_signatures import explain
from kubefort.model.reports.fixes import Fix, Fixes
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster


@dataclass(frozen=True)
class _VotingMembers:
    """The state of etcd's voting members, by host name.

    Attributes:
        count: The number of members, without the `stopped` ones.
        conditions: What each connected host reports about its member.
        exited: The member has exited, or waits for a missing disk.
        data_lost: Those of `exited` whose data is unusable.
        unreachable: The host does not respond on the network.
        stopped: An unfinished restore or rebuild has stopped the member. It still has its data.
    """

    count: int
    conditions: dict[str, Condition]
    exited: list[str]
    data_lost: list[str]
    unreachable: list[str]
    stopped: list[str]

    @property
    def quorum(self) -> int:
        return self.count // 2 + 1

    @property
    def running(self) -> int:
        return self.count - len(self.exited) - len(self.unreachable)


def problems(overview: Overview) -> Iterator[Finding]:
    """Report a lost etcd quorum, which blocks automatic repair."""
    cluster = overview.cluster
    if cluster is None or cluster.external_etcd:
        return
    if not any(host.connected and host.status for host in overview.control_planes):
        return
    members = _read_members(overview)
    if not members.count and overview.running:
        return  # a restore stops all members for a while
    if _has_quorum(members):
        return
    todo = _fixes(members, cluster, overview)
    yield findings.ETCD_QUORUM_LOST.report(_describe_loss(members), _describe_causes(members), fixes=todo)


def _read_members(overview: Overview) -> _VotingMembers:
    """Classify etcd's voting members by what their hosts report. See _VotingMembers for the classes."""
    joining = [host for host in _joining_hosts(overview) if _etcd_condition(host)]
    learners = _learners(overview)
    voters = [host for host in (*overview.control_planes, *joining) if host.name not in learners]

    conditions = {}
    exited = []
    data_lost = []
    stopped = []
    for host in voters:
        status = host.status
        if not host.connected or status is None:
            continue
        condition = status.condition("etcd")
        if condition is None:
            # The host has converged and reports its components, so its spec has no etcd member.
            if status.converged and status.condition("kubelet") is not None:
                stopped.append(host.name)
            continue
        conditions[host.name] = condition
        if status.missing_data:
            # A disk is missing. The data returns with it, so it is not lost, whatever etcd has logged.
            exited.append(host.name)
        elif condition.log:
            # The agent attaches log lines only to a component that has exited.
            exited.append(host.name)
            crash = explain("etcd", condition.log)
            if crash is not None and crash.unusable:
                data_lost.append(host.name)

    unreachable = [host.name for host in voters if host.unreachable]
    return _VotingMembers(len(voters) - len(stopped), conditions, exited, data_lost, unreachable, stopped)


def _joining_hosts(overview: Overview) -> list[HostOverview]:
    """Return the control-plane hosts that have begun to join, and have not finished."""
    return [
        host for host in overview.known_hosts if host.role == CONTROL_PLANE and host.stage not in ("node", "absent")
    ]


def _etcd_condition(host: HostOverview) -> Condition | None:
    """Return what a host reports about its etcd member, or None if it has none or is not connected."""
    return host.status.condition("etcd") if host.connected and host.status else None


def _learners(overview: Overview) -> set[str]:
    """Return the hosts that an operation has only begun to add to etcd. They have no vote, and may lack data."""
    last_join_status = {}
    for operation in overview.operations:
        for phase in operation.phases:
            if phase.name == JOIN_PHASE and phase.started:
                last_join_status[phase.host] = phase.status
    learners = {name for name, status in last_join_status.items() if status != "done"}

    # A member that is healthy has been promoted, whatever became of the operation.
    for host in overview.known_hosts:
        condition = _etcd_condition(host)
        if condition is not None and condition.ok:
            learners.discard(host.name)
    return learners


def _has_quorum(members: _VotingMembers) -> bool:
    if members.running >= members.quorum:
        return True
    # A healthy member proves that a quorum exists, even if the coordinator cannot reach the other hosts.
    enough_may_be_running = members.count - len(members.exited) >= members.quorum
    return enough_may_be_running and any(not condition.failed for condition in members.conditions.values())


def _describe_loss(members: _VotingMembers) -> str:
    if not members.count:
        return "etcd is stopped on all hosts"
    counts = f"{members.running} of {members.count} members"
    if members.unreachable and not members.exited:
        return f"etcd has no quorum among reachable hosts: {counts}, {members.quorum} required"
    return f"etcd has no quorum: {counts} running, {members.quorum} required"


def _describe_causes(members: _VotingMembers) -> str:
    causes = []
    if members.unreachable:
        causes.append(f"the coordinator cannot reach {', '.join(members.unreachable)}")
    if members.data_lost:
        causes.append(f"the etcd data on {', '.join(members.data_lost)} is lost")
    if members.stopped:
        causes.append(f"an unfinished restore or rebuild has stopped the member on {', '.join(members.stopped)}")
    return "; ".join(causes)


def _fixes(members: _VotingMembers, cluster: Cluster, overview: Overview) -> Fixes:
    """Suggest to power hosts on, then to repair members, and a restore only if too few reachable members have data."""
    unreachable_joining = [host.name for host in _joining_hosts(overview) if host.unreachable]  # they may have data
    todo = list(power_on(members.unreachable + unreachable_joining))

    # Suggest a repair even if too many seem to be lost: one of those may be a learner, which the quorum does not need.
    members_with_data = members.count - len(members.data_lost)
    repairable = [name for name in members.exited if name not in members.data_lost]
    if repairable:
        advice = f"repair etcd on {', '.join(repairable)} first (see above)"
        if members_with_data >= members.quorum:
            advice += "; the other members are then rebuilt automatically"
        todo.append(fixes.by_hand(advice))
        if _has_custom_etcd_settings(cluster):
            when = "if a setting such as extraArgs stops etcd, correct it; this needs no quorum and keeps the data"
            todo.append(fixes.by_hand(when, "kfctl", "config", "edit"))

    reachable_with_data = members_with_data - len(members.unreachable)
    if reachable_with_data < members.quorum:
        todo += _restore_fixes(members, overview)
    return tuple(todo)


def power_on(names: Sequence[str]) -> Fixes:
    """Return a fix for each control-plane host that is down."""
    return tuple(fixes.power_on(name, f"power on {name}, or repair the network") for name in names)


def _has_custom_etcd_settings(cluster: Cluster) -> bool:
    etcd = cluster.component("etcd")
    settings = (etcd.extra_args, etcd.extra_envs, etcd.extra_volumes, etcd.patch, cluster.files)
    return any(settings)


def _restore_fixes(members: _VotingMembers, overview: Overview) -> Iterator[Fix]:
    """Yield the ways to restore etcd: from a surviving member if there is one, or else from a snapshot."""
    # Unlike members.unreachable, this includes learners and joining hosts.
    lost_hosts = [host.name for host in overview.known_hosts if host.role == CONTROL_PLANE and host.unreachable]
    for host in overview.control_planes:
        if host.paused_until > overview.time and host.name not in lost_hosts:
            yield fixes.kfctl("node", "unpause", host.name, when="a paused host is neither rebuilt nor restored")
    if not lost_hosts:
        yield fixes.inspect("kfctl", "restore", "--dry-run", shows="shows what has survived, and what would be lost")

    survivors = [name for name in members.conditions if name not in members.data_lost]
    # After an unfinished restore, only the operator can choose whose data to keep.
    must_choose = _has_unfinished_restore(overview)
    if survivors and not must_choose:
        yield _restore_command(lost_hosts, effect="keeps the data of the newest surviving member")
    # With one survivor, the command above already uses its data. With none, the stopped members still have data.
    if must_choose or len(survivors) != 1:
        for name in survivors + members.stopped:
            yield _restore_command(lost_hosts, "--from-host", name, effect="keeps that host's data")
    snapshot = overview.newest_snapshot
    if not survivors and snapshot is not None:
        yield _restore_command(lost_hosts, "--snapshot", snapshot.name, effect="loses every later change")


def _has_unfinished_restore(overview: Overview) -> bool:
    return any(
        operation.kind == "etcd-restore" and operation.status != "succeeded" and not operation.superseded_by
        for operation in overview.operations
    )


def _restore_command(lost_hosts: Sequence[str], *flags: str, effect: str) -> Fix:
    """Return `kfctl restore` with these flags. It gives up the `lost_hosts` for good."""
    if not lost_hosts:
        return fixes.kfctl("restore", *flags, when=effect, destructive=True)
    when = f"only if {', '.join(lost_hosts)} can never start again; {effect}"
    return fixes.kfctl("restore", "--lost", ",".join(lost_hosts), *flags, when=when, destructive=True)
