"""Diagnose a full etcd, and raise its quota, whether or not a coordinator leads.

    check ─▶ (take over) ─▶ configure: restart the members, clear the alarm, record the quota ─▶ defragment

A full etcd grants no lease, so none of several coordinators can lead. This host then continues as the only one, and the
others return by themselves once etcd is healthy. Only a coordinator's operation restarts members, so a second command
cannot stop a second member: it follows the first one's operation. Each attempt starts from what it finds.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import get_args

import click
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model import document
from kubefort.model.operations.etcd_operation import RAISE_QUOTA_PHASE, DefragmentEtcdArguments
from kubefort.model.operations.operation import ConfigureArguments, GateSettings, OperationState
from kubefort.model.reports.etcd_status import EtcdMember
from kubefort.model.reports.fleet import NO_HOSTS, HostQuery
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import Overview
from kubefort.model.settings import etcd_quota
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster
from kubefort.model.settings.rollout_defaults import GateName
from kubefort.system.paths import ETCD_DATA
from msgspec.structs import replace

from kfctl.actions.operation import print_dry_run
from kfctl.actions.recovery import cluster_view, restore_decision
from kfctl.actions.recovery.cluster_view import ClusterView
from kfctl.api import credentials
from kfctl.api.client import Client
from kfctl.cli import contexts
from kfctl.cli.options import Output
from kfctl.local import coordinator_setup, disks, probes, this_host
from kfctl.local.probes import LocalState
from kfctl.output.formatting import print_result
from kfctl.output.progress import follow, raise_unless_succeeded, reporter

COMMAND = "etcd defrag --quota"
LEADER_WAIT_S = 5.0
RETRY_S = 120.0
"""How long to try without any progress. This covers an election, another host's takeover, and reconnecting agents."""
MAX_PAUSE_S = 5.0


class _LeaderLost(Exception):
    """The coordinator has stopped serving during an operation. If etcd is full, waiting would not bring it back."""


async def diagnose(view: ClusterView) -> tuple[Finding, ...]:
    """Return the finding EtcdFull if that is why no coordinator leads, and otherwise ()."""
    if view.with_leader or not _is_full(view.etcd or ()):
        return ()
    try:
        output = await coordinator_setup.call("cannot find out what fills etcd", "etcd-space")
        return document.decode(output, tuple[Finding, ...], "the output of `kubefort-coordinator etcd-space`")
    except KubefortError:
        return ()


def require_safe_quota(
    quota: int, cluster: Cluster, members: Sequence[EtcdMember], free_mib: Mapping[str, int | None]
) -> None:
    """Raise Refused unless every member can take the quota. `free_mib` has the free space on etcd's disk by host.

    Raises Unavailable if a member or the free space of its disk is unknown, which may change.
    """
    if cluster.external_etcd:
        raise Refused("cannot raise the quota of an external etcd", f"set --{etcd_quota.FLAG} on its members")
    wanted = etcd_quota.as_quantity(quota)
    current = etcd_quota.quota_bytes(cluster)
    if current is None or quota < current:
        found = "unlimited" if current is None else etcd_quota.as_quantity(current)
        raise Refused(
            f"cannot raise etcd's quota to {wanted}: it is {found} already",
            "to lower it, run `kfctl config edit`; to free space, run `kfctl etcd defrag`",
        )
    if not members:
        raise Refused(f"cannot raise etcd's quota to {wanted}: no etcd member is known", "run `kfctl doctor`")
    _require_all_respond(members)

    db_size = max(member.db_size for member in members)
    suggestion = f"run `kfctl {COMMAND} {etcd_quota.as_quantity(etcd_quota.suggested_quota(db_size, current))}`"
    if quota > max(current, etcd_quota.largest_quota(db_size)):
        advised = etcd_quota.as_quantity(etcd_quota.ADVISED_MAX_BYTES)
        raise Refused(f"cannot raise etcd's quota to {wanted}: etcd advises at most {advised}", suggestion)
    if not etcd_quota.has_headroom(db_size, quota):
        raise Refused(f"a quota of {wanted} leaves no headroom: etcd's database uses {db_size >> 20} MiB", suggestion)
    for member in members:
        _require_disk_space(quota, member, free_mib.get(member.host))


def _require_all_respond(members: Sequence[EtcdMember]) -> None:
    for member in members:
        if not member.version:
            message = f"cannot restart the etcd members one at a time: the one on {member.name} does not respond"
            raise Unavailable(message, "run `kfctl doctor`, and repair that member first")


