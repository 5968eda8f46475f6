"""kfctl address: follow hosts to new IP addresses."""

from __future__ import annotations

from pathlib import Path

import click
from kubefort.model.operations.operation import RelocateArguments, RolloutOptions, SetAddressArguments

from kfctl.cli.options import (
    DURATION,
    SKIP_PROMPT,
    Names,
    Output,
    confirm,
    mutating,
    operation_options,
    output_option,
    run,
)
from kfctl.cli.rollout_options import rollout_options


@click.group()
def command() -> None:
    """Move a host or the whole cluster to new IP addresses.

    You assign the addresses to the hosts, and these commands update the cluster.
    """


@command.command("set")
@click.argument("host")
@click.argument("address")
@rollout_options
@operation_options("30m")
@click.pass_obj
def set_address(
    config: Path,
    *,
    host: str,
    address: str,
    rollout: RolloutOptions,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Switch a node to another IP address.

    First add ADDRESS to a network interface of HOST: Kubefort does not configure your network. Certificates, the etcd
    membership, routes, load balancers and kubeconfigs then follow. Remove the old address afterwards.

    In a dual-stack cluster, an address of the second IP family replaces the host's second address.

    \b
    Examples:
      # Switch cp2 to 10.0.0.22
      kfctl address set cp2 10.0.0.22
    """
    from kfctl.actions.operation import perform

    arguments = rollout.applied_to(SetAddressArguments({host: address}))
    run(perform(config, "set-address", arguments, timeout, output, dry_run=dry_run))


def _parse_host_addresses(_: click.Context, __: click.Parameter, values: tuple[str, ...]) -> dict[str, str]:
    addresses = {}
    for value in values:
        host, separator, address = value.partition("=")
        if not separator:
            raise click.BadParameter(f'"{value}" is not of the form HOST=ADDRESS')
        addresses[host] = address
    return addresses


@command.command()
@click.option(
    "--vip", default="", metavar="ADDRESS", help="New virtual IP. Required if a layer 2 one is on the old subnet."
)
@click.option(
    "--endpoint",
    default="",
    metavar="HOST[:PORT]",
    help="New API endpoint. One that is the virtual IP or the address of a host follows without this flag.",
)
@click.option(
    "--service-addresses",
    type=Names(),
    default="",
    metavar="RANGE,...",
    help="New addresses for Services of type LoadBalancer, such as 10.1.0.200-10.1.0.220.",
)
@click.option(
    "--advertise-address",
    default="",
    metavar="ADDRESS",
    help="New IP address of this host. Detected automatically by default.",
)
@click.option(
    "--host-address",
    multiple=True,
    callback=_parse_host_addresses,
    metavar="HOST=ADDRESS",
    help="New IP address of another host. By default, the one from which the host connects. Can be repeated.",
)
@click.option(
    "--skip",
    type=Names(),
    default="",
    metavar="HOST,...",
    help="Hosts that have not arrived. When one does, run `kfctl address reconnect` on it.",
)
@operation_options("1h", yes=SKIP_PROMPT)
@click.pass_obj
def relocate(
    config: Path,
    *,
    vip: str,
    endpoint: str,
    service_addresses: tuple[str, ...],
    advertise_address: str,
    host_address: dict[str, str],
    skip: tuple[str, ...],
    timeout: float,
    dry_run: bool,
    yes: bool,
    output: Output,
) -> None:
    """Bring back a cluster that was moved to another network.

    Start the hosts with their new addresses. Run this command as root on the coordinator's host, and
    `kfctl address reconnect` on each other host, in any order. The command waits for the hosts and names those that are
    missing. With three coordinators, run it on any one control-plane host.

    etcd keeps its members and all its data. The command is safe to run again.

    \b
    Examples:
      # Bring back a cluster that has a virtual IP
      kfctl address relocate --vip 10.1.0.100
      # Also move the addresses of Services, and do not wait for w3
      kfctl address relocate --vip 10.1.0.100 --service-addresses 10.1.0.200-10.1.0.220 --skip w3
    """
    from kfctl.actions.hosts.relocate import relocate

    arguments = RelocateArguments(
        address=advertise_address,
        vip=vip,
        endpoint=endpoint,
        service_addresses=service_addresses,
        addresses=host_address,
        skipped=skip,
    )
    run(relocate(config, arguments, timeout, output, dry_run=dry_run, ask=None if yes else confirm))


@command.command()
@click.argument("address")
@click.option(
    "--wait",
    type=DURATION,
    help="How long to wait for a coordinator that cannot be reached. By default, the command does not wait.",
)
@mutating()
@output_option
@click.pass_obj
def reconnect(config: Path, *, address: str, wait: float | None, dry_run: bool, output: Output) -> None:
    """Connect this host to the coordinator at a new address.

    Run this command as root on a host of the cluster, after the coordinator was restored on another host or the cluster
    was moved to another network. ADDRESS is the new address of the coordinator.

    The host keeps its identity and needs no token. It verifies the coordinator with the CA certificate that it already
    has. On a machine outside the cluster, the command updates only kfctl.json. It is safe to run again.

    \b
    Examples:
      # Connect to the coordinator at 10.1.0.1
      kfctl address reconnect 10.1.0.1
      # Wait for a coordinator that is not running yet
      kfctl address reconnect 10.1.0.1 --wait 10m
    """
    from kfctl.actions.hosts.reconnect import reconnect

    run(reconnect(config, address, wait or 0.0, output, dry_run=dry_run))
