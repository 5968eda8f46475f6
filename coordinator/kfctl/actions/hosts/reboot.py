"""Start a rolling reboot, which may include the host that kfctl runs on."""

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
    config: Path, arguments: RebootArguments, timeout: float, output: Output, *, dry_run: bool, yes: bool
) -> None:
    """Start the reboot and follow it. Unless `yes` is set, ask first."""
    await _warn_if_this_host_reboots(config, arguments)
    if dry_run or not yes:
        await perform(config, "reboot", arguments, timeout, output, dry_run=dry_run, ask=confirm)
        return
    async with connect(config) as client:
        plan = await preview(client, "reboot", arguments, yes=True)
    arguments = assume_yes(arguments, losses.of(plan.operations))
    await perform(config, "reboot", arguments, timeout, output, printed_warnings=plan.warnings)


async def _warn_if_this_host_reboots(config: Path, arguments: RebootArguments) -> None:
    """Say how to follow the rollout afterwards, if it includes the host that kfctl runs on."""
    machine_id = this_host.machine_id()
    async with connect(config) as client:
        overview = await client.overview(HostQuery(machine_id=machine_id) if machine_id else NO_HOSTS)
    if not machine_id:
        return
    for host in overview.hosts:
        is_this_host = host.status is not None and host.status.facts.machine_id == machine_id
        will_reboot = arguments.all or host.name in arguments.hosts
        if is_this_host and will_reboot:
            click.echo(
                f"Note: kfctl runs on {host.name} and exits when that host reboots. The rollout continues; "
                "run `kfctl operation watch` afterwards to follow it, or `kfctl operation list` to see its result.",
                err=True,
            )
