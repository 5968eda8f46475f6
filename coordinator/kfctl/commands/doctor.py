"""kfctl doctor: what is wrong, why, and what to type."""

from __future__ import annotations

import click

from kfctl.cli.options import Output, config_of, example, output_option, run


@click.command(epilog=example("kfctl doctor"))
@output_option
@click.pass_context
def command(context: click.Context, output: Output) -> None:
    """What is wrong, why, and what to type. Exit code 1 where something is."""
    from kfctl.actions.doctor import examine
    from kfctl.cli.exit_codes import FAILED
    from kfctl.output.formatting import echo_json

    found = run(examine(config_of(context)))
    if output == "json":
        echo_json(found)
    else:
        for finding in found:
            where = f"{finding.host}: " if finding.host else ""
            click.echo(click.style(f"{finding.severity}: ", bold=True) + where + finding.what)
            if finding.why:
                click.echo(f"  why   {finding.why}")
            for text in finding.command.splitlines():
                click.echo(f"  do    {text}")
        if not found:
            click.echo("Nothing is wrong.")
    if any(finding.severity == "error" for finding in found):
        context.exit(FAILED)
