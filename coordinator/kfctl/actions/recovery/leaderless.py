"""Commands that must work when etcd is lost or full, so that none of several coordinators can lead."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import click
from kubefort import findings
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model import document
from kubefort.model.hosts import coordinators
from kubefort.model.operations.etcd_operation import DefragmentEtcdArguments
from kubefort.model.reports import fixes
from kubefort.model.reports.fleet import DISCONNECTED, NO_HOSTS, HostQuery
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import Overview, SnapshotOverview
from kubefort.model.settings.cluster import CONTROL_PLANE

from kfctl.actions.operation import perform
from kfctl.actions.recovery import cluster_view, restore_decision
from kfctl.actions.recovery.cluster_view import ClusterView
from kfctl.api.client import connect
from kfctl.cli.options import Output, confirm
from kfctl.local import coordinator_setup, disks, probes, this_host
from kfctl.local.coordinator_setup import is_replica as is_replica
from kfctl.output.formatting import print_result

ELECTION_S = coordinators.ELECTION_S
RECONNECT_S = 90.0
"""How long agents may need to find a coordinator, after trying the hosts that are lost."""
STARTING_S = 120.0
"""For this long after a boot, a missing quorum or leader is no evidence of a fault."""
FREE_SPACE_S = 180.0
"""How long to wait for the coordinators to free space in a full etcd. Each tries once a minute."""


async def has_leader(config: Path, timeout: float | None = None) -> bool:
    """Return whether a coordinator is the leader, waiting for `timeout` seconds or as long as an election takes."""
    return await wait_for(config, lambda _: True, ELECTION_S if timeout is None else timeout)


async def ask_and_take_over(config: Path, without: Sequence[str], output: Output, *, yes: bool, dry_run: bool) -> None:
    """Run `kfctl coordinator take-over`. Raises Refused unless all hosts that are not in `without` allow it."""
    this_host.require_root("coordinator take-over")
    disks.require_data("state", "coordinator")
    with this_host.exclusive_lock("coordinator take-over", "wait for it to finish"):
        if is_replica():
            await has_leader(config)  # only to wait for an election that may be running
        local = await probes.local_state()
        if local.state == "single":
            print_result(output, f"{local.host} already has the only coordinator.", "unchanged", host=local.host)
            return
        step = restore_decision.take_over(await cluster_view.gather(local), without)
        if isinstance(step, restore_decision.RestoreRefusal):
            raise Refused(step.message, step.hint)
        click.echo(f"Next: {step.title}.", err=True)
        for loss in step.loses:
            click.echo(f"Warning: {loss}.", err=True)
        if dry_run:
            print_result(output, "Dry run. Nothing was changed.", "dry-run", host=local.host, warnings=step.loses)
            return
        if not yes:
            confirm("Continue?")
        await take_over(config)
        click.echo("Waiting for the agents on the control-plane hosts to connect.", err=True)

        def control_planes_are_back(disconnected: Overview) -> bool:
            return all(host.name in without or host.role != CONTROL_PLANE for host in disconnected.hosts)

        await wait_for(config, control_planes_are_back, RECONNECT_S)
    text = f"{local.host} runs the only coordinator. Run `kfctl doctor`; the others return once etcd is healthy."
    print_result(output, text, "taken-over", host=local.host, warnings=step.loses)


async def take_over(config: Path, new_address: str | None = None) -> None:
    """Make this host the only coordinator, using its copy of the state.

    Raises Refused if it has none or a host sees a leader by now, and Unavailable if the coordinator does not serve.
    """
    local = await probes.local_state()
    if local.stored is None or local.state != "replica":
        raise Refused(
            "this host has no local copy of the coordinator state in etcd", "run the command on a control-plane host"
        )

    async def require_no_leader() -> None:
        if refusal := restore_decision.refuse_if_leader(await cluster_view.gather(local)):
            raise Refused(refusal.message, refusal.hint)

    address = local.spec.node.address if local.spec else local.stored.replica.control_planes[local.host]
    await probes.restart_alone(new_address or address, require_no_leader)
    if not await has_leader(config, RECONNECT_S):
        raise Unavailable("the coordinator has not taken over", f"run `journalctl -u {coordinator_setup.UNIT} -n 50`")


async def snapshots(config: Path) -> tuple[SnapshotOverview, ...]:
    """Return the snapshots that the leader knows or, if there is no leader, those in this host's copy of the state."""
    try:
        async with connect(config) as client:
            return (await client.overview(NO_HOSTS)).snapshots
    except Unavailable:
        if not is_replica():
            raise
    click.echo("No coordinator is the leader. Using this host's copy of the coordinator state.", err=True)
    return await _local_snapshots()


