"""The steps of `kfctl address relocate`."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import click
import msgspec
from kubefort.errors import Refused
from kubefort.kubeadm.addresses import host_port, split_endpoint
from kubefort.model.operations.operation import RelocateArguments
from kubefort.system import paths

from kfctl.actions.operation import perform
from kfctl.actions.recovery import leaderless
from kfctl.api import credentials
from kfctl.cli.options import Output
from kfctl.local import coordinator_setup, enrolment, this_host
from kfctl.output.formatting import print_result


async def relocate(
    config: Path,
    arguments: RelocateArguments,
    timeout: float,
    output: Output,
    *,
    dry_run: bool,
    ask: Callable[[str], None] | None,
) -> None:
    """Make the coordinator on this host reachable at its new address, and then run the operation."""
    this_host.require_root("address relocate")
    if not os.path.exists(paths.DATABASE) and not leaderless.is_replica():
        raise Refused(
            "this host runs no coordinator",
            "run `kfctl address relocate` on the coordinator's host, "
            "and `kfctl address reconnect ADDRESS` with its new address here",
        )
    address = await _own_address(arguments.address, arguments.vip)
    if leaderless.is_replica() and not await leaderless.has_leader(config):
        click.echo(
            "Warning: no coordinator is the leader. Run this command on only one host, and only if no control-plane "
            "hosts still run with a quorum in the old network: the changes that their leader makes would be lost.",
            err=True,
        )
        if dry_run:
            text = f"would run the only coordinator at {address}, relocate the cluster, and start the others again"
            print_result(output, text, "dry-run")
            return
        if ask is not None:
            ask("Run the only coordinator on this host until etcd works again?")
        await leaderless.take_over(config, address)
    if not dry_run:
        await coordinator_setup.open_ports(address)
        if enrolment.stored_spec() is None:  # on a host without an agent, nothing else updates the file
            _save_coordinator_address(config, address)
    arguments = msgspec.structs.replace(arguments, address=address)
    await perform(config, "relocate", arguments, timeout, output, dry_run=dry_run, ask=ask)


def _save_coordinator_address(config: Path, address: str) -> None:
    operator = credentials.read(config)
    _, port = split_endpoint(operator.address)
    credentials.save(config, msgspec.structs.replace(operator, address=host_port(address, port)))


async def _own_address(given: str, vip: str) -> str:
    """Return this host's new address: `given`, else the old one if the host still has it, else one near `vip`."""
    if given:
        return await this_host.check_address(given)
    spec = enrolment.stored_spec()
    if spec is not None and spec.node.address in await this_host.addresses():
        return spec.node.address
    return await this_host.advertise_address(near=(vip,))
