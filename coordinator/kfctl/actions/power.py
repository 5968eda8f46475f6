"""Show a host's power, and power it on."""

from __future__ import annotations

from pathlib import Path

import click
from kubefort.model.power_record import PowerArguments

from kfctl.actions.operation import perform
from kfctl.api.client import connect
from kfctl.cli.options import Output
from kfctl.output.formatting import echo_json


async def show(config: Path, host: str, output: Output) -> None:
    """Print what the host's BMC reports now. Raises Refused if that says nothing about the host."""
    async with connect(config) as client:
        reading = await client.power(host)
    if output == "json":
        echo_json(reading)
    elif reading.identity == "matches":
        click.echo(f"{host} is {reading.state}")
    else:
        click.echo(f"{host} is {reading.state}, but no system UUID shows that the BMC belongs to it")


async def power_on(config: Path, arguments: PowerArguments, timeout: float, dry_run: bool, output: Output) -> None:
    """Power a host on."""
    await perform(config, "node-power", arguments, timeout, dry_run, output)
