"""kfctl audit: show who changed what, and who received which credential."""

import time
from pathlib import Path

import click
lazy from kubefort.model.text import printable

from kfctl.cli.options import DURATION, Output, output_option
lazy from kfctl.api.client import call
lazy from kfctl.output.formatting import clock, columns, echo_json


@click.command()
@click.option("--since", type=DURATION, help="Show only entries newer than this, such as 2h or 7d.")
@click.option(
    "--user",
    default="",
    metavar="USER",
    help='Show only this user, such as "alice" or "host/w1", or this kind of user: operator, host, local, scheduler '
    "or anonymous.",
)
@click.option(
    "--limit",
    type=click.IntRange(0),
    default=100,
    show_default=True,
    metavar="COUNT",
    help="Number of newest entries to show. Use 0 for all.",
)
@output_option
@click.pass_obj
def command(config: Path, since: float | None, user: str, limit: int, output: Output) -> None:
    """Show who changed the cluster or received a credential.

    The audit log lists every change, issued credential and refused call, oldest first. Repeated calls of a host and
    repeated refusals share one entry with a count. You need the role admin.

    \b
    Examples:
      # Show what operators did in the last week
      kfctl audit --user operator --since 7d
      # Export the whole log
      kfctl audit --limit 0 -o json
    """
    start = time.time() - since if since else 0.0
    entries, has_older_entries = call(config, lambda client: client.audit(user, start, limit))
    if has_older_entries:
        click.echo(f"Showing the newest {limit} entries. Pass --limit 0 to show all.", err=True)
    if output == "json":
        echo_json(entries)
        return
    rows = [("TIME", "USER", "FROM", "ACTION", "OUTCOME", "DETAILS")]
    for entry in entries:
        details = [f"{key}={value}" for key, value in sorted(entry.details.items())]
        if entry.count > 1:
            details.append(f"({entry.count} times since {clock(entry.first_time)})")
        text = printable(" ".join(details))
        rows.append((clock(entry.time), printable(entry.user), entry.address or "-", entry.action, entry.outcome, text))
    click.echo(columns(rows))
