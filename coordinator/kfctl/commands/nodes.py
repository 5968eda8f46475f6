"""kfctl nodes: one line per host."""

from __future__ import annotations

import click

from kfctl.cli.options import Output, config_of, example, output_option


@click.command(epilog=example("kfctl nodes -o json"))
@output_option
@click.pass_context
def command(context: click.Context, output: Output) -> None:
    """The hosts: role, address, how far they are, and when they were last seen."""
    from kfctl.api.client import ask
    from kfctl.output.formatting import echo_json
    from kfctl.output.status import hosts

    overview = ask(config_of(context), lambda client: client.overview())
    if output == "json":
        echo_json(overview.hosts)
    else:
        click.echo(hosts(overview))
