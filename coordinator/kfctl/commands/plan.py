"""kfctl plan: what the agents would still change."""

from __future__ import annotations

from pathlib import Path

import click

from kfctl.cli.options import Output, config_of, example, output_option, run


@click.command(epilog=example("kfctl plan"))
@click.option("-f", "--file", type=click.Path(path_type=Path), help="What this cluster.yaml would change.")
@output_option
@click.pass_context
def command(context: click.Context, file: Path | None, output: Output) -> None:
    """What differs on the hosts from their desired state; with a file, what `kfctl apply` would do.

    Exit code 0: nothing; 3: something is to be changed; 1: nothing is known of some host.
    """
    from kfctl.api.client import ask
    from kfctl.cli.exit_codes import CHANGES, FAILED
    from kfctl.output.formatting import echo_json

    if file is not None:
        from kfctl.actions.apply import show

        if run(show(config_of(context), file, output)):
            context.exit(CHANGES)
        return
    overview = ask(config_of(context), lambda client: client.overview())
    changes: dict[str, list[str]] = {}
    unknown: list[str] = []
    for host in overview.hosts:
        if host.status is None or not host.connected:
            unknown.append(host.name)
        if host.status is None:
            continue
        lines = [each.message for each in host.status.pending]
        if host.status.observed_generation != host.generation:
            lines.insert(0, f"generation {host.status.observed_generation} becomes {host.generation}")
        elif not host.status.converged and not lines:
            lines.append("not converged yet")
        if lines:
            changes[host.name] = lines
    if output == "json":
        echo_json({"changes": changes, "unknown": unknown})
    else:
        for name, lines in changes.items():
            click.echo("\n  ".join([f"{name}:", *lines]))
        for name in unknown:
            click.echo(f"{name}: not known, its agent is not connected")
        if not changes and not unknown:
            click.echo("Nothing is to be changed.")
    if changes:
        context.exit(CHANGES)
    if unknown:
        context.exit(FAILED)
