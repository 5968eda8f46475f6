"""`kfctl apply` and `kfctl plan -f`: what a file changes, shown and done."""

from __future__ import annotations

from pathlib import Path

import click
from kubefort.config import loader
from kubefort.model.operation import OperationState
from kubefort.model.overview import Overview

from kfctl.actions.changes import Changes, changes
from kfctl.actions.operation import perform
from kfctl.api.client import connect
from kfctl.cli.options import Output
from kfctl.output.formatting import echo_json
from kfctl.output.progress import reporter


async def show(config: Path, file: Path, output: Output) -> bool:
    """Print what a file changes, and in which steps; whether there is anything."""
    async with connect(config) as client:
        found = _changes(await client.overview(), file)
        states = [await client.start(kind, arguments, dry_run=True) for kind, arguments in found.operations]
    if output == "json":
        echo_json({"differences": found.differences, "operations": states})
    else:
        click.echo(_page(found, states))
    return bool(found.operations)


async def apply(config: Path, file: Path, timeout: float, output: Output) -> None:
    """Do it, one operation after the other. Typed again after a failure, it does what is left."""
    async with connect(config) as client:
        found = _changes(await client.overview(), file)
    for kind, arguments in found.operations:
        await perform(config, kind, arguments, timeout, False, output)
    status = "applied" if found.operations else "unchanged"
    text = f"The cluster is as {file} says" + ("." if found.operations else " already: nothing was changed.")
    reporter(output).result(text, status=status, differences=found.differences)


def _changes(overview: Overview, path: Path) -> Changes:
    file, warnings = loader.load(path, overview.cluster)
    for warning in warnings:
        click.echo(f"warning: {warning}", err=True)
    return changes(overview, file, loader.named(path))


def _page(found: Changes, states: list[OperationState]) -> str:
    if not found.operations:
        return "Nothing is to be changed."
    parts = ["\n".join(found.differences)]
    parts += ["\n  ".join([f"{state.title}:", *(phase.title for phase in state.phases)]) for state in states]
    return "\n\n".join(parts)
