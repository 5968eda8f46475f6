"""Replace a host with another one, or readmit it with a new key."""

from __future__ import annotations

from pathlib import Path

from kubefort.errors import Refused
from kubefort.model.fleet import HostQuery
from kubefort.model.operation import ResetArguments

from kfctl.actions.init import join_command
from kfctl.api.client import Client, connect
from kfctl.cli.options import Output
from kfctl.output.formatting import print_result
from kfctl.output.progress import follow, raise_unless_succeeded, reporter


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
