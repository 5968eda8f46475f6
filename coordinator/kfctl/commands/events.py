"""kfctl events: what happened on the hosts."""

from __future__ import annotations

import click

from kfctl.cli.options import Output, config_of, example, output_option, run


@click.command(epilog=example("kfctl events -f --host cp1"))
@click.option("-f", "--follow", is_flag=True, help="Go on with what happens from now on.")
@click.option("--host", default="", help="Only this host's.")
@output_option
@click.pass_context
def command(context: click.Context, follow: bool, host: str, output: Output) -> None:
    """What the agents did and found, oldest first; with the difference that was put right."""
    from kfctl.actions.events import show_events

    run(show_events(config_of(context), host, follow, output))
