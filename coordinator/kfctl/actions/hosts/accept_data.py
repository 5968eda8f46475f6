"""`kfctl accept-data HOST`: accept a host's disks through the coordinator, or as root on that host."""

from __future__ import annotations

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

_NEXT = {
    "coordinator": "if this was the only coordinator, run `kfctl restore BACKUP`",
    "state": "run `kfctl node readmit {host}` on a control-plane host, and the command that it prints on this host",
    "config": "run `kfctl address reconnect ADDRESS` with the coordinator's address",
}


async def accept_disks(
    config: Path, host: str, timeout: float, dry_run: bool, output: Output, ask: Callable[[str], None] | None
) -> None:
    """Accept the disks of `host`. If that is this host, no coordinator is needed: it may be waiting for a disk too."""
    local, missing = disks.missing_data()
    if host != local or not missing:
        return await perform(config, "accept-data", AcceptDataArguments(host), timeout, dry_run, output, ask)
    require_acceptable(host, missing.values())
    directories = [each.directory for each in missing.values()]
    for each in missing.values():
        click.echo(f"Warning: {each.loss}.", err=True)
    if dry_run:
        return print_result(output, f"would accept {', '.join(directories)}", "dry-run", directories=directories)
    if ask is not None:
        ask(f"Accept the data on {host}?")
    found = Disks()
    for name in missing:
        found.forget(name)
    steps = [text.format(host=host) for name, text in _NEXT.items() if name in missing] or ["run `kfctl doctor`"]
    text = "\n".join((f"Accepted {', '.join(directories)}.", *(f"Next, {step}." for step in steps)))
    return print_result(output, text, "succeeded", directories=directories)
