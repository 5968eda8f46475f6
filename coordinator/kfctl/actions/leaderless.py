"""Commands that must work when etcd is lost or full, so that none of several coordinators can lead."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import click
from kubefort.diagnosis.cluster import power_on
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model import coordinators, document, fixes
from kubefort.model.etcd_operation import DefragmentEtcdArguments
from kubefort.model.etcd_status import EtcdMember, EtcdStatus
from kubefort.model.fleet import DISCONNECTED, NO_HOSTS, HostQuery
from kubefort.model.health import Problem, Reason
from kubefort.model.overview import Overview, SnapshotOverview
from kubefort.model.restore import StoredState
from kubefort.system import files, paths
from kubefort.system.reachability import is_reachable

from kfctl.actions.operation import perform
from kfctl.api.client import connect
from kfctl.cli.options import Output
from kfctl.local import coordinator_setup, this_host
from kfctl.local.coordinator_setup import is_replica as is_replica
from kfctl.local.enrolment import stored_spec

ELECTION_S = coordinators.ELECTION_S
PROBE_S, DESCRIBE_S = 2.0, 30.0
RECONNECT_S = 90.0
"""How long agents may need to find a coordinator, after trying the hosts that are lost."""
FREE_SPACE_S = 180.0
"""How long to wait for the coordinators to free space in a full etcd. Each tries once a minute."""


async def has_leader(config: Path, timeout: float | None = None) -> bool:
    """Return whether a coordinator is the leader, waiting for `timeout` seconds or as long as an election takes."""
    return await wait_for(config, lambda _: True, ELECTION_S if timeout is None else timeout)


async def take_over(config: Path, new_address: str = "") -> None:
    """Make this host the only coordinator, using its copy of the state. Raises Refused if it has none."""
    known = coordinators.load(paths.COORDINATORS)
    if known is None or not (paths.COORDINATOR / paths.LOCAL_OPERATOR).exists():
        raise Refused(
            "this host has no local copy of the coordinator state in etcd", "run the command on a control-plane host"
        )
    files.write(paths.FORCE_TAKEOVER, new_address or known.address, 0o600)
    await this_host.start_service(coordinator_setup.UNIT, restart=True)
    await has_leader(config, RECONNECT_S)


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


async def etcd_members() -> tuple[EtcdMember, ...]:
    """Return the etcd members as this host finds them, or () if it cannot ask them."""
    try:
        found = await coordinator_setup.call("cannot ask the etcd members for their status", "etcd-status")
    except KubefortError:
        return ()
    return document.decode(found, EtcdStatus, "the status of etcd").members


def lost_quorum(members: Sequence[EtcdMember]) -> Problem | None:
    """Return the finding for too few members that respond. A healthy member proves that the others are only slow."""
    voters = [each for each in members if not each.learner]
    silent = [each for each in voters if not each.version]
    running, needed = len(voters) - len(silent), len(voters) // 2 + 1
    if not silent or running >= needed or any(each.healthy for each in members):
        return None
    lost = [each.host or each.name for each in silent]
    if survivor := next((each.host for each in voters if each.version), ""):
        restore = _restore(lost, survivor, "only if their data is lost")
    else:
        when = "on a control-plane host, only if all etcd data is lost; see `kfctl etcd snapshot list`"
        restore = fixes.by_hand(when, "kfctl", "restore", "--snapshot", "NAME", destructive=True)
    return Problem(
        Reason.ETCD_QUORUM_LOST,
        f"etcd has no quorum: {running} of {len(voters)} members running, {needed} required",
        "until it has, the API is unavailable and no coordinator leads",
        (
            *(
                fixes.inspect(
                    "kfctl", "doctor", shows="shows why etcd does not respond there", host=each.host or each.name
                )
                for each in silent
            ),
            fixes.by_hand('if a setting makes them exit, follow "If a setting stops etcd" in the documentation'),
            restore,
        ),
        tuple(each.host for each in silent if each.host),
    )


async def hosts_down() -> Problem | None:
    """On a host with one of several coordinators, return the finding for the others that do not answer, if any."""
    if (spec := stored_spec() if is_replica() else None) is None:
        return None
    others = [each for each in spec.control_planes() if each.name != spec.node.name]
    answers = await asyncio.gather(*(is_reachable(each.address, PROBE_S) for each in others))
    if not (down := tuple(each.name for each, answers_now in zip(others, answers, strict=True) if not answers_now)):
        return None
    count, needed = len(others) + 1, (len(others) + 1) // 2 + 1
    what = f"{len(down)} of {count} control-plane hosts are down, or cut off from this one: {', '.join(down)}"
    unsafe = await _keep_off(down)
    leave = "leave {} off: it was revoked or left out of a restore, and can form a second cluster"
    todo = (
        *power_on([name for name in down if name not in unsafe]),
        *(fixes.by_hand(leave.format(name)) for name in unsafe),
    )
    if count - len(down) >= needed:
        return Problem(Reason.HOST_UNREACHABLE, what, "", todo, down)
    why = f"etcd needs {needed} members; until then, the API is unavailable and no coordinator leads"
    restore = _restore(down, spec.node.name, "only if they stay off for good")
    return Problem(Reason.HOST_UNREACHABLE, what, why, (*todo, restore), down)


def _restore(lost: Sequence[str], host: str, only_if: str) -> fixes.Fix:
    when = f"{only_if}; keeps the data of the newest surviving member"
    return fixes.kfctl("restore", "--lost", ",".join(lost), when=when, host=host, destructive=True)


async def _keep_off(down: Sequence[str]) -> list[str]:
    """Return the hosts that must not start, as far as this host knows. Its copy of the state may be unreadable."""
    if os.path.exists(paths.FORCE_TAKEOVER):  # a restore has begun to go on without them
        return [*down]
    try:
        found = await coordinator_setup.call("cannot read the coordinator state", "describe", timeout=DESCRIBE_S)
        keep_off = document.decode(found, StoredState, "the output of `kubefort-coordinator describe`").keep_off
    except KubefortError:
        return []
    return [name for name in down if name in keep_off]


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