def _require_disk_space(quota: int, member: EtcdMember, free_mib: int | None) -> None:
    if free_mib is None:
        message = f"cannot check the disk of etcd on {member.name}: the host has not reported its free space"
        raise Unavailable(message, "run `kfctl doctor`")
    free = free_mib << 20
    needed = etcd_quota.disk_bytes_needed(member.db_size, quota)
    if free >= needed:
        return
    hint = f"free space in {ETCD_DATA} on {member.name}, and run the command again"
    fitting_mib = (quota - (needed - free)) >> 20
    if etcd_quota.has_headroom(member.db_size, fitting_mib << 20):
        hint += f"; that disk now allows a quota of at most {fitting_mib}Mi"
    shortage = f"{ETCD_DATA} has {free_mib} MiB free (requires {needed >> 20} MiB)"
    raise Refused(f"cannot raise the quota of etcd on {member.name}: {shortage}", hint)


def _with_advice_if_remote(blocker: Unavailable) -> Unavailable:
    """Return the error, with where to run the command if only a takeover may help, which this machine cannot do."""
    if not contexts.is_remote():
        return blocker
    advice = "if etcd is too full for a coordinator to lead, run the command as root on a control-plane host"
    return Unavailable(blocker.message, f"{blocker.hint}\n{advice}".lstrip())


@dataclass
class QuotaRaise:
    """One run of `kfctl etcd defrag --quota`. `quota` is in bytes, and `timeout` in seconds for each operation."""

    config: Path
    quota: int
    timeout: float
    output: Output
    dry_run: bool = False

    async def run(self) -> None:
        """Raise the quota and defragment etcd. Raises Refused before anything has changed if that is unsafe."""
        if not contexts.is_remote():  # only a takeover acts on this host, and a remote cluster never gets one
            this_host.require_root(f"{COMMAND} {etcd_quota.as_quantity(self.quota)}")
        # Load these only once: after a takeover, the other hosts lose root's credentials until they run a coordinator.
        operator = credentials.load(self.config)
        give_up_at = time.monotonic() + RETRY_S
        while True:
            try:
                async with Client(operator) as client:
                    await client.wait_for_leader(LEADER_WAIT_S)
                    await client.check_version()
                    return await self._with_leader(client)
            except _LeaderLost:
                give_up_at = time.monotonic() + RETRY_S
                continue
            except Unavailable as error:
                blocker = error
            try:
                if await self._take_over_if_full():
                    if self.dry_run:
                        return None
                    give_up_at = time.monotonic() + RETRY_S
                    continue
            except Unavailable as error:
                blocker = error
            if self.dry_run or time.monotonic() >= give_up_at:
                raise _with_advice_if_remote(blocker)
            click.echo(f"Waiting: {blocker.message}.", err=True)
            # Two hosts that try to take over at once both give way. A random pause lets one of them go first.
            await asyncio.sleep(random.SystemRandom().uniform(0.0, MAX_PAUSE_S))

    async def _with_leader(self, client: Client) -> None:
        """Have the coordinator raise the quota, unless all members have it already, and then defragment etcd."""
        overview = await client.overview(HostQuery(role=CONTROL_PLANE))
        if not self.dry_run and (running := await _running_change(client, overview)):
            await self._follow(client, running.id)
            overview = await client.overview(HostQuery(role=CONTROL_PLANE))
        cluster = overview.cluster
        if cluster is None:
            raise Refused("there is no cluster", "run `kfctl init`")

        # After an unfinished rollout, a member may have a lower quota than the cluster's settings show.
        is_unfinished = any("etcd" in host.pending_settings for host in overview.control_planes)
        if etcd_quota.quota_bytes(cluster) != self.quota or is_unfinished:
            members = (await client.etcd_status()).members
            free_mib = {host.name: host.status.etcd_free_mib for host in overview.control_planes if host.status}
            require_safe_quota(self.quota, cluster, members, free_mib)
            operation = await self._start_change(client, cluster, is_full=_is_full(members))
            if self.dry_run:
                print_dry_run(operation, self.output)
                return
            raise_unless_succeeded(await self._follow(client, operation.id))
            # The disks were checked only for the new quota. A defragmentation needs space for a copy of the database.
            click.echo("The quota is raised, so you can delete objects even if the defragmentation fails.", err=True)

        operation = await client.start("defragment-etcd", DefragmentEtcdArguments(), dry_run=self.dry_run)
        if self.dry_run:
            print_dry_run(operation, self.output)
            return
        raise_unless_succeeded(await self._follow(client, operation.id))
        text = (
            f"etcd accepts writes, and its quota is {etcd_quota.as_quantity(self.quota)}. "
            "Delete the objects that you do not need, and run `kfctl etcd defrag`. If you keep a cluster.yaml, set "
            f'{etcd_quota.FLAG}: "{self.quota}" in its components.etcd.extraArgs.'
        )
        with contextlib.closing(reporter(self.output)) as report:
            report.result(text, status="succeeded", quota=self.quota)

    async def _start_change(self, client: Client, cluster: Cluster, *, is_full: bool) -> OperationState:
        settings = etcd_quota.with_quota(cluster.component("etcd"), self.quota)
        arguments = ConfigureArguments(components={"etcd": settings}, skip_unreachable=True)
        if is_full:
            # Nodes and pods recover only after the last restart, so the gates would have nothing left to protect.
            arguments = replace(arguments, gate=GateSettings(settle_s=0.0, ignored=get_args(GateName)))
        try:
            return await client.start("configure", arguments, dry_run=self.dry_run)
        except Refused as error:
            if await _running_change(client, await client.overview(NO_HOSTS)):  # a second command has just started it
                raise Unavailable(error.message, error.hint) from error
            raise

    async def _follow(self, client: Client, id: str) -> OperationState:
        """Report an operation until it ends, and return its last state. Raises _LeaderLost."""

        async def states() -> AsyncIterator[OperationState]:
            try:
                async for state in client.states(id):
                    yield state
            except Unavailable as error:
                raise _LeaderLost from error

        with contextlib.closing(reporter(self.output)) as report:
            return await follow(states, report, self.timeout)

    async def _take_over_if_full(self) -> bool:
        """Make this host the only coordinator if etcd is too full for any to lead. Return whether it is.

        Raises Unavailable if another attempt may succeed, and Refused if not. A dry run only prints the steps.
        """
        if not coordinator_setup.is_replica():
            return False
        disks.require_data("state", "coordinator")
        async with contextlib.AsyncExitStack() as stack:
            try:
                stack.enter_context(this_host.exclusive_lock("coordinator take-over", "wait for it to finish"))
            except Refused as error:
                raise Unavailable(error.message, error.hint) from error
            local = await probes.local_state()
            view = await cluster_view.gather(local)
            if local.spec is None or view.etcd is None or not _is_full(view.etcd):
                return False
            # This is first, because the next check would advise a takeover without that host, which does not help.
            _require_all_respond(view.etcd)
            _require_takeover_allowed(view)
            free_mib = {name: copy.etcd_free_mib for name, copy in view.copies.items()}
            require_safe_quota(self.quota, local.spec.cluster, view.etcd, free_mib)
            if self.dry_run:
                self._print_plan(local)
            else:
                await _take_over(local, local.spec.node.address)
        return True

    def _print_plan(self, local: LocalState) -> None:
        steps = (
            f"Run the only coordinator on {local.host}, which aborts running operations",
            f"Restart one etcd member at a time with a quota of {etcd_quota.as_quantity(self.quota)}",
            "Clear the NOSPACE alarm, and record the quota in the cluster's settings",
            "Defragment etcd, and start the other coordinators again",
        )
        text = "\n  ".join(("Dry run. These steps would run:", *steps))
        print_result(self.output, text, "dry-run", quota=self.quota, steps=steps)


