"""The steps of `kfctl address set`."""

from collections.abc import Callable
from pathlib import Path

import click
import msgspec
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.addresses import host_port, split_endpoint
from kubefort.model.operations.operation import RelocateArguments, SetAddressArguments

from kfctl.actions.operation import perform
from kfctl.actions.recovery import cluster_view, leaderless, moved_hosts
from kfctl.api import credentials
from kfctl.cli.options import Output
from kfctl.local import coordinator_setup, enrolment, probes, this_host
from kfctl.output.formatting import print_result

_TAKEOVER_WARNING = (
    "Warning: no coordinator is the leader. Run this command on only one host, and only if no control-plane "
    "hosts still run with a quorum in the old network: the changes that their leader makes would be lost."
)


async def set_named(
    config: Path,
    arguments: SetAddressArguments,
    timeout: float,
    output: Output,
    *,
    dry_run: bool,
    ask: Callable[[str], None] | None,
) -> None:
    """Switch the named hosts. If new addresses have taken the leader away, go on as with --all, which needs none."""
    if await _is_leaderless(config):
        view = await cluster_view.gather(await probes.local_state())
        if moved_hosts.diagnose(view, await enrolment.lost_address()):
            everything = RelocateArguments(addresses=arguments.addresses)
            await set_all(config, everything, timeout, output, dry_run=dry_run, ask=ask)
            return
    await perform(config, "set-address", arguments, timeout, output, dry_run=dry_run)


async def set_all(
    config: Path,
    arguments: RelocateArguments,
    timeout: float,
    output: Output,
    *,
    dry_run: bool,
    ask: Callable[[str], None] | None,
) -> None:
    """Switch every host that has lost its address. First make a coordinator on this host reachable, if it must be."""
    must_take_over = await _is_leaderless(config)
    has_only_coordinator = coordinator_setup.is_only_coordinator()
    if must_take_over or has_only_coordinator:
        this_host.require_root("address set --all")
        address = await _own_address(arguments)
        if must_take_over:
            await _require_newest_copy()
            click.echo(_TAKEOVER_WARNING, err=True)
            if dry_run:
                text = f"would run the only coordinator at {address}, switch the addresses, and start the others again"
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
    elif arguments.address:
        raise InvalidInput(
            "cannot use --advertise-address: this host does not run the only coordinator",
            "pass the address as HOST=ADDRESS, or run the command on the coordinator's host",
        )
    await perform(config, "relocate", arguments, timeout, output, dry_run=dry_run, ask=ask)


async def _is_leaderless(config: Path) -> bool:
    """Return whether this host runs one of several coordinators, and none of them leads."""
    return leaderless.is_replica() and not await leaderless.has_leader(config)


async def _require_newest_copy() -> None:
    """Raise Refused if a host that answers has a better copy of the coordinator state, which a takeover would lose."""
    view = await cluster_view.gather(await probes.local_state())
    if view.newest is not None and view.newest != view.host:
        raise Refused(
            f"{view.newest} is taking over, or has a newer copy of the coordinator state than {view.host}",
            f"run the command as root on {view.newest}",
        )


def _save_coordinator_address(config: Path, address: str) -> None:
    operator = credentials.read(config)
    _, port = split_endpoint(operator.address)
    credentials.save(config, msgspec.structs.replace(operator, address=host_port(address, port)))


async def _own_address(arguments: RelocateArguments) -> str:
    """Return this host's new address: the given one, else the old one if the host still has it, else a detected one."""
    spec = enrolment.stored_spec()
    given = arguments.address
    if not given and spec is not None:
        given = arguments.addresses.get(spec.node.name, "")
    if given:
        return await this_host.check_address(given)
    if spec is None:
        return await this_host.advertise_address(near=(arguments.vip,))
    if spec.node.address in await this_host.addresses():
        return spec.node.address
    return await this_host.advertise_address(near=(arguments.vip, spec.node.address))
