"""kfctl status: show the health of the cluster."""

from typing import Any

import click
from kubefort.errors import KubefortError, Unavailable
lazy from kubefort.model.reports.health import healthy

from kfctl.cli import contexts, hints
from kfctl.cli.host_options import host_selectors, query_of, require_found, state_option
from kfctl.cli.options import Output, output_option, run
lazy from kfctl.actions.hosts.missing_data import local_missing_data, with_local_missing_data
lazy from kfctl.actions.recovery import cluster_view, leaderless
lazy from kfctl.api.client import call
lazy from kfctl.api.version_skew import findings_of
lazy from kfctl.cli.exit_codes import FAILED
lazy from kfctl.local import full_disks, probes
lazy from kfctl.output.formatting import echo_json
lazy from kfctl.output.slow import note_if_slow
lazy from kfctl.output.status import page


@click.command()
@host_selectors
@state_option
@click.option(
    "--limit",
    type=click.IntRange(min=0),
    default=20,
    show_default=True,
    help="Maximum number of hosts to list. Use 0 for all.",
)
@output_option
@click.pass_context
def command(context: click.Context, /, limit: int, output: Output, **selectors: Any) -> None:
    """Show the health of the cluster.

    The command runs a health check and shows the cluster, its hosts, running operations and any problems. The exit code
    is 1 if the cluster is unhealthy. For causes and fixes, run `kfctl doctor`.

    Unhealthy hosts are listed first. Selectors choose the hosts to list; the problems and the exit code always cover
    the whole cluster. In a large cluster, the status of most workers comes from their last periodic check, which is
    about a minute old.

    \b
    Examples:
      # Check the cluster
      kfctl status
      # List every host that is not ready
      kfctl status --status=NotReady --limit=0
    """
    query = query_of(**selectors, limit=limit or None)
    try:
        with note_if_slow("Waiting for a coordinator to answer."):
            overview = call(context.obj, lambda client: client.checked_overview(query))
    except KubefortError as error:
        if missing_disks := local_missing_data():
            details = "; ".join(finding.message for finding in missing_disks)
            raise Unavailable(f"{error.message}; on this host, {details}", "run `kfctl doctor`") from error
        if isinstance(error, Unavailable) and not contexts.is_remote():
            raise _explain_unavailable(error) from error
        raise
    require_found(overview)
    findings = hints.findings_with_cluster(with_local_missing_data(findings_of(overview)))
    if output == "json":
        echo_json({"healthy": healthy(findings), "findings": findings, "overview": overview})
    else:
        click.echo(page(overview, findings))
    if not healthy(findings):
        context.exit(FAILED)


def _explain_unavailable(error: Unavailable) -> Unavailable:
    """Ask the control-plane hosts why no coordinator answers, and return `error` with the causes and the first fix."""
    if disks := full_disks.find():
        details = "; ".join(disk.summary for disk in disks)
        return Unavailable(f"{error.message}; on this host, {details}", "run `kfctl doctor`")
    local = run(probes.local_state())
    view = run(cluster_view.gather(local))
    causes = leaderless.diagnose(view, error)
    messages = [error.message] + [cause.message for cause in causes]
    distinct_messages = dict.fromkeys(messages)
    return Unavailable("; ".join(distinct_messages), causes[0].command)
