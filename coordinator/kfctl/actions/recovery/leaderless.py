"""Commands that must work when etcd is lost or full, so that none of several coordinators can lead."""

from __future__ import annotations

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
FREE_SPACE_S = 180.0
"""How long to wait for the coordinators to free space in a full etcd. Each tries once a minute."""


async def has_leader(config: Path, timeout: float | None = None) -> bool:
    """Return whether a coordinator is the leader, waiting for `timeout` seconds or as long as an election takes."""
    return await wait_for(config, lambda _: True, ELECTION_S if timeout is None else timeout)


async def ask_and_take_over(config: Path, without: Sequence[str], yes: bool, dry_run: bool, output: Output) -> None:
    """Run `kfctl coordinator take-over`. Raises Refused unless all hosts that are not in `without` allow it."""
    this_host.require_root("coordinator take-over")
    disks.require_data("state", "coordinator")
    with this_host.exclusive_lock("coordinator take-over", "wait for it to finish"):
        if is_replica():
            await has_leader(config)  # an election may be running
        own = await probes.own_state()
        if own.state == "single":
            return print_result(output, f"{own.host} already has the only coordinator.", "unchanged", host=own.host)
        step = restore_decision.take_over(await cluster_view.gather(own), without)
        if isinstance(step, restore_decision.RestoreRefusal):
            raise Refused(step.message, step.hint)
        click.echo("\n".join((f"Next: {step.title}.", *(f"Warning: {lose}." for lose in step.loses))), err=True)
        if dry_run:
            return print_result(output, "Dry run. Nothing was changed.", "dry-run", host=own.host, warnings=step.loses)
        if not yes:
            confirm("Continue?")
        await take_over(config)
        click.echo("Waiting for the agents on the control-plane hosts to connect.", err=True)

        def are_back(away: Overview) -> bool:
            return all(host.name in without or host.role != CONTROL_PLANE for host in away.hosts)

        await wait_for(config, are_back, RECONNECT_S)
    text = f"{own.host} runs the only coordinator. Run `kfctl doctor`; the others return once etcd is healthy."
    return print_result(output, text, "taken-over", host=own.host, warnings=step.loses)


async def take_over(config: Path, new_address: str = "") -> None:
    """Make this host the only coordinator, using its copy of the state.

    Raises Refused if it has none or a host sees a leader by now, and Unavailable if the coordinator does not serve.
    """
    own = await probes.own_state()
    if own.stored is None or own.state != "replica":
        raise Refused(
            "this host has no local copy of the coordinator state in etcd", "run the command on a control-plane host"
        )

    async def check() -> None:
        if refusal := restore_decision.has_leader(await cluster_view.gather(own)):
            raise Refused(refusal.message, refusal.hint)

    address = own.spec.node.address if own.spec else own.stored.replica.control_planes[own.host]
    await probes.restart_alone(new_address or address, check)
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


def diagnose(view: ClusterView, error: KubefortError, said: str = "") -> list[Finding]:
    """Explain `error`, for which kfctl can use no coordinator. `said` is the status line of this host's coordinator.

    Hosts that are down come first. Only if they do not explain the missing leader, etcd is next.
    """
    why = [said]
    todo = fixes.hinted(error.hint)
    todo = todo or (fixes.by_hand("on the coordinator's host", "systemctl", "status", coordinator_setup.UNIT),)
    found = list(hosts_down(view))
    if better := view.with_leader or view.rejecting:
        what = "a coordinator runs on, or is seen from" if view.with_leader else "this host is unknown to the state on"
        why.append(f"{what} {', '.join(better)}")
        best = max(better, key=lambda name: (view.answers[name].serving, name != view.host))
        todo += (fixes.inspect("kfctl", "doctor", shows="shows the cluster", host=best),)
    elif view.has_replica and view.newest and isinstance(error, Unavailable):
        if found and not view.has_majority:
            return found
        if quorum := _lost_quorum(view):
            return [*found, quorum]
        members = [each for each in view.etcd or () if not each.healthy]
        why += [f"etcd on {member.name}: {member.problem}" for member in members] if view.etcd else ["cannot ask etcd"]
        todo = (fixes.wait(f"check again after an election, in {ELECTION_S:.0f} s"),)
        if members and not found:
            todo += (fixes.kfctl("etcd", "defrag", when="if a member has the alarm NOSPACE"),)
        todo += (_take_over(view, "if no leader is elected, as when etcd has older data"),)
    return [*found, findings.COORDINATOR_UNAVAILABLE.report(error.message, "; ".join(filter(None, why)), fixes=todo)]


