"""kfctl plan: show pending changes."""

from __future__ import annotations

from pathlib import Path

import click

from kfctl.cli.options import Output, output_option
from kfctl.cli.source_options import Sources, source_options

MAX_UNKNOWN = 20


@click.command()
@click.option(
    "-f",
    "--file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="The cluster.yaml to compare with the cluster.",
)
@source_options
@output_option
@click.pass_context
def command(context: click.Context, file: Path | None, sources: Sources, output: Output) -> None:
    """Show drift, or preview a changed cluster.yaml.

    Without --file, the command shows how each host and add-on differs from its desired state. With --file, it shows
    what `kfctl apply` would change. It never changes anything.

    The exit code is 0 if there are no changes and 3 if there are changes. It is 1 if no changes were found but the
    state of a host is unknown.

    \b
    Examples:
      # Show drift on all hosts
      kfctl plan
      # Preview a configuration change
      kfctl plan -f cluster.yaml
    """
    from kubefort.model.reports.fleet import STATES, HostQuery

    from kfctl.api.client import call
    from kfctl.cli.exit_codes import CHANGES, FAILED
    from kfctl.output.formatting import echo_json

    if file is not None:
        from kfctl.actions.settings.apply import show

        if show(context.obj, file, sources, output):
            context.exit(CHANGES)
        return
    overview = call(
        context.obj,
        lambda client: client.overview(HostQuery(states=tuple(state for state in STATES if state != "Ready"))),
    )
    changes: dict[str, list[str]] = {}
    unknown: list[str] = []
    for host in overview.hosts:
        if host.status is None or not host.connected:
            unknown.append(host.name)
        if host.status is None:
            continue
        lines = [each.message for each in host.status.pending]
        if host.status.observed_generation != host.generation:
            lines.insert(0, f"not converged (generation {host.status.observed_generation}, want {host.generation})")
        elif not host.status.converged and not lines:
            lines.append("not converged yet")
        if lines:
            changes[host.name] = lines
    changes |= {f"add-on {addon.name}": [addon.pending] for addon in overview.addons if addon.pending}
    if output == "json":
        echo_json({"changes": changes, "unknown": unknown})
    else:
        for name, lines in changes.items():
            click.echo("\n  ".join([f"{name}:", *lines]))
        for name in unknown[:MAX_UNKNOWN]:
            click.echo(f"{name}: state unknown (agent not connected)")
        if more := len(unknown[MAX_UNKNOWN:]):
            click.echo(f"... and {more} more hosts. To list them, add -o json.")
        if not changes and not unknown:
            click.echo("No changes.")
    if changes:
        context.exit(CHANGES)
    if unknown:
        context.exit(FAILED)
