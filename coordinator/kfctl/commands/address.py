"""kfctl address: follow hosts to new IP addresses."""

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
lazy from kfctl.actions.hosts.reconnect import reconnect as reconnect_agent
lazy from kfctl.actions.hosts.set_address import set_all, set_named
lazy from kfctl.cli import suggestions


@click.group()
def command() -> None:
    """Move a host or the whole cluster to new IP addresses.

    You assign the addresses to the hosts, and these commands update the cluster.
    """


def _parse_host_addresses(ctx: click.Context, _: click.Parameter, values: tuple[str, ...]) -> dict[str, str]:
    is_old_form = len(values) == 2 and not any("=" in value for value in values)
    if is_old_form:
        advice = suggestions.for_old_arguments(ctx)
        raise click.BadParameter(f'"{" ".join(values)}" is not of the form HOST=ADDRESS\n\n{advice}')

    addresses = {}
    for value in values:
        host, separator, address = value.partition("=")
        if not (host and separator and address):
            raise click.BadParameter(f'"{value}" is not of the form HOST=ADDRESS')
        if host in addresses:
            raise click.BadParameter(f"{host} is listed twice")
        addresses[host] = address
    return addresses


@command.command("set")
@click.argument("addresses", nargs=-1, callback=_parse_host_addresses, metavar="[HOST=ADDRESS]...")
@click.option(
    "--all",
    "all_hosts",
    is_flag=True,
    help="Switch all hosts that have lost their old address, at the same time. A host that you do not name gets "
    "the address from which it connects. Implied by --vip, --endpoint, --service-addresses, "
    "--advertise-address and --skip.",
)
@click.option(
    "--vip",
    default="",
    metavar="ADDRESS",
    help="New virtual IP. Required if the current one is in the old subnet and is not announced with BGP.",
)
@click.option(
    "--endpoint",
    default="",
    metavar="HOST[:PORT]",
    help="New address of the Kubernetes API. Not needed if that is the virtual IP or the address of a host.",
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
    help="New IP address of this host, if it runs the coordinator. Detected automatically by default.",
)
@click.option(
    "--skip",
    type=Names(),
    default="",
    metavar="HOST,...",
    help="Hosts not to wait for, because they are not on the new network yet. Later, run `kfctl address "
    "reconnect` on each.",
)
@rollout_options
@operation_options("1h", yes=SKIP_PROMPT)
@click.pass_obj
def set_address(
    config: Path,
    *,
    addresses: dict[str, str],
    all_hosts: bool,
    vip: str,
    endpoint: str,
    service_addresses: tuple[str, ...],
    advertise_address: str,
    skip: tuple[str, ...],
    rollout: RolloutOptions,
    timeout: float,
    dry_run: bool,
    yes: bool,
    output: Output,
) -> None:
    """Switch hosts to other IP addresses.

    Each host must already have its new address: Kubefort does not configure your network. Certificates, the etcd
    membership, routes, load balancers and kubeconfigs are then updated. etcd keeps its members and all its data.

    Hosts that still have their old address switch in a rollout; remove the old address afterwards. Hosts that have lost
    it all switch at the same time, so they can also swap addresses. In a dual-stack cluster, an address of the second
    IP family replaces the host's second address.

    If no coordinator leads or the cluster is on another network, run the command with --all, as root on one host that
    runs a coordinator. It waits for all hosts, and names those that need `kfctl address reconnect`. The command is
    safe to run again.

    \b
    Examples:
      # Switch cp2 to 10.0.0.22
      kfctl address set cp2=10.0.0.22
      # Follow two hosts that have exchanged their addresses
      kfctl address set cp2=10.0.0.4 w1=10.0.0.2
      # Bring back a cluster on another network, and do not wait for w3
      kfctl address set --all --vip 10.1.0.100 --service-addresses 10.1.0.200-10.1.0.220 --skip w3
    """
    ask = None if yes else confirm
    everything = RelocateArguments(
        address=advertise_address,
        vip=vip,
        endpoint=endpoint,
        service_addresses=service_addresses,
        addresses=addresses,
        skipped=skip,
    )
    implies_all = everything != RelocateArguments(addresses=addresses)
    if all_hosts or implies_all:
        if rollout != RolloutOptions():
            raise click.UsageError("--all switches the hosts at once, so the flags of a rollout do not apply")
        run(set_all(config, everything, timeout, output, dry_run=dry_run, ask=ask))
    elif addresses:
        named = rollout.applied_to(SetAddressArguments(addresses))
        run(set_named(config, named, timeout, output, dry_run=dry_run, ask=ask))
    else:
        raise click.UsageError("pass HOST=ADDRESS for each host to switch, or --all")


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
    run(reconnect_agent(config, address, wait or 0.0, output, dry_run=dry_run))
