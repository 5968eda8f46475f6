"""Restore the coordinator on another host, and move its state between stores."""

from __future__ import annotations

from pathlib import Path

from kubefort.errors import InvalidInput
from kubefort.model.cluster import StoreSetting
from kubefort.model.operation import StoreArguments

from kfctl.actions import backup, leaderless
from kfctl.actions.operation import perform
from kfctl.cli.options import Output
from kfctl.local import coordinator_setup, disks, this_host
from kfctl.output.formatting import print_result


async def restore(config: Path, file: Path, identity: Path | None, address: str, dry_run: bool, output: Output) -> None:
    """Restore the coordinator on this host, start it, and create operator credentials."""
    address = await this_host.check_address(address) if address else await this_host.advertise_address()
    if dry_run:
        text = f"would restore the coordinator from {file} at {address}"
        print_result(output, text, "dry-run", address=address, file=str(file))
        return
    this_host.require_root("coordinator restore")
    disks.require_data("state", "coordinator")
    secret = backup.secret_to_decrypt(identity)
    failure = "cannot restore the coordinator"
    await coordinator_setup.call(failure, "restore", str(file.absolute()), "--address", address, stdin=f"{secret}\n")
    await coordinator_setup.coordinator(address, config)
    await coordinator_setup.open_ports(address)
    text = (
        f"Restored the coordinator at {address}. Agents search for it on the control-plane hosts.\n"
        "If this is not a control-plane host, run `kfctl node readmit HOST` for every host.\n"
        "Join tokens were deleted. Operators and hosts that you revoked after the backup have access again.\n"
        "Next, run `kfctl bundle add DIR`. When the agents have connected, run `kfctl coordinator confirm`,\n"
        "which lists who has access. Until then, the coordinator starts nothing by itself."
    )
    print_result(output, text, "restored", address=address, file=str(file))


async def move(config: Path, to: StoreSetting, timeout: float, dry_run: bool, output: Output, *, force: bool) -> None:
    """Move the coordinator state to another store. With `force`, move it out of etcd even if etcd is unavailable."""
    if force and to != "sqlite":
        raise InvalidInput("--force can only move the coordinator state from etcd to sqlite", "omit --force")
    if force and not await leaderless.has_leader(config):
        leaderless.require_local_copy()
        if dry_run:
            print_result(output, "would run a single coordinator here, from this host's copy of the state", "dry-run")
            return
        await leaderless.take_over(config)
    await perform(config, "store", StoreArguments(to), timeout, dry_run, output)