def diagnose(view: ClusterView, error: KubefortError, status_line: str | None = None) -> list[Finding]:
    """Explain `error`, for which kfctl can use no coordinator. `status_line` is that of this host's coordinator.

    Hosts that are down come first. Only if they do not explain the missing leader, etcd is next.
    """
    host_findings = list(hosts_down(view))
    details = [status_line] if status_line else []
    next_steps = fixes.hinted(error.hint)
    if not next_steps:
        next_steps = (fixes.by_hand("on the coordinator's host", "systemctl", "status", coordinator_setup.UNIT),)

    if view.with_leader:
        details.append(f"a coordinator runs on, or is seen from {', '.join(view.with_leader)}")
        next_steps += (_doctor_elsewhere_fix(view, view.with_leader),)
    elif view.rejecting:
        details.append(f"this host is unknown to the state on {', '.join(view.rejecting)}")
        next_steps += (_doctor_elsewhere_fix(view, view.rejecting),)
    elif view.has_replica and view.newest and isinstance(error, Unavailable):
        # There are several coordinators with a copy of the state, but none leads. An election needs etcd's quorum.
        if host_findings and not view.has_majority:
            return host_findings  # the hosts that are down explain the missing quorum
        if view.uptime_s < STARTING_S:
            return [*host_findings, _still_starting_finding(view)]
        if quorum_finding := _quorum_loss_finding(view):
            return [*host_findings, quorum_finding]
        unhealthy_members = [member for member in view.etcd or () if not member.healthy]
        details += [f"etcd on {member.name}: {member.problem}" for member in unhealthy_members]
        if not view.etcd:
            details.append("cannot ask etcd")
        next_steps = (fixes.wait(f"check again after an election, in {ELECTION_S:.0f} s"),)
        is_unhealthy_with_all_hosts_up = bool(unhealthy_members) and not host_findings
        if is_unhealthy_with_all_hosts_up:
            next_steps += (fixes.kfctl("etcd", "defrag", when="if a member has the alarm NOSPACE"),)
        next_steps += (_take_over_fix(view, "if no leader is elected, as when etcd has older data"),)
    return [
        *host_findings,
        findings.COORDINATOR_UNAVAILABLE.report(error.message, "; ".join(details), fixes=next_steps),
    ]


def _still_starting_finding(view: ClusterView) -> Finding:
    return findings.COORDINATOR_UNAVAILABLE.report(
        f"{view.host} booted {view.uptime_s:.0f} s ago, and the cluster is probably still starting",
        "the etcd members start one after another, then the API servers, and then the coordinators",
        fixes=(fixes.wait(f"check again in {STARTING_S - view.uptime_s:.0f} s"),),
    )


def _doctor_elsewhere_fix(view: ClusterView, hosts: Sequence[str]) -> fixes.Fix:
    """Suggest `kfctl doctor` on one of `hosts`: preferably where a coordinator serves, and else not on this host."""
    best_host = max(hosts, key=lambda name: (view.answers[name].serving, name != view.host))
    return fixes.inspect("kfctl", "doctor", shows="shows the cluster", host=best_host)


def hosts_down(view: ClusterView) -> Iterator[Finding]:
    """Yield the finding for the control-plane hosts that do not answer, and one for what cannot be known about them.

    A host that a restore has left out must stay off, so the advice to power one on depends on whether every
    restore is known. `view.copies` has the hosts that reported their copy of the coordinator state, and
    `view.silent` the other hosts that did not, whether they are up or down.
    """
    # If a host sees a leader or rejects this one, `kfctl doctor` on that host can tell more.
    if not view.down or view.with_leader or view.rejecting:
        return
    down = tuple(view.down)
    # A restore that no answering host knows of must have run on a silent host, and have left out a second silent one.
    knows_all_restores = bool(view.copies) and len(view.silent) == 1
    may_return = [name for name in down if name not in view.keep_off]

    next_steps = [
        fixes.by_hand(
            f"leave {name} off: it was revoked, removed or left out of a restore, and can form a second cluster"
        )
        for name in view.keep_off
    ]
    for name in may_return:
        text = f"power on {name}, or repair the network"
        if not knows_all_restores:
            text += ", unless a restore has left it out"
        if view.copies:
            next_steps.append(fixes.power_on(name, text))
        else:
            # Without any copy of the state, nothing tells which hosts must stay off, so a person has to decide.
            next_steps.append(fixes.by_hand(text))
    detail = ""
    if not view.has_majority:
        detail = "until most etcd members are back, the API is unavailable"
        next_steps.append(_fix_for_lost_majority(view))

    message = (
        f"{len(down)} of {len(view.answers)} control-plane hosts are down, or cut off from this one: {', '.join(down)}"
    )
    yield findings.HOST_UNREACHABLE.report(message, detail, fixes=fixes.ordered(next_steps), hosts=down)
    if may_return and not knows_all_restores:
        yield findings.STATE_MAY_BE_OUTDATED.report(
            detail=f"the coordinator state on {', '.join(view.silent)} cannot be read from here, and may be newer",
        )


