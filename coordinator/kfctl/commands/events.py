"""kfctl events: show the events of the cluster's hosts."""

from pathlib import Path

import click

from kfctl.cli.options import Output, output_option, run
lazy from kfctl.actions.diagnostics.events import show_events


@click.command()
@click.option("-f", "--follow", is_flag=True, help="Keep streaming new events.")
@click.option("--host", default="", metavar="HOST", help="Show only the events of this host.")
@output_option
@click.pass_obj
def command(config: Path, *, follow: bool, host: str, output: Output) -> None:
    """Show events from the cluster's hosts.

    Events record what the agents and the coordinator detected and changed, oldest first. A planned change has the
    reason ChangeApplied. Repaired drift is a warning with the reason DriftRepaired, and includes the diff. For
    Kubernetes events, use `kubectl events`.

    \b
    Examples:
      # Show recent events
      kfctl events
      # Stream the events of one host
      kfctl events -f --host cp1
    """
    run(show_events(config, host, output, follow=follow))
