"""Start a rolling reboot, which may include the host that kfctl runs on."""

from __future__ import annotations

from pathlib import Path

import click
from kubefort.model.operations.reboot import RebootArguments
from kubefort.model.reports.fleet import NO_HOSTS, HostQuery

from kfctl.actions.operation import assume_yes, perform, preview
from kfctl.api.client import connect
from kfctl.cli.options import Output, confirm
from kfctl.local import this_host
from kfctl.output import losses


async def reboot(
    config: Path,
    arguments: RebootArguments,
    timeout: float,
    dry_run: bool,
    output: Output,
    *,
    yes: bool,
) -> None:
    """Start the reboot and follow it. Say how to follow it afterwards if this host is among those that reboot."""
    own = this_host.machine_id()
    async with connect(config) as client:
        hosts = (await client.overview(HostQuery(machine_id=own) if own else NO_HOSTS)).hosts
    for host in hosts:
        if (
            own
            and host.status
            and host.status.facts.machine_id == own
            and (arguments.all or host.name in arguments.hosts)
        ):
            click.echo(
                f"Note: kfctl runs on {host.name} and exits when that host reboots. The rollout continues; "
                "run `kfctl operation watch` afterwards to follow it, or `kfctl operation list` to see its result.",
                err=True,
            )
    if dry_run or not yes:
        await perform(config, "reboot", arguments, timeout, dry_run, output, confirm)
        return
    async with connect(config) as client:
        plan = await preview(client, "reboot", arguments, yes=True)
    arguments = assume_yes(arguments, losses.of(plan.operations))
    await perform(config, "reboot", arguments, timeout, False, output, shown=plan.warnings)
