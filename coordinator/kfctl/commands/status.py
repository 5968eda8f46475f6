"""kfctl status: show the health of the cluster."""

from __future__ import annotations

import click

from kfctl.cli.options import Output, config_of, output_option


@click.command()
@output_option
@click.pass_context
def command(context: click.Context, output: Output) -> None:
    """Show the health of the cluster.

    The command runs a health check and shows the cluster, its hosts, running operations and any problems. The exit code
    is 1 if the cluster is unhealthy. For causes and fixes, run `kfctl doctor`.

    \b
    Examples:
      # Check the cluster
      kfctl status
    """
    from kfctl.api.client import call
    from kfctl.cli.exit_codes import FAILED
    from kfctl.output.diagnosis import findings, healthy
    from kfctl.output.formatting import echo_json
    from kfctl.output.status import page

    overview = call(config_of(context), lambda client: client.checked_overview())
    if output == "json":
        echo_json({"healthy": healthy(overview), "findings": findings(overview), "overview": overview})
    else:
        click.echo(page(overview))
    if not healthy(overview):
        context.exit(FAILED)
