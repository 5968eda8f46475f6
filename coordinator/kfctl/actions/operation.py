"""Beginning, resuming and following operations for commands that need nothing else."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import click
from kubefort.errors import Refused
from kubefort.model.document import Document

from kfctl.api.client import Client, connect
from kfctl.cli.options import Output
from kfctl.output.diagnosis import running
from kfctl.output.formatting import echo_json
from kfctl.output.progress import demand, follow, reporter


async def watch_operation(config: Path, id: str | None, timeout: float, output: Output) -> None:
    """Follow an operation (None: the oldest that runs) to its end; raises what stopped it."""
    async with connect(config) as client:
        if id is None:
            under_way = running(await client.overview())
            if not under_way:
                raise Refused("no operation is under way", "see `kfctl operation list`")
            id = under_way[0].id
        await _to_the_end(client, id, timeout, output)


async def resume_operation(config: Path, id: str, ignored: tuple[str, ...], timeout: float, output: Output) -> None:
    """Take up a failed operation and follow it."""
    async with connect(config) as client:
        await _to_the_end(client, (await client.resume(id, ignored)).id, timeout, output)


async def perform(
    config: Path,
    kind: str,
    arguments: Document,
    timeout: float,
    dry_run: bool,
    output: Output,
    ask: Callable[[str], None] | None = None,
) -> None:
    """Begin an operation and follow it; with `dry_run` only print the phases that it would have.

    `ask` raises where the operator, who has read the warnings, does not want it after all.
    """
    async with connect(config) as client:
        operation = await client.start(kind, arguments, dry_run or ask is not None)
        if not operation.id:
            reporter(output).result(f"{operation.title}: nothing to change.", status="unchanged")
        elif not dry_run:
            for warning in operation.warnings if ask is not None or output == "text" else ():
                click.echo(f"Mind: {warning}.", err=True)
            if ask is not None:
                ask(f"{operation.title}?")
                confirmed, operation = operation, await client.start(kind, arguments)
                for warning in operation.warnings:
                    if warning not in confirmed.warnings:  # for example, a host failed during the prompt
                        click.echo(f"Warning: {warning}.", err=True)
            await _to_the_end(client, operation.id, timeout, output)
        elif output == "json":
            echo_json(operation)
        else:
            click.echo("\n  ".join(["would:", *(phase.title for phase in operation.phases)]))
            for warning in operation.warnings:
                click.echo(f"Mind: {warning}.")


async def _to_the_end(client: Client, id: str, timeout: float, output: Output) -> None:
    report = reporter(output)
    try:
        operation = await follow(lambda: client.states(id), report, timeout)
        demand(operation)
        report.result(f"{operation.title}: done.", id=operation.id, status=operation.status)
    finally:
        report.close()
