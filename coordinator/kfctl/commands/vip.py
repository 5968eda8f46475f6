"""kfctl vip: inspect or move the virtual IP."""

from pathlib import Path

import click
lazy from kubefort import findings
lazy from kubefort.diagnosis.vip import holder_fault, members
lazy from kubefort.model.operations.operation import VipMoveArguments
lazy from kubefort.model.reports.fleet import CONTROL_PLANES, HostQuery
lazy from kubefort.model.reports.health import healthy
lazy from kubefort.model.reports.overview import Overview

from kfctl.cli.options import Output, operation_options, output_option, run
lazy from kfctl.actions.operation import perform
lazy from kfctl.api.client import call
lazy from kfctl.cli.exit_codes import FAILED
lazy from kfctl.output.formatting import echo_json
lazy from kfctl.output.vip import document, page

MAX_HOSTS = 20


@click.group()
def command() -> None:
    """Inspect or move the virtual IP of the API servers.

    The control-plane hosts use VRRP to elect one host that holds the virtual IP.
    """


@command.command()
@output_option
@click.pass_context
def status(context: click.Context, output: Output) -> None:
    """Show which hosts hold the virtual IP and the addresses of Services.

    For each control-plane host, the output shows the VRRP priority, health, advertisement counters, authentication and
    clock offset. For each address of a Service of type LoadBalancer, it shows the holder and its backups. The exit code
    is 1 if no host or more than one host holds an address.

    With BGP, the output shows the hosts that announce each address, and the BGP sessions. Of more than 20 hosts,
    it lists only some, but the problems of all sessions. The exit code is 1 if no host announces an address.

    \b
    Examples:
      # Show the state of the virtual IP
      kfctl vip status
    """
    overview = call(context.obj, lambda client: client.overview(CONTROL_PLANES))
    query = _query_for_more_hosts(overview)
    if query is not None:
        overview = call(context.obj, lambda client: client.overview(query))
    if output == "json":
        echo_json(document(overview))
    else:
        click.echo(page(overview))
    if _has_vip_error(overview) or not healthy(overview.service_problems):
        context.exit(FAILED)


def _query_for_more_hosts(overview: Overview) -> HostQuery | None:
    """Return a query for the hosts with Service addresses or BGP sessions, or None if the control plane is enough."""
    address_hosts: set[str] = set()
    for address in overview.service_addresses:
        address_hosts.update(address.candidates, address.draining)
    has_bgp_settings = bool(overview.cluster and overview.cluster.bgp)
    uses_bgp = has_bgp_settings or any(member.bgp for member in members(overview))
    # Any host may have BGP sessions, so ask for as many hosts as can be listed. If the fleet is too large for that,
    # prefer the hosts with Service addresses, if there are any.
    is_small_fleet = overview.summary.hosts <= MAX_HOSTS
    if uses_bgp and (is_small_fleet or not address_hosts):
        return HostQuery(limit=MAX_HOSTS)
    if address_hosts:
        return HostQuery(names=tuple(address_hosts))
    return None


def _has_vip_error(overview: Overview) -> bool:
    """Return whether the virtual IP lacks a proper holder, as far as that is a reason to exit with an error."""
    if not overview.cluster or not overview.cluster.vip:
        return False
    candidates = members(overview)
    fault = holder_fault(candidates)
    if fault == findings.HEALTH_UNKNOWN.id:
        # A host that is only slow to answer is no error, but a disconnected one is.
        return not all(candidate.connected for candidate in candidates)
    return bool(fault)


@command.command()
@click.argument("host", required=False, default="")
@operation_options("3m")
@click.pass_obj
def move(config: Path, *, host: str, timeout: float, dry_run: bool, output: Output) -> None:
    """Move the virtual IP to another host.

    Without HOST, the virtual IP moves to the next healthy control-plane host. The previous holder keeps serving open
    connections for 30 seconds and then resets them.

    \b
    Examples:
      # Move the virtual IP to cp2
      kfctl vip move cp2
    """
    run(perform(config, "vip-move", VipMoveArguments(host), timeout, output, dry_run=dry_run))