def _fix_for_lost_majority(view: ClusterView) -> fixes.Fix:
    """Return the last resort, in case most control-plane hosts never come back."""
    if view.newest is None:
        return fixes.by_hand("only if they stay off for good, run `kfctl restore BACKUP`")
    up_without_coordinator = [name for name in view.silent if name in view.up]
    if view.has_replica and up_without_coordinator:
        # A restore would refuse. Such a host may still be joining, and then has no coordinator to repair.
        names = ", ".join(up_without_coordinator)
        return _take_over_fix(view, f"only if they stay off for good, and {names} has no newer state")
    when = "only if they stay off for good; keeps the data of the newest surviving member"
    return fixes.kfctl("restore", "--lost", ",".join(view.down), when=when, host=view.newest, destructive=True)


def _quorum_loss_finding(view: ClusterView) -> Finding | None:
    """Return a finding if too few etcd members respond for a quorum, otherwise None."""
    voters = [member for member in view.etcd or () if not member.learner]
    unresponsive = [voter for voter in voters if not voter.version]  # a member that responds reports its version
    running = len(voters) - len(unresponsive)
    needed = len(voters) // 2 + 1
    if not unresponsive or running >= needed:
        return None
    if any(voter.healthy for voter in voters):  # this proves a quorum, so the others are only slow
        return None
    hosts = tuple(member.host for member in unresponsive if member.host)
    next_steps = [
        fixes.inspect("kfctl", "doctor", shows="shows why etcd does not respond there", host=name)
        for name in hosts
        if name not in view.down
    ]
    for finding in hosts_down(view):
        next_steps += [fix for fix in finding.fixes if fix.kind == "power-on"]
    next_steps.append(_take_over_fix(view, "if the members keep exiting and no disk is full, as after a bad setting"))
    return findings.ETCD_QUORUM_LOST.report(
        f"etcd has no quorum: {running} of {len(voters)} members running, {needed} required",
        "until it has, the API is unavailable and no coordinator leads",
        fixes=tuple(next_steps),
        hosts=hosts,
    )


def _take_over_fix(view: ClusterView, when: str) -> fixes.Fix:
    """Suggest a take-over. It comes before a restore, because only a coordinator can tell a bad setting from a loss."""
    command = ["coordinator", "take-over"]
    if view.silent:
        command += ["--without", ",".join(view.silent)]
    when += "; then `kfctl doctor` names the repair, after which the other coordinators return"
    return fixes.kfctl(*command, when=when, host=view.newest or "", destructive=bool(view.silent))


async def defragment(config: Path, timeout: float, output: Output, *, dry_run: bool) -> None:
    """Defragment etcd. If it is too full for a coordinator to lead, wait until the coordinators have freed space."""
    deadline = time.monotonic() + min(timeout, FREE_SPACE_S)
    while True:
        try:
            return await perform(config, "defragment-etcd", DefragmentEtcdArguments(), timeout, output, dry_run=dry_run)
        except Unavailable:
            if dry_run or not is_replica() or time.monotonic() >= deadline:
                raise
        click.echo("No coordinator is the leader. If etcd is full, they are freeing space. Waiting.", err=True)
        await asyncio.sleep(1.0)
        await has_leader(config, deadline - time.monotonic())


async def _local_snapshots() -> tuple[SnapshotOverview, ...]:
    listed = await coordinator_setup.call("cannot read this host's copy of the coordinator state", "snapshots")
    return document.decode(listed, tuple[SnapshotOverview, ...], "the list of snapshots")


async def wait_for(config: Path, ready: Callable[[Overview], bool], seconds: float) -> bool:
    """Return whether a leader's overview, which lists the disconnected hosts, becomes `ready` in time."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with contextlib.suppress(Unavailable):
            async with connect(config, wait_s=0.0) as client:
                if ready(await client.overview(HostQuery(states=DISCONNECTED, brief=True))):
                    return True
        await asyncio.sleep(1.0)
    return False