async def _take_over(local: LocalState, address: str) -> None:
    async def check_again() -> None:
        # A silent coordinator counts too: it may be restarting, because a second command has just taken over there.
        _require_takeover_allowed(await cluster_view.gather(local))

    await probes.restart_alone(address, check_again)
    click.echo(f"etcd is too full to elect a leader, so {local.host} runs the only coordinator for now.", err=True)


def _require_takeover_allowed(view: ClusterView) -> None:
    """Raise Unavailable if another host leads, is taking over, has newer state, or does not answer."""
    if view.with_leader:
        leaders = ", ".join(view.with_leader)
        raise Unavailable(f"a coordinator is taking over on, or is seen from, {leaders}", "run the command there")
    step = restore_decision.take_over(view, without=())
    if isinstance(step, restore_decision.RestoreRefusal):
        raise Unavailable(step.message, step.hint)


async def _running_change(client: Client, overview: Overview) -> OperationState | None:
    """Return the running operation that is changing etcd's quota, or None."""
    for summary in overview.running:
        operation = await client.with_all_phases(summary)
        if any(phase.name == RAISE_QUOTA_PHASE for phase in operation.phases):
            return operation
    return None


def _is_full(members: Sequence[EtcdMember]) -> bool:
    return any(member.full for member in members)
