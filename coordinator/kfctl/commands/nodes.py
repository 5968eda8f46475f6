"""kfctl nodes: list the cluster's hosts."""

from pathlib import Path
from typing import Any

import click

from kfctl.cli.host_options import host_selectors, query_of, require_found, state_option
from kfctl.cli.options import Output, output_option
lazy from kfctl.api.client import call
lazy from kfctl.output.formatting import echo_json
lazy from kfctl.output.status import SCREENFUL, counts, hosts


@click.command()
@host_selectors
@state_option
@output_option
@click.pass_obj
def command(config: Path, /, output: Output, **selectors: Any) -> None:
    """List the cluster's hosts.

    The output shows each host's role, address, stage (how far it has joined; "node" means fully joined) and status,
    when its agent last reported, the versions of containerd and runc, and whether each is the host's own or the
    bundle's. It also shows the version of etcd, the running kernel, the uptime, and whether the host requires a reboot
    (see `kfctl node reboot`).

    Unhealthy hosts come first. If there are many hosts, a summary is printed to standard error before the table.

    \b
    Examples:
      # List the hosts
      kfctl nodes
      # List the unreachable workers in one zone
      kfctl nodes --role=worker --status=Unreachable -l zone=a
      # Print the full status of every host
      kfctl nodes -o json
    """
    query = query_of(**selectors)
    overview = call(config, lambda client: client.overview(query))
    require_found(overview)
    if output == "json":
        echo_json(overview.hosts)
    else:
        if overview.summary.hosts > SCREENFUL:
            click.echo(f"Hosts {counts(overview.summary)}\n", err=True)
        click.echo(hosts(overview, wide=True))
