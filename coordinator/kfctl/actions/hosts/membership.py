"""Drain or remove a host, replace it with another one, or readmit it with a new key."""

from pathlib import Path

import click
from kubefort.errors import Refused
from kubefort.model.operations.operation import NodeArguments, Plan, ResetArguments
from kubefort.model.reports.fleet import HostQuery
from kubefort.model.reports.overview import HostOverview

from kfctl.actions.operation import ask_once, assume_yes, perform, preview
from kfctl.actions.setup.init import join_command
from kfctl.api.client import Client, connect
from kfctl.cli import contexts
from kfctl.cli.options import Output
from kfctl.local import enrolment, this_host
from kfctl.output import losses
from kfctl.output.formatting import print_result
from kfctl.output.progress import follow, raise_unless_succeeded, reporter


async def drain(config: Path, arguments: NodeArguments, timeout: float, output: Output, *, yes: bool) -> None:
    """Drain a node. Unless `yes` is set, ask first if there is something to lose."""
    async with connect(config) as client:
        plan = await preview(client, "drain", arguments, yes=yes)
    lost = losses.of(plan.operations)
    if yes:
        arguments = assume_yes(arguments, lost)
    elif lost:
        arguments = ask_once(arguments, f"Drain {arguments.host}?", lost)
    await perform(config, "drain", arguments, timeout, output, printed_warnings=plan.warnings)


def _removal_question(arguments: ResetArguments) -> str:
    """Return the prompt for a removal, which says what it deletes."""
    host = arguments.host
    if arguments.successor:
        return f"Remove {host} from the cluster? It must be powered off and must not be started again."
    question = f"Remove {host} without draining it?" if arguments.drain is None else f"Drain {host} and remove it?"
    return f"{question} Its containers and pod data will be deleted."


async def remove(config: Path, arguments: ResetArguments, timeout: float, output: Output, *, yes: bool) -> None:
    """Remove or replace a host. Unless `yes` is set, ask first."""
    plan = Plan()
    # With --yes, only a drain needs a plan. A host that is not trusted must lose its access without waiting for one.
    if not yes or arguments.drain is not None:
        async with connect(config) as client:
            plan = await preview(client, "reset", arguments, yes=yes)
    lost = losses.of(plan.operations)
    if yes:
        arguments = assume_yes(arguments, lost)
    else:
        question = _removal_question(arguments)
        arguments = ask_once(arguments, question, lost)
    if arguments.successor:
        await _replace(config, arguments, timeout, output)
        return
    await perform(config, "reset", arguments, timeout, output, printed_warnings=plan.warnings)
    # With --force, the operation has not waited for the cleanup.
    if arguments.force and not contexts.is_remote() and arguments.host == this_host.hostname():
        await enrolment.wait_for_cleanup(lambda text: click.echo(text, err=True), timeout)


async def _replace(config: Path, arguments: ResetArguments, timeout: float, output: Output) -> None:
    """Remove the failed host, then print the join command for its replacement, with a token for its role and pool."""
    failed_host = arguments.host
    successor = arguments.successor
    async with connect(config) as client:
        failed = await _overview_of(client, failed_host)
        operation = await client.start("reset", arguments)
        report = reporter(output)
        try:
            raise_unless_succeeded(await follow(lambda: client.states(operation.id), report, timeout))
            command = await join_command(client, failed.role, host=successor, pool=failed.pool)
            text = f"{failed_host} was removed. To replace it, run on the new {successor}:\n\n    {command}"
            report.result(text, id=operation.id, status="succeeded", host=successor, joinCommand=command)
        finally:
            report.close()


async def readmit(config: Path, host: str, output: Output, *, dry_run: bool) -> None:
    """Print the join command that gives a member a new client certificate, with a token bound to its name."""
    async with connect(config) as client:
        role = (await _overview_of(client, host)).role
        if dry_run:
            print_result(output, f"would create a {role} token to readmit {host}", "dry-run", host=host)
            return
        command = await join_command(client, role, host=host)
    print_result(output, f"Run on {host}, as root:\n\n    {command}", "succeeded", host=host, joinCommand=command)


async def _overview_of(client: Client, name: str) -> HostOverview:
    overview = await client.overview(HostQuery(names=(name,)))
    if not overview.hosts:
        raise Refused(f"host {name} not found", "run `kfctl nodes` to list the hosts")
    return overview.hosts[0]
