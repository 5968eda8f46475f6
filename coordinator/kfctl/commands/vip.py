"""kfctl vip: inspect or move the virtual IP."""

from __future__ import annotations

from pathlib import Path

import click
from kubefort import findings

from kfctl.cli.options import Output, operation_options, output_option, run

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
    it lists only some, including the first with each problem. The exit code is 1 if no host announces an address.

    \b
    Examples:
      # Show the state of the virtual IP
      kfctl vip status
    """
    from kubefort.diagnosis.cluster import healthy
    from kubefort.diagnosis.vip import holder_fault, members
    from kubefort.model.reports.fleet import CONTROL_PLANES, HostQuery

    from kfctl.api.client import call
    from kfctl.cli.exit_codes import FAILED
    from kfctl.output.formatting import echo_json
    from kfctl.output.vip import document, page

    overview = call(context.obj, lambda client: client.overview(CONTROL_PLANES))
    names = {name for address in overview.service_addresses for name in (*address.candidates, *address.draining)}
    uses_bgp = bool(overview.cluster and overview.cluster.bgp) or any(member.bgp for member in members(overview))
    if names or uses_bgp:
        by_name = names and not (uses_bgp and overview.summary.hosts <= MAX_HOSTS)
        query = HostQuery(names=tuple(names)) if by_name else HostQuery(limit=MAX_HOSTS)
        overview = call(context.obj, lambda client: client.overview(query))
    if output == "json":
        echo_json(document(overview))
    else:
        click.echo(page(overview))
    seen = members(overview)
    fault = holder_fault(seen) if overview.cluster and overview.cluster.vip else None
    only_slow = fault == findings.HEALTH_UNKNOWN.id and all(
        each.connected for each in seen
    )  # a disconnected host is an error
    if (fault and not only_slow) or not healthy(overview.service_problems):
        context.exit(FAILED)


@command.command()
@click.argument("host", required=False, default="")
@operation_options("3m")
@click.pass_obj
def move(config: Path, host: str, timeout: float, dry_run: bool, output: Output) -> None:
    """Move the virtual IP to another host.

    Without HOST, the virtual IP moves to the next healthy control-plane host. The previous holder keeps serving open
    connections for 30 seconds and then resets them.

    \b
    Examples:
      # Move the virtual IP to cp2
      kfctl vip move cp2
    """
    from kubefort.model.operations.operation import VipMoveArguments

    from kfctl.actions.operation import perform

    run(perform(config, "vip-move", VipMoveArguments(host), timeout, output, dry_run=dry_run))