def hosts_down(view: ClusterView) -> Iterator[Finding]:
    """Yield the finding for the control-plane hosts that do not answer, and one for what cannot be known about them."""
    if not view.down or view.with_leader or view.rejecting:  # another host can tell more
        return
    count = len(view.answers)
    down = tuple(view.down)
    what = f"{len(down)} of {count} control-plane hosts are down, or cut off from this one: {', '.join(down)}"
    leave = "leave {} off: it was revoked, removed or left out of a restore, and can form a second cluster"
    todo = [fixes.by_hand(leave.format(name)) for name in view.keep_off]
    why = ""
    # A restore that no answering host knows of ran on a silent one. It takes a second silent host to be left out.
    is_known = bool(view.copies) and len(view.silent) == 1
    for name in (name for name in down if name not in view.keep_off):
        text = f"power on {name}, or repair the network" + ("" if is_known else ", unless a restore has left it out")
        todo.append(fixes.power_on(name, text) if view.copies else fixes.by_hand(text))
    if not view.has_majority:
        why = "until most etcd members are back, the API is unavailable"
        when = "only if they stay off for good; keeps the data of the newest surviving member"
        if (
            view.has_replica
            and view.newest
            and (without_coordinator := [name for name in view.silent if name in view.up])
        ):
            # A restore would refuse. Such a host may still be joining, and then has no coordinator to repair.
            names = ", ".join(without_coordinator)
            todo.append(_take_over(view, f"only if they stay off for good, and {names} has no newer state"))
        elif view.newest:
            todo.append(fixes.kfctl("restore", "--lost", ",".join(down), when=when, host=view.newest, destructive=True))
        else:
            todo.append(fixes.by_hand("only if they stay off for good, run `kfctl restore BACKUP`"))
    yield findings.HOST_UNREACHABLE.report(what, why, fixes=fixes.ordered(todo), hosts=down)
    if not is_known and len(view.keep_off) < len(down):
        yield findings.STATE_MAY_BE_OUTDATED.report(
            detail=f"the coordinator state on {', '.join(view.silent)} cannot be read from here, and may be newer",
        )


def _lost_quorum(view: ClusterView) -> Finding | None:
    """Return the finding for too few members that respond. A healthy member proves that the others are only slow."""
    voters = [each for each in view.etcd or () if not each.learner]
    silent = [voter for voter in voters if not voter.version]
    running = len(voters) - len(silent)
    needed = len(voters) // 2 + 1
    if not silent or running >= needed or any(voter.healthy for voter in voters):
        return None
    hosts = tuple(each.host for each in silent if each.host)
    shows = "shows why etcd does not respond there"
    return findings.ETCD_QUORUM_LOST.report(
        f"etcd has no quorum: {running} of {len(voters)} members running, {needed} required",
        "until it has, the API is unavailable and no coordinator leads",
        fixes=(
            *(fixes.inspect("kfctl", "doctor", shows=shows, host=name) for name in hosts if name not in view.down),
            *(fix for each in hosts_down(view) for fix in each.fixes if fix.kind == "power-on"),
            _take_over(view, "if the members keep exiting, for example because of a setting"),
        ),
        hosts=hosts,
    )


def _take_over(view: ClusterView, when: str) -> fixes.Fix:
    """Only a coordinator can tell a wrong setting from lost data, so a restore is never the first step."""
    command = ("coordinator", "take-over", *(("--without", ",".join(view.silent)) if view.silent else ()))
    when += "; then `kfctl doctor` names the repair, after which the other coordinators return"
    return fixes.kfctl(*command, when=when, host=view.newest, destructive=bool(view.silent))


async def defragment(config: Path, timeout: float, dry_run: bool, output: Output) -> None:
    """Defragment etcd. If it is too full for a coordinator to lead, wait until the coordinators have freed space."""
    end = time.monotonic() + min(timeout, FREE_SPACE_S)
    while True:
        try:
            return await perform(config, "defragment-etcd", DefragmentEtcdArguments(), timeout, dry_run, output)
        except Unavailable:
            if dry_run or not is_replica() or time.monotonic() >= end:
                raise
        click.echo("No coordinator is the leader. If etcd is full, they are freeing space. Waiting.", err=True)
        await asyncio.sleep(1.0)
        await has_leader(config, end - time.monotonic())


async def _local_snapshots() -> tuple[SnapshotOverview, ...]:
    listed = await coordinator_setup.call("cannot read this host's copy of the coordinator state", "snapshots")
    return document.decode(listed, tuple[SnapshotOverview, ...], "the list of snapshots")


async def wait_for(config: Path, ready: Callable[[Overview], bool], seconds: float) -> bool:
    """Return whether a leader's overview, which lists the disconnected hosts, becomes `ready` in time."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        with contextlib.suppress(Unavailable):
            async with connect(config, wait_s=0.0) as client:
                if ready(await client.overview(HostQuery(states=DISCONNECTED, brief=True))):
                    return True
        await asyncio.sleep(1.0)
    return False
