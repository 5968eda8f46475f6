"""kfctl reconnect: connect this host to the coordinator at a new address."""

from __future__ import annotations

import click

from kfctl.cli.options import DURATION, Output, config_of, mutating, output_option, run


@click.command()
@click.argument("address")
@click.option(
    "--wait",
    type=DURATION,
    help="How long to wait for a coordinator that cannot be reached. By default, the command does not wait.",
)
@mutating()
@output_option
@click.pass_context
def command(context: click.Context, address: str, wait: float | None, dry_run: bool, output: Output) -> None:
    """Connect this host to the coordinator at a new address.

    Run this command as root on a host of the cluster, after the coordinator was restored on another host or the cluster
    was moved to another network. ADDRESS is the new address of the coordinator.

    The host keeps its identity and needs no token. It verifies the coordinator with the CA certificate that it already
    has. On a machine outside the cluster, the command updates only kfctl.json. It is safe to run again.

    \b
    Examples:
      # Connect to the coordinator at 10.1.0.1
      kfctl reconnect 10.1.0.1
      # Wait for a coordinator that is not running yet
      kfctl reconnect 10.1.0.1 --wait 10m
    """
    from kfctl.actions.reconnect import reconnect

    run(reconnect(config_of(context), address, wait or 0.0, dry_run, output))
