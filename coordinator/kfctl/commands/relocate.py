"""kfctl relocate: bring back a cluster that was moved to another network."""

from __future__ import annotations

import click
from kubefort.model.operation import RelocateArguments

from kfctl.cli.options import (
    SKIP_PROMPT,
    Names,
    Output,
    config_of,
    confirm,
    mutating,
    output_option,
    run,
    timeout_option,
)


def _pairs(_: click.Context, __: click.Parameter, values: tuple[str, ...]) -> dict[str, str]:
    if wrong := [each for each in values if "=" not in each]:
        raise click.BadParameter(f'"{wrong[0]}" is not of the form HOST=ADDRESS')
    return dict(each.split("=", 1) for each in values)


@click.command()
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
    callback=_pairs,
    metavar="HOST=ADDRESS",
    help="New IP address of another host. By default, the one from which the host connects. Can be repeated.",
)
@click.option(
    "--skip",
    type=Names(),
    default="",
    metavar="HOST,...",
    help="Hosts that have not arrived. When one does, run `kfctl reconnect` on it.",
)
@timeout_option("1h")
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_context
def command(
    context: click.Context,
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

    Start the hosts with their new addresses. Run this command as root on the coordinator's host, and `kfctl reconnect`
    on each other host, in any order. The command waits for the hosts and names those that are missing. With three
    coordinators, run it on any one control-plane host.

    etcd keeps its members and all its data. The command is safe to run again.

    \b
    Examples:
      # Bring back a cluster that has a virtual IP
      kfctl relocate --vip 10.1.0.100
      # Also move the addresses of Services, and do not wait for w3
      kfctl relocate --vip 10.1.0.100 --service-addresses 10.1.0.200-10.1.0.220 --skip w3
    """
    from kfctl.actions.relocate import relocate

    arguments = RelocateArguments(advertise_address, vip, endpoint, service_addresses, host_address, skip)
    run(relocate(config_of(context), arguments, timeout, dry_run, output, None if yes else confirm))
