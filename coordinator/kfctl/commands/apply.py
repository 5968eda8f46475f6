"""kfctl apply: a living cluster becomes what a changed cluster.yaml says."""

from __future__ import annotations

from pathlib import Path

import click

from kfctl.cli.options import Output, config_of, example, mutating, output_option, run, timeout_option


@click.command(epilog=example("kfctl apply -f cluster.yaml --dry-run"))
@click.option("-f", "--file", type=click.Path(path_type=Path), required=True, help="cluster.yaml.")
@timeout_option("60m")
@mutating()
@output_option
@click.pass_context
def command(context: click.Context, file: Path, timeout: float, dry_run: bool, output: Output) -> None:
    """Make the cluster what cluster.yaml says, host by host, while it works on.

    What the file does not name stays as it is. Run modes, components' settings, labels, taints, names of the API and
    the load balancer can change; what cannot is refused before anything is changed.
    """
    from kfctl.actions.apply import apply, show

    config = config_of(context)
    run(show(config, file, output) if dry_run else apply(config, file, timeout, output))
