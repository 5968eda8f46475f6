"""kfctl status: the whole picture on one page."""

from __future__ import annotations

import click

from kfctl.cli.options import Output, config_of, example, output_option


@click.command(epilog=example("kfctl status"))
@output_option
@click.pass_context
def command(context: click.Context, output: Output) -> None:
    """The cluster, its hosts, and what is being done. Exit code 1 where something is wrong."""
    from kfctl.api.client import ask
    from kfctl.cli.exit_codes import FAILED
    from kfctl.output.diagnosis import findings, healthy
    from kfctl.output.formatting import echo_json
    from kfctl.output.status import page

    overview = ask(config_of(context), lambda client: client.checked_overview())
    if output == "json":
        echo_json({"healthy": healthy(overview), "findings": findings(overview), "overview": overview})
    else:
        click.echo(page(overview))
    if not healthy(overview):
        context.exit(FAILED)
