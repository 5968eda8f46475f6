"""kfctl nodes: list the cluster's hosts."""

from __future__ import annotations

import click

from kfctl.cli.options import Output, config_of, output_option


@click.command()
@output_option
@click.pass_context
def command(context: click.Context, output: Output) -> None:
    """List the cluster's hosts.

    The output shows each host's role, address, stage (how far it has joined; "node" means fully joined) and status,
    when its agent last reported, and whether its containerd is the host's own or the bundle's. It also shows the
    running kernel, the uptime, and whether the host requires a reboot (see `kfctl node reboot`).

    \b
    Examples:
      # List the hosts
      kfctl nodes
      # Print the full status of every host
      kfctl nodes -o json
    """
    from kfctl.api.client import call
    from kfctl.output.formatting import echo_json
    from kfctl.output.status import hosts

    overview = call(config_of(context), lambda client: client.overview())
    if output == "json":
        echo_json(overview.hosts)
    else:
        click.echo(hosts(overview, boots=True))
