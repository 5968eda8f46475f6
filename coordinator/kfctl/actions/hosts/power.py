"""Show a host's power, and power it on. Both work while etcd has no quorum, and so no coordinator leads."""

from pathlib import Path

import click
from kubefort.model import document
from kubefort.model.operations.power_record import PowerArguments
from kubefort.model.settings.power import PowerReading

from kfctl.actions.operation import perform
from kfctl.actions.recovery import leaderless
from kfctl.api.client import connect
from kfctl.cli.options import Output
from kfctl.local import coordinator_setup
from kfctl.output.formatting import echo_json, print_result


async def show(config: Path, host: str, output: Output) -> None:
    """Print what the host's BMC reports now. Raises Refused if that says nothing about the host."""
    if await _is_leaderless(config):
        reading = await _call_bmc_locally(host)
    else:
        async with connect(config) as client:
            reading = await client.power(host)
    if output == "json":
        echo_json(reading)
    elif reading.identity == "matches":
        click.echo(f"{host} is {reading.state}")
    else:
        click.echo(f"{host} is {reading.state}, but no system UUID shows that the BMC belongs to it")


async def power_on(config: Path, arguments: PowerArguments, timeout: float, output: Output, *, dry_run: bool) -> None:
    """Power a host on. Without a leader, call its BMC from this host instead of starting an operation."""
    if not await _is_leaderless(config):
        await perform(config, "node-power", arguments, timeout, output, dry_run=dry_run)
        return
    host = arguments.host
    flags = []
    if not dry_run:
        flags.append("--on")
        if arguments.force:
            flags.append("--force")
    reading_before = await _call_bmc_locally(host, *flags)
    if reading_before.state == "on":
        print_result(output, f"{host} is on already", "unchanged", host=host)
    elif dry_run:
        print_result(output, f"would power on {host}", "dry-run", host=host)
    else:
        print_result(output, f"told the BMC to power on {host}", "succeeded", host=host)


async def _is_leaderless(config: Path) -> bool:
    return leaderless.is_replica() and not await leaderless.has_leader(config)


async def _call_bmc_locally(host: str, *flags: str) -> PowerReading:
    click.echo("No coordinator is the leader. Using this host's copy of the coordinator state.", err=True)
    answer = await coordinator_setup.call("the call to the BMC failed", "power", *flags, "--", host)
    return document.decode(answer, PowerReading, "the power state")
