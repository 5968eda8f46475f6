"""`kfctl accept-data HOST`: accept a host's disks through the coordinator, or as root on that host."""

from collections.abc import Callable
from pathlib import Path

import click
from kubefort.disks import Disks
from kubefort.model.hosts.disks import require_acceptable
from kubefort.model.operations.operation import AcceptDataArguments

from kfctl.actions.operation import perform
from kfctl.cli.options import Output
from kfctl.local import disks
from kfctl.output.formatting import print_result

_NEXT_STEP_BY_DISK = {
    "coordinator": "if this was the only coordinator, run `kfctl restore BACKUP`",
    "state": "run `kfctl node readmit {host}` on a control-plane host, and the command that it prints on this host",
    "config": "run `kfctl address reconnect ADDRESS` with the coordinator's address",
}


async def accept_disks(
    config: Path, host: str, timeout: float, output: Output, *, dry_run: bool, ask: Callable[[str], None] | None
) -> None:
    """Accept the disks of `host`. If that is this host, no coordinator is needed: it may be waiting for a disk too."""
    local_host, missing_disks = disks.missing_data()
    is_waiting_locally = host == local_host and bool(missing_disks)
    if not is_waiting_locally:
        await perform(config, "accept-data", AcceptDataArguments(host), timeout, output, dry_run=dry_run, ask=ask)
        return
    require_acceptable(host, missing_disks.values())
    directories = [disk.directory for disk in missing_disks.values()]
    for disk in missing_disks.values():
        click.echo(f"Warning: {disk.loss}.", err=True)
    if dry_run:
        print_result(output, f"would accept {', '.join(directories)}", "dry-run", directories=directories)
        return
    if ask is not None:
        ask(f"Accept the data on {host}?")
    recorded_disks = Disks()
    for name in missing_disks:
        recorded_disks.forget(name)
    next_steps = [step.format(host=host) for name, step in _NEXT_STEP_BY_DISK.items() if name in missing_disks]
    if not next_steps:
        next_steps = ["run `kfctl doctor`"]
    lines = [f"Accepted {', '.join(directories)}."]
    lines += [f"Next, {step}." for step in next_steps]
    print_result(output, "\n".join(lines), "succeeded", directories=directories)
