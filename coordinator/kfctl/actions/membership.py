"""Remove a host, replace it with another one, or readmit it with a new key."""

from __future__ import annotations

from pathlib import Path

import click
from kubefort.errors import Refused
from kubefort.model.fleet import HostQuery
from kubefort.model.operation import ResetArguments

from kfctl.actions.init import join_command
from kfctl.actions.operation import perform
from kfctl.api.client import Client, connect
from kfctl.cli.options import Output
from kfctl.local import enrolment, this_host
from kfctl.output.formatting import print_result
from kfctl.output.progress import follow, raise_unless_succeeded, reporter


def question(arguments: ResetArguments) -> str:
    """Return the prompt for a removal, which says what it deletes."""
    host = arguments.host
    if arguments.successor:
        return f"Remove {host} from the cluster? It must be powered off and must not be started again."
    what = f"Remove {host} without draining it?" if arguments.drain is None else f"Drain {host} and remove it?"
    return f"{what} Its containers and pod data will be deleted."


async def remove(config: Path, arguments: ResetArguments, timeout: float, output: Output) -> None:
    """Remove a host. A forced removal does not wait for the host's cleanup, so wait here if it is this host."""
    await perform(config, "reset", arguments, timeout, False, output)
    if arguments.force and arguments.host == this_host.hostname():
        await enrolment.wait_for_cleanup(lambda text: click.echo(text, err=True), timeout)


async def replace(config: Path, arguments: ResetArguments, timeout: float, output: Output) -> None:
    """Remove the failed host, then print the join command for its replacement, with a token for the same role."""
    dead, successor = arguments.host, arguments.successor
    async with connect(config) as client:
        role = await _role(client, dead)
        operation, report = await client.start("reset", arguments), reporter(output)
        try:
            raise_unless_succeeded(await follow(lambda: client.states(operation.id), report, timeout))
            command = await join_command(client, role, host=successor)
            text = f"{dead} was removed. To replace it, run on {successor}:\n\n    {command}"
            report.result(text, id=operation.id, status="succeeded", host=successor, joinCommand=command)
        finally:
            report.close()


async def readmit(config: Path, host: str, dry_run: bool, output: Output) -> None:
    """Print the join command that gives a member a new client certificate, with a token bound to its name."""
    async with connect(config) as client:
        role = await _role(client, host)
        if dry_run:
            print_result(output, f"would create a {role} token to readmit {host}", "dry-run", host=host)
            return
        command = await join_command(client, role, host=host)
    print_result(output, f"Run on {host}, as root:\n\n    {command}", "succeeded", host=host, joinCommand=command)


async def _role(client: Client, name: str) -> str:
    role = next((host.role for host in (await client.overview(HostQuery(names=(name,)))).hosts), "")
    if not role:
        raise Refused(f"host {name} not found", "run `kfctl nodes` to list the hosts")
    return role
