"""The steps of `kfctl hand-back`. The command is safe to re-run."""

from pathlib import Path

import click
from kubefort.model.operations.operation import HandBackArguments, OperationState
from kubefort.model.reports.fleet import NO_HOSTS

from kfctl.actions.operation import follow_queue, print_dry_run
from kfctl.api.client import connect
from kfctl.cli.options import Output, confirm
from kfctl.output import losses
from kfctl.output.progress import reporter

_KIND = "hand-back"
_QUESTION = "Hand the cluster back to kubeadm? Once a host has changed, this cannot be cancelled."
_DONE = """\
The cluster runs without Kubefort, and you can remove the package from every host.
Before you run kubeadm, read /usr/share/kubefort/hand-back.md, which the removal deletes."""


async def hand_back(config: Path, timeout: float, output: Output, *, yes: bool, dry_run: bool) -> None:
    """Show what ends and ask, then start or resume the operation and follow it."""
    async with connect(config) as client:
        running = [operation for operation in (await client.overview(NO_HOSTS)).running if operation.kind == _KIND]
        if running and not dry_run:  # it has been confirmed before
            await follow_queue(client, running[0].id, timeout, output, lambda _: _DONE)
            return
        planned = await client.start(_KIND, HandBackArguments(), dry_run=True)
        if not planned.id:
            reporter(output).result("The cluster has been handed back already.", status="unchanged")
            return
        if dry_run:
            print_dry_run(planned, output)
            return
        _print_consequences(planned)
        if not yes:
            confirm(_QUESTION)
        operation = await client.start(_KIND, HandBackArguments())
        await follow_queue(client, operation.id, timeout, output, lambda _: _DONE)


def _print_consequences(planned: OperationState) -> None:
    for section in losses.sections(planned.losses):
        click.echo(section, err=True)
    for warning in planned.warnings:
        click.echo(f"Warning: {warning}.", err=True)
