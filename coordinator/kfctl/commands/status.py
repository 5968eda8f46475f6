"""kfctl status: show the health of the cluster."""

from __future__ import annotations

from typing import Any

import click

from kfctl.cli.host_options import host_selectors, query_of, require_found, state_option
from kfctl.cli.options import Output, output_option, run


@click.command()
@host_selectors
@state_option
@click.option(
    "--limit", type=click.IntRange(min=0), default=20, show_default=True, help="The most hosts to list. 0 lists all."
)
@output_option
@click.pass_context
def command(context: click.Context, /, limit: int, output: Output, **selectors: Any) -> None:
    """Show the health of the cluster.

    The command runs a health check and shows the cluster, its hosts, running operations and any problems. The exit code
    is 1 if the cluster is unhealthy. For causes and fixes, run `kfctl doctor`.

    Unhealthy hosts are listed first. Selectors choose the hosts to list; the problems and the exit code always cover
    the whole cluster. In a large cluster, most workers are judged by their own last check, which is about a minute old.

    \b
    Examples:
      # Check the cluster
      kfctl status
      # List every host that is not ready
      kfctl status --status=NotReady --limit=0
    """
    from kubefort.diagnosis.cluster import diagnose, healthy
    from kubefort.errors import KubefortError, Unavailable

    from kfctl.actions.hosts.missing_data import local_missing_data, with_local_missing_data
    from kfctl.api.client import call
    from kfctl.cli.exit_codes import FAILED
    from kfctl.output.formatting import echo_json
    from kfctl.output.status import page

    query = query_of(**selectors, limit=limit or None)
    try:
        overview = call(context.obj, lambda client: client.checked_overview(query))
    except KubefortError as error:
        if missing := "; ".join(each.message for each in local_missing_data()):
            raise Unavailable(f"{error.message}; on this host, {missing}", "run `kfctl doctor`") from error
        if not isinstance(error, Unavailable):
            raise
        from kfctl.actions.recovery import cluster_view, leaderless
        from kfctl.local import probes

        causes = leaderless.diagnose(run(cluster_view.gather(run(probes.own_state()))), error)
        message = "; ".join(dict.fromkeys((error.message, *(cause.message for cause in causes))))
        raise Unavailable(message, causes[0].command) from error
    require_found(overview)
    found = with_local_missing_data(diagnose(overview))
    if output == "json":
        echo_json({"healthy": healthy(found), "findings": found, "overview": overview})
    else:
        click.echo(page(overview, found))
    if not healthy(found):
        context.exit(FAILED)
