"""kfctl plan: show pending changes."""

from pathlib import Path

import click
from kubefort.errors import Refused
lazy from kubefort.model.reports.fleet import STATES, HostQuery
lazy from kubefort.model.reports.overview import HostOverview

from kfctl.cli.options import ClusterFileOption, Output, output_option, phases_option
from kfctl.cli.source_options import Sources, source_options
lazy from kfctl.actions.settings.apply import has_changes, show
lazy from kfctl.api.client import call
lazy from kfctl.cli.exit_codes import CHANGES, FAILED
lazy from kfctl.output.formatting import echo_json

MAX_UNKNOWN = 20
_EMPTY_FILE = b"{apiVersion: kubefort.dev/v1, kind: Cluster}"


@click.command()
@click.option(
    "-f",
    "--file",
    cls=ClusterFileOption,
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="The cluster.yaml to compare with the cluster.",
)
@phases_option
@source_options
@output_option
@click.pass_context
def command(context: click.Context, file: Path | None, sources: Sources, output: Output, *, show_phases: bool) -> None:
    """Show drift, or preview a changed cluster.yaml.

    Without --file, the command shows drift: how each host, Node and add-on differs from its desired state. With --file,
    it shows what `kfctl apply` would change. It never changes anything. Every role can run it, but only an admin's plan
    compares secrets and local files, and checks the change against the hosts.

    The exit code is 0 if there are no changes and 3 if there are changes. It is 1 if no changes were found but the
    state of a host is unknown.

    \b
    Examples:
      # Show drift on all hosts
      kfctl plan
      # Preview a configuration change
      kfctl plan -f cluster.yaml
    """
    if file is not None:
        plan = show(context.obj, file, sources, output, with_phases=show_phases)
        if has_changes(plan):
            context.exit(CHANGES)
        if plan.unknown:
            context.exit(FAILED)
    else:
        _show_drift(context, output)


def _show_drift(context: click.Context, output: Output) -> None:
    # A host that is Ready or NotJoined has converged, so it has nothing to show.
    query = HostQuery(states=tuple(state for state in STATES if state not in ("Ready", "NotJoined")))
    overview = call(context.obj, lambda client: client.overview(query))
    changes: dict[str, list[str]] = {}
    for host in overview.hosts:
        if pending := _pending_changes(host):
            changes[host.name] = pending
    for addon in overview.addons:
        if addon.pending:
            changes[f"add-on {addon.name}"] = [addon.pending]
    if drift := _drift_of_settings(context.obj):
        changes["cluster settings"] = drift
    unknown_hosts = [host.name for host in overview.hosts if host.status is None or not host.connected]

    if output == "json":
        echo_json({"changes": changes, "unknown": unknown_hosts})
    else:
        _print_drift(changes, unknown_hosts)
    if changes:
        context.exit(CHANGES)
    if unknown_hosts:
        context.exit(FAILED)


def _drift_of_settings(config: Path) -> list[str]:
    """Return the lost labels and taints, and the unfinished changes. A file that sets nothing shows them."""
    try:
        return list(call(config, lambda client: client.compare("", _EMPTY_FILE)).differences)
    except Refused:  # the bootstrap has not completed, so there are no Nodes to compare yet
        return []


def _pending_changes(host: HostOverview) -> list[str]:
    """Return how a host differed from its desired state in its last report, one line for each difference."""
    status = host.status
    if status is None:
        return []
    lines = [change.message for change in status.pending]
    if status.observed_generation != host.generation:
        return [f"not converged (generation {status.observed_generation}, want {host.generation})", *lines]
    if not status.converged and not lines:
        return ["not converged yet"]
    return lines


def _print_drift(changes: dict[str, list[str]], unknown_hosts: list[str]) -> None:
    for name, lines in changes.items():
        click.echo("\n  ".join([f"{name}:", *lines]))
    for name in unknown_hosts[:MAX_UNKNOWN]:
        click.echo(f"{name}: state unknown (agent not connected)")
    if len(unknown_hosts) > MAX_UNKNOWN:
        click.echo(f"... and {len(unknown_hosts) - MAX_UNKNOWN} more hosts. To list them, add -o json.")
    if not changes and not unknown_hosts:
        click.echo("No changes.")
