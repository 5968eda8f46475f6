"""kfctl config: cluster.yaml."""

from __future__ import annotations

from pathlib import Path

import click

from kfctl.cli.options import Output, example, output_option


@click.group()
def command() -> None:
    """cluster.yaml: defaults, check, schema."""


@command.command("print-defaults", epilog=example("kfctl config print-defaults > cluster.yaml"))
def print_defaults() -> None:
    """A complete cluster.yaml with every default and what it means."""
    from kubefort.config.template import DEFAULTS

    click.echo(DEFAULTS, nl=False)


@command.command(epilog=example("kfctl config validate cluster.yaml"))
@click.argument("file", type=click.Path(path_type=Path))
@output_option
def validate(file: Path, output: Output) -> None:
    """Check FILE: form, names, addresses, subnets. Every mistake with line and column."""
    from kubefort.config.loader import load

    from kfctl.output.formatting import conclude

    _, warnings = load(file)
    for warning in warnings:
        click.echo(f"warning: {warning}", err=True)
    conclude(output, f"{file} is valid", "valid", warnings=warnings)


@command.command(epilog=example("kfctl config schema > cluster.schema.json"))
def schema() -> None:
    """JSON Schema of cluster.yaml, for editors."""
    from kubefort.config.loader import schema

    click.echo(schema(), nl=False)
