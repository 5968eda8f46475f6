"""kfctl version: print version information."""

from pathlib import Path

import click
from kubefort import __version__
from kubefort.errors import KubefortError
lazy from kubefort.model.reports.fleet import NO_HOSTS

from kfctl.cli import contexts
from kfctl.cli.options import Output, output_option
lazy from kfctl.api.client import call
lazy from kfctl.output.formatting import columns, echo_json


@click.command()
@click.option(
    "--client", "only_client", is_flag=True, help="Print only the kfctl version, without contacting the coordinator."
)
@output_option
@click.pass_obj
def command(config: Path | None, *, only_client: bool, output: Output) -> None:
    """Print the kfctl, coordinator and Kubernetes versions.

    If the coordinator is unreachable, the command prints a warning and only the kfctl version.

    \b
    Examples:
      # Print all versions
      kfctl version
    """
    versions = {"kfctl": __version__}
    if config is None and not only_client:
        reason = f"no cluster is chosen; {contexts.CHOOSE_HINT}, with one of {', '.join(contexts.names())}"
        click.echo(f"warning: cannot get the coordinator version: {reason}", err=True)
    if config is not None:
        try:
            overview = call(config, lambda client: client.overview(NO_HOSTS))
        except KubefortError as error:
            click.echo(f"warning: cannot get the coordinator version: {error.message}", err=True)
        else:
            versions["coordinator"] = overview.version
            if overview.cluster is not None:
                versions["kubernetes"] = overview.cluster.kubernetes_version
    if output == "json":
        echo_json(versions)
    else:
        click.echo(columns(versions.items()))
